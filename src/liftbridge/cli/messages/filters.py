"""The message filters of `subscribe`, `get` and `table`."""

from __future__ import annotations

import argparse
import re
from typing import TYPE_CHECKING

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.values import check_text, raw_bytes
from liftbridge.cli.common.parsing import argument

if TYPE_CHECKING:
    from liftbridge.client import Message
    from liftbridge.protocol.filters import SubscriptionFilter


def add_header_filter(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--header",
        action="append",
        default=[],
        type=argument(check_text),
        metavar="NAME[=VALUE]",
        help="only messages with this header; may be repeated, and all must match",
    )


def headers_of(options: argparse.Namespace) -> dict[str, bytes | None] | None:
    """Return the `--header` filters, or None if they require two different values for the same header."""
    headers: dict[str, bytes | None] = {}
    for name, sign, text in (each.partition("=") for each in options.header):
        if not sign:
            headers.setdefault(name, None)
        elif headers.get(name) in (None, raw_bytes(text)):
            headers[name] = raw_bytes(text)
        else:
            return None
    return headers


def check_filter(
    subjects: list[str] | None, keys: list[bytes] | None, headers: dict[str, bytes | None] | None
) -> SubscriptionFilter:
    """Return the filter that the client would build. Raises CommandError if it would refuse it."""
    from liftbridge.protocol.filters import SubscriptionFilter

    try:
        return SubscriptionFilter.of(subjects, keys, headers)
    except ValueError as error:
        raise CommandError(str(error), ExitStatus.USAGE) from error


class SubscribeCommandFilter:
    """The filters of `liftbridge subscribe`. The constructor raises CommandError if one is invalid.

    `subjects`, `keys` and `headers` are passed to the client and applied by the server.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self.subjects: list[str] | None = options.subject
        self.keys = None if options.key is None else [raw_bytes(key) for key in options.key]
        self.headers = headers_of(options)
        check_filter(self.subjects, self.keys, self.headers)
        try:
            self._pattern = None if options.key_match is None else re.compile(raw_bytes(options.key_match))
        except re.error as error:
            raise CommandError(f"--key-match {options.key_match!r}: {error}", ExitStatus.USAGE) from error

    def matches(self, message: Message) -> bool:
        """Return whether a message also matches the filters that the server does not apply."""
        return self.headers is not None and (self._pattern is None or bool(self._pattern.search(message.key)))
