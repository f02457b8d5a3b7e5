"""The messages that `liftbridge subscribe` and `liftbridge get` print: which ones, and in which form."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import as_json, bytes_as_json, bytes_as_text, plain, time_as_text
from liftbridge.cli.common.values import argument, check_text, raw_bytes
from liftbridge.util.words import ADDED_HEADERS

if TYPE_CHECKING:
    from liftbridge.client import Message


def add_header_filter(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--header",
        action="append",
        default=[],
        type=argument(check_text),
        metavar="NAME[=VALUE]",
        help="it has this header; may be repeated: all of them",
    )


def headers_of(options: argparse.Namespace) -> dict[str, bytes | None] | None:
    """The headers that a message must have. None if a name has two values, so that no message fits."""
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
) -> None:
    """Raise CommandError if the client would refuse a filter."""
    from liftbridge.client._subscribe.filters import Filter

    try:
        Filter.of(subjects, keys, headers)
    except ValueError as error:
        raise CommandError(str(error), Exit.USAGE) from error


class Choice:
    """The filters of `liftbridge subscribe`. Raises CommandError.

    Attributes:
        subjects, keys, headers: those that servers apply, as the client takes them.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self.subjects: list[str] | None = options.subject
        self.keys = None if options.key is None else [raw_bytes(key) for key in options.key]
        self.headers = headers_of(options)
        check_filter(self.subjects, self.keys, self.headers)
        try:
            self._pattern = None if options.key_match is None else re.compile(raw_bytes(options.key_match))
        except re.error as error:
            raise CommandError(f"--key-match {options.key_match!r}: {error}", Exit.USAGE) from error

    def wanted(self, message: Message) -> bool:
        """Whether a message that the client returns fits the other filters, too."""
        return self.headers is not None and (self._pattern is None or bool(self._pattern.search(message.key)))


def form_of(options: argparse.Namespace, *, several: bool) -> Callable[[Message], bytes]:
    """How a message is printed; with `several` partitions each line begins with the partition."""
    if options.format is not None:
        if options.json:
            raise CommandError("--format cannot be used with --json: choose one form", Exit.USAGE)
        chosen: Callable[[Message], bytes] = options.format
        return chosen
    if options.json:
        return lambda message: as_json(message_document(message))
    if options.raw:
        return lambda message: message.value + b"\n"
    if options.null:
        return lambda message: message.value + b"\0"
    if options.verbose:
        return _verbose
    if several:
        return lambda message: f"{message.partition}\t{_short(message)}".encode(errors="backslashreplace")
    return lambda message: _short(message).encode(errors="backslashreplace")


def _short(message: Message) -> str:
    return f"{message.offset}\t{plain(message.subject)}\t{bytes_as_text(message.value)}\n"


def _verbose(message: Message) -> bytes:
    headers = "".join(
        f" {plain(name)}={bytes_as_text(value)}"
        for name, value in sorted(message.headers.items())
        if name not in ADDED_HEADERS
    )
    key = bytes_as_text(message.key) if message.key else "-"
    fields = (
        str(message.partition),
        str(message.offset),
        time_as_text(message.timestamp),
        plain(message.subject),
        key,
        bytes_as_text(message.value),
        headers.strip() or "-",
    )
    return ("\t".join(fields) + "\n").encode(errors="backslashreplace")


def message_document(message: Message) -> dict[str, object]:
    """A message as a JSON object; `liftbridge publish --input json` takes it again."""
    headers = {
        name: bytes_as_json("value", value)
        for name, value in sorted(message.headers.items())
        if name not in ADDED_HEADERS
    }
    document: dict[str, object] = {
        "stream": message.stream,
        "partition": message.partition,
        "offset": message.offset,
        "timestamp": message.timestamp,
        "time": time_as_text(message.timestamp),
        "subject": message.subject,
    }
    if message.reply_subject:
        document["reply"] = message.reply_subject
    if message.key:
        document |= bytes_as_json("key", message.key)
    if headers:
        document["headers"] = {
            name: found["value"] if "value" in found else {"base64": found["value_base64"]}
            for name, found in headers.items()
        }
    return document | bytes_as_json("value", message.value)
