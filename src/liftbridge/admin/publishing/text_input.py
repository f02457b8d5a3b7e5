"""Converts text input to UTF-8 without a byte order mark.

Input is UTF-8 unless `--encoding` names another encoding. Nothing is guessed: other input is refused, with an
error that names that flag.
"""

from __future__ import annotations

import codecs

from liftbridge.admin.errors import CommandError, ExitStatus


def known_encoding(name: str) -> str:
    """Return `name` if it is a known text encoding, or raise ValueError."""
    try:
        "a".encode(name)
    except (LookupError, UnicodeError):
        text = f"{name!r} is not a known encoding: try windows-1252, iso-8859-15, shift_jis or utf-16"
        raise ValueError(text) from None
    return name


class Utf8Transcoder:
    """An incremental converter to UTF-8.

    Without an `encoding`, invalid bytes pass unchanged, so that the reader of the format can name their line.
    """

    def __init__(self, name: str, encoding: str | None = None) -> None:
        self._name = name
        self._encoding = encoding
        self._errors = "strict" if encoding else "surrogateescape"
        self._decoder = codecs.getincrementaldecoder(encoding or "utf-8")(self._errors)
        self._has_begun = False
        self._in_first_line = True

    def feed(self, chunk: bytes, *, last: bool) -> bytes:
        """Convert the next chunk. Raises CommandError if the input is not valid in its encoding."""
        if self._encoding is None and self._in_first_line:
            # UTF-16 can be valid UTF-8 too, but has a NUL beside each ASCII letter and each line feed.
            line, end, rest = chunk.partition(b"\n")
            self._in_first_line = not end
            if b"\0" in line + rest[:1]:
                raise CommandError(
                    f"{self._name} has NUL bytes, as UTF-16 and binary files do; name its encoding, as in "
                    "--encoding utf-16 or utf-16-le, or give --exact to publish lines as they are",
                    ExitStatus.USAGE,
                )
        try:
            text = self._decoder.decode(chunk, last)
            if text and not self._has_begun:
                text = text.removeprefix("\ufeff")  # most codecs keep the byte order mark
                self._has_begun = True
            return text.encode(errors=self._errors)
        except UnicodeError as error:
            reason = getattr(error, "reason", error)
            wrong = f"{self._name}: it is not {self._encoding} throughout ({reason}); check --encoding"
            raise CommandError(wrong, ExitStatus.USAGE) from None


def not_utf8(where: str, more: str = "") -> CommandError:
    """Build the error for a line that is not UTF-8. `more` is further advice."""
    text = f"{where} is not UTF-8; name its encoding, as in --encoding windows-1252{more}"
    return CommandError(text, ExitStatus.USAGE)
