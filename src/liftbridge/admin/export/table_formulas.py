"""Applies `formulas.py` to an Arrow table, so that its CSV is safe to open in a spreadsheet.

Invariant: only cells and column names that a spreadsheet would treat as a formula are changed, and the
changes are counted.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any

import pyarrow as pa
from pyarrow import compute

from liftbridge.admin.export.formulas import POSSIBLE_FORMULA, escape_formulas


class FormulaEscaper:
    """Escapes the formulas in tables of one schema, and counts them in `changed`.

    The columns in `encoded` contain base64 and are left unchanged.
    """

    def __init__(self, schema: Any, encoded: Container[str]) -> None:
        self.changed = 0
        self._encoded = encoded
        self.schema = pa.schema([field.with_name(self._escape(field.name)) for field in schema])

    def escaped(self, table: Any) -> Any:
        columns = [
            self._escape_column(column)
            if column.type == pa.string() and name not in self._encoded
            else column
            for name, column in zip(table.column_names, table.columns, strict=True)
        ]
        return pa.Table.from_arrays(columns, schema=self.schema)

    def _escape_column(self, chunks: Any) -> Any:
        column = chunks.combine_chunks()
        # Only these cells are converted to Python objects.
        suspect = compute.match_substring_regex(column, POSSIBLE_FORMULA).fill_null(False)
        texts = [self._escape(text) for text in column.filter(suspect).to_pylist()]
        return compute.replace_with_mask(column, suspect, pa.array(texts, pa.string())) if texts else column

    def _escape(self, text: str) -> str:
        safe = escape_formulas(text)
        self.changed += safe != text
        return safe
