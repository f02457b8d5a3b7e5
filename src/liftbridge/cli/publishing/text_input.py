"""Text as people save it, turned into UTF-8 without a byte order mark.

A byte order mark says which of the Unicode encodings a file has. Other encodings cannot be told apart for
sure. So a file that is not UTF-8 ends with an error, which names the likely encoding and the flag that sets
it.
"""

from __future__ import annotations

import codecs

from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.util.user_text import BYTE_ORDER_MARKS, guess


def known_encoding(name: str) -> str:
    """The type of an argument that names an encoding. Raises ValueError."""
    try:
        "a".encode(name)
    except (LookupError, UnicodeError):
        text = f"{name!r} is no encoding: write for example windows-1252, iso-8859-15, shift_jis or utf-16"
        raise ValueError(text) from None
    return name


class Utf8:
    """Turns the chunks of a file into UTF-8. Without an `encoding` it looks for a byte order mark, and
    without one the bytes stay as they are."""

    def __init__(self, name: str, encoding: str | None = None) -> None:
        self._name = name
        self._encoding = encoding
        self._decoder = None if encoding is None else codecs.getincrementaldecoder(encoding)()
        self._head: bytes | None = b""
        """What came before it was clear whether there is a mark; None afterwards."""

    def feed(self, chunk: bytes, *, last: bool) -> bytes:
        """The next part in UTF-8. Raises CommandError when the file has another encoding than it should."""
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
            raise CommandError(wrong, Exit.USAGE) from None
        if text and self._head is not None:
            text, self._head = text.removeprefix("\ufeff"), None
        return text.encode(errors="surrogatepass")

    def _find_mark(self, begin: bytes) -> bytes:
        """Decide which encoding the file has; returns its begin without the mark."""
        self._encoding, self._head = "utf-8", None
        for mark, encoding in BYTE_ORDER_MARKS:
            if begin.startswith(mark):
                if encoding != "utf-8":
                    self._encoding, self._decoder = encoding, codecs.getincrementaldecoder(encoding)()
                return begin[len(mark) :]
        zeros = [byte == 0 for byte in begin[:4]]
        for encoding, pattern in (("utf-16-le", [False, True]), ("utf-16-be", [True, False])):
            if zeros == 2 * pattern:
                text = (
                    f"{self._name} looks like {encoding.upper()} without a byte order mark: give "
                    f"--encoding {encoding}, or --exact to publish the bytes as they are"
                )
                raise CommandError(text, Exit.USAGE)
        return begin


def not_utf8(where: str, line: bytes) -> CommandError:
    """The error for text in another encoding, with the likely one and how the text reads in it."""
    encoding, shown = guess(line)
    return CommandError(
        f"{where} is not UTF-8. It looks like {encoding}, in which it reads {shown!r}: if that is right, "
        f"give --encoding {encoding}",
        Exit.USAGE,
    )
