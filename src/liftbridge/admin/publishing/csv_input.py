"""Parses CSV incrementally, and converts each row to a message in the format of `--input json`.

The first row names the columns. The value of a message is the cell `value` if that is the only column besides
the key, and otherwise a JSON object of the row. Cells stay text, because `01234` and `1,5` may not be
numbers.

Invariants: no cell is dropped, except the position and time of a message in an exported file. The separator
is never guessed: it is the only one that the first row has, or `--separator` must name it.

Tests: tests/cli/messages/test_cli_publish_csv.py.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Callable
from typing import Any

from liftbridge.admin.export.formulas import unescape_formulas

_SEPARATORS = ",;\t|"
# `liftbridge table` and the console write these columns, which describe a message and are not in its value.
_EXPORT_MARKS = {"partition", "offset", "subject"}
_EXPORT_IGNORED = ("stream", "offset", "timestamp", "time", "subject")


def separator_value(text: str) -> str:
    """Parse the value of `--separator`. Raises ValueError."""
    separator = "\t" if text == "\\t" else text
    if len(separator) != 1 or separator in '"\r\n':
        raise ValueError(f"{text!r} cannot separate cells: give one character, such as ';', or \\t for a tab")
    return separator


def _separators_in(line: str) -> list[str]:
    """Return the usual separators that a line has outside quotes."""
    unquoted = "".join(line.split('"')[::2])
    return [each for each in _SEPARATORS if each in unquoted]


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
        self._is_separator_given = separator is not None
        self._separator = separator or ","
        self._is_spaced = False
        self._unescape = unescape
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
            decoded = (each.decode(errors="replace") for each in lines)
            header = next((text for text in decoded if text.strip(_SEPARATORS + ' "\r\n')), None)
            if header is None:  # there are only empty rows so far
                return []
            if ambiguity := self._choose_separator(header):
                return [(self._line, ambiguity)]
        # The extra line shows an open quote as an error that is raised beyond the last line.
        texts = (each.decode() for each in [*lines, bytearray()])
        rows = csv.reader(texts, delimiter=self._separator, skipinitialspace=self._is_spaced, strict=True)
        found = list[tuple[int, Any]]()
        used = 0
        try:
            for row in rows:
                if any(map(str.strip, row)) and (message := self._take(row, lines[used])):
                    found.append((self._line + used, message))
                used = min(rows.line_num, len(lines))
        except csv.Error as error:
            if last or rows.line_num <= len(lines):
                advice = (
                    "a quoted cell must end with a quote, and a quote inside it is written twice; if "
                    f"{self._separator!r} does not separate the cells, give --separator"
                )
                found.append((self._line + used, ValueError(f"{error}: {advice}")))
        except ValueError as error:
            found.append((self._line + used, error))
        self._line += used
        del self._pending[: sum(map(len, lines[:used]))]
        self._reparse_size = 2 * len(self._pending) if len(self._pending) > len(chunk) > 4096 else 0
        return found

    def _choose_separator(self, header: str) -> ValueError | None:
        """Take the separator from the first row, or return why that is not possible."""
        found = [] if self._is_separator_given else _separators_in(header)
        if len(found) > 1:
            return ValueError(
                f"both {found[0]!r} and {found[1]!r} could separate the cells; choose with --separator"
            )
        self._separator = found[0] if found else self._separator
        self._is_spaced = 0 < header.count(f"{self._separator} ") == header.count(self._separator)
        return None

    def _take(self, row: list[str], line: bytearray) -> dict[str, Any] | None:
        """Return the message of a row that begins in `line`, or None for the header. Raises ValueError."""
        if not self._names:
            self._read_header([name.strip() for name in row])
            return None
        if (
            len(self._names) == 1
            and not self._is_separator_given
            and (found := _separators_in(line.decode()))
        ):
            raise ValueError(
                f"the first row has one cell, but {found[0]!r} seems to separate those of this row; remove "
                "the title, or if the file has one column, give a --separator that it does not contain"
            )
        if len(row) != len(self._names) or any(
            cell for name, cell in zip(self._names, row, strict=True) if not name
        ):
            raise ValueError(
                f"the cells of this row do not match the columns {self._names}; the first row must name each "
                f"column, and a cell with {self._separator!r} needs quotes, unless --separator names "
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
        if names[0] == "sep=":
            raise ValueError("the first row must name the columns; remove the line `sep=`")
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
