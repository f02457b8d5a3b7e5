"""The flags for the form of messages, and `--format` with the letters of kcat, such as `%o %k %s\\n`.

Invariant: a format is checked before anything is read. Keys, values and headers are printed as they are.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

from liftbridge.cli.common.values import argument, raw_bytes
from liftbridge.util.words import ADDED_HEADERS

if TYPE_CHECKING:
    from liftbridge.client import Message

_HELP = (
    "print each message as this text says: %%s value, %%k key, %%o offset, %%p partition, %%t stream, "
    "%%u subject, %%T time in ms, %%h headers, %%S and %%K lengths, \\n newline"
)


def add_forms(parser: argparse.ArgumentParser) -> None:
    """The flags that `form_of` in `messages.py` reads, except `--json`."""
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--raw", action="store_true", help="print values as they are, each with a newline")
    form.add_argument("--null", "-0", action="store_true", help="the same, each with a NUL byte")
    form.add_argument("--verbose", "-v", action="store_true", help="print times, keys and headers, too")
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
    """Return the function that prints a message in a format. Raises ValueError."""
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
        raise ValueError(f"the format has {found.decode(errors='replace')!r}; it may have {known}")

    template = _SPECIAL.sub(translate, raw_bytes(text))
    return lambda message: template % tuple([field(message) for field in fields])
