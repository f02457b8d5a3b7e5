"""The console's export formats: JSON lines for programs, and CSV for spreadsheets.

JSON lines match the output of `liftbridge subscribe --json`, so `liftbridge publish --input json` accepts
them. CSV follows RFC 4180, in UTF-8 with a byte order mark, without which Excel assumes another encoding.

Invariants of CSV:
- No cell starts a formula (see `liftbridge.admin.export.formulas`).
- No byte of a key, value or header is lost. If a cell differs from the original bytes, an additional column
  contains them.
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

from liftbridge.admin.export.formulas import escape_formulas, escape_formulas_in_json
from liftbridge.admin.formatting import as_json, message_document
from liftbridge.client import Message
from liftbridge.util.formatting import counted, time_as_text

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
_EXCEL_CELL_LIMIT = 32_767  # characters
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


class ExportFormat(Protocol):
    """A serializer for the messages of one exported file."""

    def head(self) -> str:
        """Return the text at the start of the file."""

    def row(self, message: Message) -> str:
        """Return the line for a message, including its line ending."""

    def notes(self) -> list[str]:
        """Return warnings for the user about the rows written so far."""


class JsonLinesFormat:
    """An export with one JSON object per line."""

    def head(self) -> str:
        return ""

    def row(self, message: Message) -> str:
        return as_json(message_document(message)).decode()

    def notes(self) -> list[str]:
        return []


class CsvFormat:
    """An export with a heading row and one CSV row per message."""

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
        place = escape_formulas(message.stream, self._separator), str(message.partition), str(message.offset)
        cells = (
            *place,
            time_as_text(message.timestamp),
            escape_formulas(message.subject, self._separator),
            key,
            value,
            escape_formulas_in_json(json.dumps(headers, ensure_ascii=False), self._separator)
            if headers
            else "",
            key_bytes,
            value_bytes,
        )
        self._changed += bool(key_bytes or value_bytes)
        self._long += max(map(len, cells)) > _EXCEL_CELL_LIMIT
        return self._line(cells)

    def _cells(self, data: bytes) -> tuple[str, str]:
        """Return a text cell and a base64 cell for `data`.

        The text cell is empty for binary data. The base64 cell is filled only if the text cell does not
        reproduce `data` exactly.
        """
        try:
            text = data.decode()
        except UnicodeDecodeError:
            text = ""
        shown = "" if _CONTROL.search(text) else escape_formulas(text, self._separator)
        # The `base64:` prefix keeps a spreadsheet from reading the cell as a formula or a number.
        return shown, "" if shown.encode() == data else f"base64:{base64.b64encode(data).decode()}"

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
                f"In {counted(self._long, 'row')}, a cell has more than {_EXCEL_CELL_LIMIT:,} characters, "
                "which Excel cannot hold. JSON lines have no such limit."
            )
        return found


FORMATS: dict[str, Callable[[], ExportFormat]] = {
    "jsonl": JsonLinesFormat,
    "csv": partial(CsvFormat, ","),
    "csv-semicolons": partial(CsvFormat, ";"),
}
"""All export formats, keyed by their name in the URL."""
