"""Decodes and checks text that people have written in files and environment variables.

Editors, Windows and spreadsheets add byte order marks, other line ends and other encodings. People copy curly
quotes and characters that cannot be seen, and `docker run --env-file` keeps the quotes around a value.
All code that reads such text uses this module, so that a file means the same however it was saved, or is
refused with the line and the cause.

Encodings that a byte order mark announces are converted. Other encodings cannot be identified reliably, so
they are an error. Values that must not be altered, such as passwords, are only checked by `suspicion`.

Invariant: the result of `suspicion` never contains the value.
"""

from __future__ import annotations

import codecs
import os
import re
import unicodedata
from pathlib import Path

# Longer marks come first, because the UTF-32 mark begins with the UTF-16 mark.
BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_SHOWN = 40  # the number of characters of a line that an error message shows
_CYRILLIC = re.compile(rb"[\xc0-\xff\xa8\xb8]+")
_NOT_ASCII = re.compile(rb"[\x80-\xff]+")

# Zero-width characters and bidirectional marks, which often get into copied text unnoticed.
_UNSEEN = re.compile("[\u00ad\u200b-\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
_JOINERS = "\u200c\u200d"
_OPENING = "\"'`\u201c\u201e\u2018\u201a\u00ab\u201d\u2019"
_CLOSING = "\"'`\u201d\u201c\u2019\u2018\u00bb"
_VARIABLE = re.compile(r"\$\{[^{}]*\}|\$\([^()]*\)|\{\{[^{}]*\}\}")
_ONLY_VARIABLE = re.compile(r"\$[A-Za-z_]\w*|%[A-Za-z_]\w*%")


class TextDecodingError(ValueError):
    """The bytes are not valid text. The message names the line and the cause, but not the file."""


def composition_hint(text: str) -> str:
    """Return a hint if `text` is not in Unicode NFC form, and so may only look like a known name."""
    if unicodedata.is_normalized("NFC", text):
        return ""
    return (
        "the name has letters and accents as separate characters; write it in Unicode's composed form (NFC)"
    )


def decode(data: bytes, *, comment: str = "", secret: bool = False) -> str:
    """Return the text of a file, without a byte order mark and with `\\n` at the end of lines.

    Args:
        comment: the characters that begin a comment line. Such lines may have any encoding: bytes that are
            not UTF-8 become surrogates, so that `errors="surrogateescape"` writes them back.
        secret: whether errors must not show the text.

    Raises TextDecodingError if the encoding is unknown, or the data is binary.
    """
    encoding, content = _encoding_of(data)
    try:
        text = content.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError:
        if encoding != "utf-8":
            raise TextDecodingError(f"it is not {encoding.upper()} throughout; save it as UTF-8") from None
        lines = content.replace(b"\r\n", b"\n").replace(b"\r", b"\n").split(b"\n")
        text = "\n".join(_decode_line(*line, comment, secret=secret) for line in enumerate(lines, 1))
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise TextDecodingError(
            f"line {line} has a NUL character, so this is not a text file; save it as UTF-8"
        )
    return text


def _encoding_of(data: bytes) -> tuple[str, bytes]:
    """Return the encoding of a file, and its content without the byte order mark."""
    for mark, encoding in BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return encoding, data[len(mark) :]
    # Text contains no NUL characters, so zero bytes at the start indicate UTF-16.
    zeros = [byte == 0 for byte in data[:4]]
    if zeros == [False, True, False, True]:
        return "utf-16-le", data
    return ("utf-16-be" if zeros == [True, False, True, False] else "utf-8"), data


def _decode_line(number: int, line: bytes, comment: str, *, secret: bool) -> str:
    try:
        return line.decode()
    except UnicodeDecodeError:
        if line.lstrip().startswith(tuple(character.encode() for character in comment)):
            return line.decode(errors="surrogateescape")
        encoding, reads = guess(line)
        reading = "" if secret else f", in which it reads {reads!r}"
        raise TextDecodingError(
            f"line {number} is not UTF-8. It looks like {encoding}{reading}; save the file as UTF-8"
        ) from None


# The encoding of a line


def guess(line: bytes) -> tuple[str, str]:
    """Return the likely encoding of a line that is not UTF-8, and an excerpt of the text in that encoding."""
    encoding = _likely_encoding(line)
    text = line.decode(encoding, errors="replace").strip()
    first = next((at for at, character in enumerate(text) if not character.isascii()), 0)
    return encoding, text[max(0, first - _SHOWN // 2) :][:_SHOWN]


def _likely_encoding(line: bytes) -> str:
    """Guess the encoding of a line from the pattern of its non-ASCII bytes."""
    if _share(line, "shift_jis", "\u3040", "\u30ff") > 0.2:
        return "shift_jis"
    runs = _NOT_ASCII.findall(line)
    if max(map(len, runs)) <= 2:
        return "windows-1252"  # in the languages of Western Europe most letters are ASCII
    if all(map(_CYRILLIC.fullmatch, runs)):
        return "windows-1251"
    if _share(line, "euc-kr", "\uac00", "\ud7a3") > 0.9:
        return "euc-kr"
    return "gbk" if _share(line, "gbk", "\u4e00", "\u9fff") > 0.7 else "windows-1252"


def _share(line: bytes, encoding: str, first: str, last: str) -> float:
    """Return the fraction of non-ASCII characters that lie in [`first`, `last`] under this encoding."""
    try:
        foreign = [character for character in line.decode(encoding) if not character.isascii()]
    except UnicodeDecodeError:
        return 0
    return sum(first <= character <= last for character in foreign) / max(1, len(foreign))


# Values


def unwrapped(value: str) -> str:
    """Strip surrounding whitespace, invisible characters and quotes from a value."""
    value = _trimmed(value)
    if len(value) > 1 and _is_quoted(value):
        return _trimmed(value[1:-1])
    return value


def path_in(value: str) -> Path:
    """Return the path that a value names. Raises ValueError for `~user` with an unknown user.

    A file that has exactly this name takes precedence, because released versions treated `~` and quotes as
    part of the name. Accented names match in both Unicode normalization forms.
    """
    clean = unwrapped(value)
    exact = Path(value.strip())
    if not clean or os.path.lexists(exact):
        return exact
    try:
        path = Path(clean).expanduser()
    except RuntimeError as error:
        raise ValueError(f"{error}; write the whole path") from None
    composed = Path(unicodedata.normalize("NFC", str(path)))
    decomposed = Path(unicodedata.normalize("NFD", str(path)))
    return next(filter(os.path.lexists, (path, composed, decomposed)), path)


def _trimmed(value: str) -> str:
    begin = 0
    end = len(value)
    while begin < end and (value[begin].isspace() or _UNSEEN.match(value[begin])):
        begin += 1
    while begin < end and (value[end - 1].isspace() or _UNSEEN.match(value[end - 1])):
        end -= 1
    return value[begin:end]


def _is_quoted(value: str) -> bool:
    """Return whether a value is enclosed in quotes and contains no others."""
    opening = value[0]
    closing = value[-1]
    if opening not in _OPENING or closing not in _CLOSING or (opening in "\"'`" and opening != closing):
        return False
    return opening not in value[1:-1] and closing not in value[1:-1]


def has_unseen(value: str) -> bool:
    """Return whether a value has control or invisible characters, other than zero-width joiners."""
    return any(
        ord(each) < 32 or each == "\x7f" or _UNSEEN.match(each) for each in value if each not in _JOINERS
    )


def is_variable(value: str) -> bool:
    """Return whether a value contains an unexpanded variable reference, such as `${DATA}`."""
    return _VARIABLE.search(value) is not None or _ONLY_VARIABLE.fullmatch(value) is not None


def suspicion(value: str) -> str:
    """Return why a value looks like a mistake, as a phrase that follows the setting's name, or ""."""
    if is_variable(value):
        return "has the name of a variable, which is taken as it is and not replaced by the variable's value"
    if len(value) > 1 and _is_quoted(value):
        return "has quotes around it, which are a part of it"
    if _UNSEEN.search(value) or value != value.strip():
        return "has spaces or invisible characters, which are a part of it"
    if not unicodedata.is_normalized("NFC", value):
        return "has letters and accents as separate characters, unlike the same text from most keyboards"
    return ""
