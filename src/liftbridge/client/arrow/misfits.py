"""Reports of values that become null because they do not match their column's type ("misfits")."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass

from liftbridge.client.arrow.columns import RAW_VALUE, TableColumnSpec, schema_of
from liftbridge.client.arrow.compiled import ArrowBatchBuilder

NO_OBJECT = "(no JSON object)"
OTHER_FIELDS = "(other fields)"
_MAX_SCHEMA_LENGTH = 1000  # a schema with more characters than this is not printed in a warning


@dataclass(frozen=True)
class ColumnTypeMismatch:
    """The values of one column that are null because they do not fit its type.

    Attributes:
        name: The path of the column, such as `at.x` or `tags[]`, or NO_OBJECT or OTHER_FIELDS.
        source: The part of the message that contains the values, as in `TableColumnSpec`.
        partition: The partition of the first affected message.
        offset: The offset of the first affected message.
    """

    name: str
    source: str
    count: int
    partition: int
    offset: int

    @property
    def summary(self) -> str:
        effect = {
            NO_OBJECT: "messages that are not JSON objects have only nulls",
            OTHER_FIELDS: "fields that have no column are left out",
        }.get(self.name, f"values that do not fit column {self.name!r} are null")
        return (
            f"{effect} ({self.count} in all, such as at offset {self.offset} of partition {self.partition})"
        )


def misfits_of(
    rows: ArrowBatchBuilder, columns: Sequence[TableColumnSpec], *, inferred: bool
) -> list[ColumnTypeMismatch]:
    """Return the type mismatches that a scan has found so far, one for each affected column.

    JSON fields without a column are included only if the schema was inferred.
    """
    sources = {each.name: each.source for each in columns}
    tallies = {**rows.misfits(), NO_OBJECT: rows.no_objects}
    if inferred:
        tallies[OTHER_FIELDS] = rows.other_fields
    return [
        ColumnTypeMismatch(name, sources.get(name, "field"), *tally)
        for name, tally in tallies.items()
        if tally[0]
    ]


def python_advice(misfit: ColumnTypeMismatch, document: TableColumnSpec | None) -> str:
    """Suggest arguments of `Client.table` with which the misfit values would not become null.

    `document` is the current type of the JSON values, or None if they are not parsed.
    """
    if misfit.name == NO_OBJECT:
        return f'columns=[..., "{RAW_VALUE}"] shows them'
    if document is not None and misfit.source in ("field", "document"):
        schema = json.dumps(schema_of(document), ensure_ascii=False)
        change = "add them" if misfit.name == OTHER_FIELDS else 'change its type to "float", "str" or "json"'
        shown = schema if len(schema) <= _MAX_SCHEMA_LENGTH else '{"name": "type", ...}'
        return f"pass schema={shown} to `table`, and {change}"
    if misfit.name in ("key", "value"):
        return f'they are not UTF-8, so pass {misfit.name}="bytes" or {misfit.name}="base64"'
    return "they are not UTF-8"
