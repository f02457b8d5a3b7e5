"""Parses CSV incrementally, and converts each row to a message in the format of `--input json`.

The first row names the columns. The value of a message is the cell `value` if that is the only column besides
the key, and otherwise a JSON object of the row. Cells stay text, because `01234` and `1,5` may not be
numbers.

Invariant: no cell is dropped, except the position and time of a message in an exported file.

Tests: tests/cli/messages/test_cli_publish_csv.py.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Callable
from typing import Any

from liftbridge.admin.export.formulas import unescape_formulas
from liftbridge.admin.publishing.csv_dialect import SAMPLE_LINES, Dialect, dialect_of

# `liftbridge table` and the console write these columns, which describe a message and are not in its value.
_EXPORT_MARKS = {"partition", "offset", "subject"}
_EXPORT_IGNORED = ("stream", "offset", "timestamp", "time", "subject")


class CsvReader:
    """An incremental parser, used like `JsonReader`. `key_column` None means `key`, if it exists."""

    def __init__(
        self,
        key_column: str | None,
        max_bytes: int,
        warn: Callable[[str], None],
        *,
        separator: str | None = None,
        unescape: bool = False,
    ) -> None:
        csv.field_size_limit(max_bytes)
        self._key_column = key_column
        self._pending = bytearray()
        self._reparse_size = (
            0  # an incomplete row is parsed again when it has doubled, to keep parsing linear
        )
        self._line = 1
        self._warn = warn
        self._separator = separator
        self._unescape = unescape
        self._dialect = Dialect(",")
        self._names: list[str] = []
        self._is_table = False

    def feed(self, chunk: bytes, *, last: bool) -> list[tuple[int, Any]]:
        """Return the messages that `chunk` completes, with their lines. The last item may be a ValueError."""
        self._pending += chunk
        if len(self._pending) < self._reparse_size and not last:
            return []
        lines = self._pending.splitlines(keepends=True)
        if lines and not last and not lines[-1].endswith(b"\n"):
            lines.pop()
        if not self._names:
            try:
                sample = b"".join(lines[:SAMPLE_LINES]).decode(errors="replace")
                self._dialect = dialect_of(sample, self._separator)
            except ValueError as error:  # further rows may still decide it
                return [(self._line, error)] if last or len(lines) >= SAMPLE_LINES else []
            if self._dialect.doubtful and len(lines) < 2 and not last:
                return []
        separator, spaced, _ = self._dialect
        # The extra line shows an open quote as an error that is raised beyond the last line.
        texts = (each.decode() for each in [*lines, bytearray()])
        rows = csv.reader(texts, delimiter=separator, skipinitialspace=spaced, strict=True)
        found = list[tuple[int, Any]]()
        used = 0
        try:
            for row in rows:
                if any(map(str.strip, row)) and (message := self._take(row)):
                    found.append((self._line + used, message))
                used = min(rows.line_num, len(lines))
        except csv.Error as error:
            if last or rows.line_num <= len(lines):
                advice = "a quoted cell must end with a quote, and a quote inside it is written twice"
                found.append((self._line + used, ValueError(f"{error}: {advice}")))
        except ValueError as error:
            found.append((self._line + used, error))
        self._line += used
        del self._pending[: sum(map(len, lines[:used]))]
        self._reparse_size = 2 * len(self._pending) if len(self._pending) > len(chunk) > 4096 else 0
        return found

    def _take(self, row: list[str]) -> dict[str, Any] | None:
        """Return the message of a row, or None for the header. Raises ValueError."""
        if not self._names:
            if row[0].startswith("sep="):  # Excel's note of the separator
                self._separator = self._dialect.separator
            else:
                self._read_header([name.strip() for name in row])
            return None
        if len(row) != len(self._names) or any(
            cell for name, cell in zip(self._names, row, strict=True) if not name
        ):
            raise ValueError(
                f"the cells of this row do not match the columns {self._names}; the first row must name each "
                f"column, and a cell with {self._dialect.separator!r} needs quotes, unless --separator names "
                "another separator"
            )
        cells = {name: cell for name, cell in zip(self._names, row, strict=True) if name}
        if self._unescape:
            cells = {name: unescape_formulas(cell) for name, cell in cells.items()}
        elif self._is_table and any(cell != unescape_formulas(cell) for cell in row):
            self._warn(
                "keys or values are published with the apostrophes that `liftbridge table` puts before "
                "formulas; --unescape removes them, and `table --exact` writes none"
            )
        message: dict[str, Any] = {"key": cells.pop(self._key_column) if self._key_column else None}
        if cells.keys() >= _EXPORT_MARKS:
            message["partition"] = int(cells.pop("partition"))
            message["headers"] = json.loads(cells.pop("headers", "") or "{}")
            for name in ("key", "value"):
                message[f"{name}_base64"] = cells.pop(f"{name}_bytes", "").removeprefix("base64:") or None
            cells = {name: cell for name, cell in cells.items() if name not in _EXPORT_IGNORED}
        return message | {
            "value": cells["value"] if list(cells) == ["value"] else json.dumps(cells, ensure_ascii=False)
        }

    def _read_header(self, names: list[str]) -> None:
        if repeated := [name for name in names if name and names.count(name) > 1]:
            raise ValueError(
                f"several columns are named {repeated[0]!r}; the first row must name each column once"
            )
        column = self._key_column or "key"
        key = (
            column
            if column in names
            else next((name for name in names if name.lower() == column.lower()), None)
        )
        if self._key_column and key is None:
            raise ValueError(f"there is no column {column!r} for --key-column; the first row has {names}")
        self._names = names
        self._key_column = key
        self._is_table = set(names) >= _EXPORT_MARKS and "value_bytes" not in names
        if self._dialect.doubtful:
            self._warn(f"cells are split at {self._dialect.separator!r}; --separator names another separator")
