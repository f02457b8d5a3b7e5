"""Inference of column types from a sample of JSON values, for `value="json"`.

Invariants:
- The inferred types represent every sampled value exactly. If no type fits all values, the column holds their
  JSON text. There is one exception: if some messages are JSON objects, the others are ignored. Otherwise one
  stray value would collapse all columns into a single JSON column.
- Further values only ever widen a type.
"""

from __future__ import annotations

import json

from liftbridge.client.arrow.columns import MAX_DEPTH, TableColumnSpec, is_name, struct

MAX_FIELDS = 1000
"""An object with more distinct field names than this is treated as a map, and stays JSON text."""
_EXACT_IN_FLOAT = 1 << 53


class JsonTypeInferrer:
    """Infers the column type of one JSON field from the types and the integer range of its values."""

    def __init__(self, depth: int = 0) -> None:
        self._depth = depth
        self._types: set[type] = set()
        self._least = self._greatest = 0
        self._fields: dict[str, JsonTypeInferrer] = {}
        self._items: JsonTypeInferrer | None = None

    def add_document(self, value: bytes) -> None:
        """Add a message value to the sample.

        Invalid JSON is ignored here, and counted when the table is read.
        """
        try:
            document = json.loads(value.decode("utf-8-sig"))
        except (ValueError, RecursionError):
            return
        self._add(document)

    def _add(self, value: object) -> None:
        if value is None:
            return
        self._types.add(type(value))
        if isinstance(value, int):
            self._least, self._greatest = min(self._least, value), max(self._greatest, value)
        elif self._depth >= MAX_DEPTH:
            return
        elif isinstance(value, list):
            self._items = self._items or JsonTypeInferrer(self._depth + 1)
            for item in value:
                self._items._add(item)
        elif isinstance(value, dict):
            for name, item in value.items():
                if name not in self._fields and len(self._fields) <= MAX_FIELDS and is_name(name):
                    self._fields[name] = JsonTypeInferrer(self._depth + 1)
                if name in self._fields:
                    self._fields[name]._add(item)

    def column(self) -> TableColumnSpec:
        """Return the column type that fits all values seen so far."""
        types = {dict} if self._depth == 0 and dict in self._types else self._types
        if types == {dict} and 0 < len(self._fields) <= MAX_FIELDS:
            return struct({name: shape.column() for name, shape in self._fields.items()})
        if types == {list} and self._items is not None:
            return TableColumnSpec("list", children=(self._items.column(),))
        if types == {int} and self._least >= -(1 << 63) and self._greatest < 1 << 63:
            return TableColumnSpec("int")
        if types == {int} and self._least >= 0 and self._greatest < 1 << 64:
            return TableColumnSpec("uint")
        if types in ({float}, {float, int}) and max(self._greatest, -self._least) <= _EXACT_IN_FLOAT:
            return TableColumnSpec("number")
        if not types:
            return TableColumnSpec("unknown")
        return TableColumnSpec("bool" if types == {bool} else "text" if types == {str} else "json")
