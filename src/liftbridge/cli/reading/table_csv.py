"""Writes a table as CSV that is safe to open: publishers choose the text, and spreadsheets run formulas.

Invariant: only cells and names that a spreadsheet would take for a formula change, and they are counted.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any

import pyarrow as pa
from pyarrow import compute, csv

from liftbridge.console.export_formats import inert

# All that `inert` may change. Only those cells become Python objects.
_SUSPECT = r'(^|[;\t\r\n])[\s\v\x1c-\x1f\x85\pZ"]*[=+\-@\x{ff1d}\x{ff0b}\x{ff0d}\x{ff20}]'


class InertCsvWriter:
    """As the `CSVWriter` of pyarrow. The columns in `encoded` have base64, which has to stay as it is.

    Attributes:
        changed: how many cells have got an apostrophe.
    """

    def __init__(self, file: Any, schema: Any, encoded: Container[str]) -> None:
        self.changed = 0
        self._encoded = encoded
        self._schema = pa.schema([field.with_name(self._inert(field.name)) for field in schema])
        self._writer = csv.CSVWriter(file, self._schema)

    def write_table(self, table: Any) -> None:
        columns = [
            self._inert_column(column) if column.type == pa.string() and name not in self._encoded else column
            for name, column in zip(table.column_names, table.columns, strict=True)
        ]
        self._writer.write_table(pa.Table.from_arrays(columns, schema=self._schema))

    def close(self) -> None:
        self._writer.close()

    def _inert_column(self, chunks: Any) -> Any:
        column = chunks.combine_chunks()
        suspect = compute.match_substring_regex(column, _SUSPECT).fill_null(False)
        texts = [self._inert(text) for text in column.filter(suspect).to_pylist()]
        return compute.replace_with_mask(column, suspect, pa.array(texts, pa.string())) if texts else column

    def _inert(self, text: str) -> str:
        safe = inert(text)
        self.changed += safe != text
        return safe
