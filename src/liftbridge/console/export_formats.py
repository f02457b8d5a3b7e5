"""The files that the console exports: JSON lines for programs, and CSV for spreadsheets.

A line of JSON is what `liftbridge subscribe --json` prints, so `liftbridge publish --input json` takes it.

CSV follows RFC 4180. It is UTF-8 with a byte order mark, without which Excel assumes another encoding.

Invariants of CSV:
- No cell begins a formula. That also holds where a spreadsheet expects another separator, and therefore cuts
  a cell at a comma, a semicolon, a tab or a line break. Quotes protect only the separator of the file.
- No byte of a key, value or header is lost. Where a cell differs from the bytes, a further column has them.
"""

from __future__ import annotations

import base64
import csv
import io
import json
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from liftbridge.cli.common.output import as_json, counted, time_as_text
from liftbridge.cli.reading.messages import message_document
from liftbridge.client import Message

COLUMNS = (
    "stream",
    "partition",
    "offset",
    "time",
    "subject",
    "key",
    "value",
    "headers",
    "key_bytes",
    "value_bytes",
)
_EXCEL_CELL = 32_767  # characters
# Spreadsheets for East Asian languages also take the signs of full width.
_SIGNS = r"[=+\-@\uff1d\uff0b\uff0d\uff20]"
# Where a formula would begin, by the separator of the file.
_FORMULAS = {
    separator: re.compile(rf'\A(?=\s*{_SIGNS})|(?<=[{cuts}\t\r\n])(?=[ "]*[=\uff1d]|"*{_SIGNS})')
    for separator, cuts in ((",", ";"), (";", ";,"))
}
_SIGN_AFTER_COMMA = re.compile(rf'(,[ "]*)({_SIGNS})')
_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


class Format(Protocol):
    """Makes the text of one file."""

    def head(self) -> str:
        """What the file begins with."""

    def row(self, message: Message) -> str:
        """A message, with the end of its line."""

    def notes(self) -> list[str]:
        """What the user should know about the rows so far."""


class JsonLines:
    """An object in each line."""

    def head(self) -> str:
        return ""

    def row(self, message: Message) -> str:
        return as_json(message_document(message)).decode()

    def notes(self) -> list[str]:
        return []


class Csv:
    """A row of headings, and one for each message."""

    def __init__(self, separator: str) -> None:
        self._separator = separator
        self._text = io.StringIO()
        self._writer = csv.writer(self._text, delimiter=separator)
        self._changed = self._long = 0

    def head(self) -> str:
        return "\ufeff" + self._line(COLUMNS)

    def row(self, message: Message) -> str:
        (key, key_bytes), (value, value_bytes) = self._cells(message.key), self._cells(message.value)
        headers = message_document(message._replace(key=b"", value=b"")).get("headers")
        place = inert(message.stream, self._separator), str(message.partition), str(message.offset)
        cells = (
            *place,
            time_as_text(message.timestamp),
            inert(message.subject, self._separator),
            key,
            value,
            self._json(headers) if headers else "",
            key_bytes,
            value_bytes,
        )
        self._changed += bool(key_bytes or value_bytes)
        self._long += max(map(len, cells)) > _EXCEL_CELL
        return self._line(cells)

    def _cells(self, data: bytes) -> tuple[str, str]:
        """Return bytes as text, empty if they are none. Also return base64 unless the text is exact."""
        try:
            text = data.decode()
        except UnicodeDecodeError:
            text = ""
        shown = "" if _CONTROL.search(text) else inert(text, self._separator)
        # Base64 may begin with a plus sign, or look like a number.
        return shown, "" if shown.encode() == data else f"base64:{base64.b64encode(data).decode()}"

    def _json(self, headers: object) -> str:
        """In a JSON string, an escape is the same character to programs, and harmless in a spreadsheet."""
        text = json.dumps(headers, ensure_ascii=False).replace(";", "\\u003b")
        if self._separator == ",":
            return text
        return _SIGN_AFTER_COMMA.sub(lambda found: f"{found[1]}\\u{ord(found[2]):04x}", text)

    def _line(self, cells: Sequence[str]) -> str:
        self._text.seek(0)
        self._text.truncate()
        self._writer.writerow(cells)
        return self._text.getvalue()

    def notes(self) -> list[str]:
        found = []
        if self._changed:
            found.append(
                f"In {counted(self._changed, 'row')}, the key or value is binary or would be taken for a "
                "formula. The columns key_bytes and value_bytes have the exact bytes."
            )
        if self._long:
            found.append(
                f"In {counted(self._long, 'row')}, a cell has more than {_EXCEL_CELL:,} characters, which "
                "Excel cannot hold. JSON lines have no such limit."
            )
        return found


FORMATS: dict[str, Callable[[], Format]] = {
    "jsonl": JsonLines,
    "csv": partial(Csv, ","),
    "csv-semicolons": partial(Csv, ";"),
}
"""By the name in the URL."""


def inert(text: str, separator: str = ",") -> str:
    """Put an apostrophe in front of what would be a formula. A negative number is none."""
    return text if _NUMBER.fullmatch(text) else _FORMULAS[separator].sub("'", text)
