"""Writes a table as CSV that is safe to open in a spreadsheet, which would run formulas in untrusted text.

Invariant: only cells and column names that a spreadsheet would treat as a formula are changed, and the
changes are counted.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any

import pyarrow as pa
from pyarrow import compute, csv

from liftbridge.admin.export.formulas import escape_formulas

# Matches every cell that `escape_formulas` might change. Only those cells are converted to Python objects.
_POSSIBLE_FORMULA = r'(^|[;\t\r\n])[\s\v\x1c-\x1f\x85\pZ"]*[=+\-@\x{ff1d}\x{ff0b}\x{ff0d}\x{ff20}]'


class SafeCsvWriter:
    """A replacement for pyarrow's `CSVWriter` that escapes formulas, and counts them in `changed`.

    The columns in `encoded` contain base64 and are left unchanged.
    """

    def __init__(self, file: Any, schema: Any, encoded: Container[str]) -> None:
        self.changed = 0
        self._encoded = encoded
        self._schema = pa.schema([field.with_name(self._escape(field.name)) for field in schema])
        self._writer = csv.CSVWriter(file, self._schema)

    def write_table(self, table: Any) -> None:
        columns = [
            self._escape_column(column)
            if column.type == pa.string() and name not in self._encoded
            else column
            for name, column in zip(table.column_names, table.columns, strict=True)
        ]
        self._writer.write_table(pa.Table.from_arrays(columns, schema=self._schema))

    def close(self) -> None:
        self._writer.close()

    def _escape_column(self, chunks: Any) -> Any:
        column = chunks.combine_chunks()
        suspect = compute.match_substring_regex(column, _POSSIBLE_FORMULA).fill_null(False)
        texts = [self._escape(text) for text in column.filter(suspect).to_pylist()]
        return compute.replace_with_mask(column, suspect, pa.array(texts, pa.string())) if texts else column

    def _escape(self, text: str) -> str:
        safe = escape_formulas(text)
        self.changed += safe != text
        return safe
