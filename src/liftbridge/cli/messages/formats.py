"""The output formats of `subscribe` and `get`, including kcat-style `--format` strings.

Invariant: a format string is validated before anything is read. Keys, values and headers are inserted without
escaping.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import as_json, bytes_as_text, message_document, plain
from liftbridge.admin.values import raw_bytes
from liftbridge.cli.common.parsing import argument
from liftbridge.protocol.names import ADDED_HEADERS
from liftbridge.util.formatting import time_as_text

if TYPE_CHECKING:
    from liftbridge.client import Message

_HELP = (
    "print each message in this format: %%s value, %%k key, %%o offset, %%p partition, %%t stream, %%u "
    "subject, %%T time in ms, %%h headers, %%S and %%K value and key lengths, \\n newline"
)


def add_format_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that select the output format, except `--json`."""
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--raw", action="store_true", help="print values unchanged, each followed by a newline")
    form.add_argument(
        "--null", "-0", action="store_true", help="print values unchanged, each followed by a NUL byte"
    )
    form.add_argument("--verbose", "-v", action="store_true", help="also print times, keys and headers")
    form.add_argument("--format", type=argument(message_format), metavar="TEXT", help=_HELP)


def _headers(message: Message) -> bytes:
    pairs = sorted(message.headers.items())
    return b",".join(name.encode() + b"=" + value for name, value in pairs if name not in ADDED_HEADERS)


_FIELDS: dict[bytes, Callable[[Message], bytes]] = {
    b"%s": lambda message: message.value,
    b"%S": lambda message: b"%d" % len(message.value),
    b"%R": lambda message: len(message.value).to_bytes(4, "big"),
    b"%k": lambda message: message.key,
    b"%K": lambda message: b"%d" % (len(message.key) or -1),
    b"%o": lambda message: b"%d" % message.offset,
    b"%p": lambda message: b"%d" % message.partition,
    b"%t": lambda message: message.stream.encode(),
    b"%u": lambda message: message.subject.encode(),
    b"%T": lambda message: b"%d" % (message.timestamp // 1_000_000),
    b"%h": _headers,
}
_ESCAPES = {b"\\n": b"\n", b"\\r": b"\r", b"\\t": b"\t", b"\\\\": b"\\", b"%%": b"%%"}
_SPECIAL = re.compile(rb"\\x[0-9A-Fa-f]{2}|[%\\].?", re.DOTALL)


def message_format(text: str) -> Callable[[Message], bytes]:
    """Compile a `--format` string into a function that formats a message. Raises ValueError."""
    fields: list[Callable[[Message], bytes]] = []

    def translate(match: re.Match[bytes]) -> bytes:
        found = match[0]
        if found in _FIELDS:
            fields.append(_FIELDS[found])
            return b"%b"
        if found in _ESCAPES:
            return _ESCAPES[found]
        if len(found) == len(b"\\x00"):
            return bytes.fromhex(found[2:].decode()).replace(b"%", b"%%")
        known = b" ".join([*_FIELDS, *_ESCAPES, b"\\xNN"]).decode()
        raise ValueError(
            f"the format has {found.decode(errors='replace')!r}, which is unknown; it may have {known}"
        )

    template = _SPECIAL.sub(translate, raw_bytes(text))
    return lambda message: template % tuple([field(message) for field in fields])


def formatter_of(options: argparse.Namespace, *, several: bool) -> Callable[[Message], bytes]:
    """Return the message formatter. If `several` is true, the default format shows the partition."""
    if options.format is not None:
        if options.json:
            raise CommandError("--format cannot be used with --json: choose one form", ExitStatus.USAGE)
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
