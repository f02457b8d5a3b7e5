"""Converts text input to UTF-8 without a byte order mark.

A byte order mark identifies the Unicode encodings, but other encodings cannot be detected reliably. Input
that is not UTF-8 is therefore rejected, with an error that names the likely encoding and the flag that
selects it.
"""

from __future__ import annotations

import codecs

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.util.user_text import BYTE_ORDER_MARKS, guess


def known_encoding(name: str) -> str:
    """Return `name` if it is a known text encoding, or raise ValueError."""
    try:
        "a".encode(name)
    except (LookupError, UnicodeError):
        text = f"{name!r} is not a known encoding: try windows-1252, iso-8859-15, shift_jis or utf-16"
        raise ValueError(text) from None
    return name


class Utf8Transcoder:
    """An incremental converter to UTF-8. Without an `encoding` or a byte order mark, bytes pass unchanged."""

    def __init__(self, name: str, encoding: str | None = None) -> None:
        self._name = name
        self._encoding = encoding
        self._decoder = None if encoding is None else codecs.getincrementaldecoder(encoding)()
        self._head: bytes | None = b""
        """The first bytes, buffered until it is known whether they are a byte order mark; None afterwards."""

    def feed(self, chunk: bytes, *, last: bool) -> bytes:
        """Convert the next chunk. Raises CommandError if the input is not valid in its encoding."""
        if self._encoding is None:
            assert self._head is not None
            chunk = self._head + chunk
            if not last and len(chunk) < 4 and any(mark.startswith(chunk) for mark, _ in BYTE_ORDER_MARKS):
                self._head = chunk
                return b""
            chunk = self._find_mark(chunk)
        if self._decoder is None:
            return chunk
        try:
            text = self._decoder.decode(chunk, last)
        except UnicodeDecodeError as error:
            wrong = f"{self._name}: it is not {self._encoding} throughout ({error.reason}); check --encoding"
            raise CommandError(wrong, ExitStatus.USAGE) from None
        if text and self._head is not None:
            text = text.removeprefix("\ufeff")
            self._head = None
        return text.encode(errors="surrogatepass")

    def _find_mark(self, begin: bytes) -> bytes:
        """Detect the encoding from the first bytes, and return them without the byte order mark."""
        self._encoding = "utf-8"
        self._head = None
        for mark, encoding in BYTE_ORDER_MARKS:
            if begin.startswith(mark):
                if encoding != "utf-8":
                    self._decoder = codecs.getincrementaldecoder(encoding)()
                    self._encoding = encoding
                return begin[len(mark) :]
        zeros = [byte == 0 for byte in begin[:4]]
        for encoding, pattern in (("utf-16-le", [False, True]), ("utf-16-be", [True, False])):
            if zeros == 2 * pattern:
                text = (
                    f"{self._name} looks like {encoding.upper()} without a byte order mark: give "
                    f"--encoding {encoding}, or --exact to publish the bytes as they are"
                )
                raise CommandError(text, ExitStatus.USAGE)
        return begin


def not_utf8(where: str, line: bytes) -> CommandError:
    """Build the error for a line that is not UTF-8, showing how it reads in the most likely encoding."""
    encoding, shown = guess(line)
    return CommandError(
        f"{where} is not UTF-8. It looks like {encoding}, in which it reads {shown!r}: if that is right, "
        f"give --encoding {encoding}",
        ExitStatus.USAGE,
    )
