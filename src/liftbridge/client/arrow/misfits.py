"""Reports of values that do not match their column's type ("misfits"), and would become null."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from liftbridge.client.arrow.columns import RAW_VALUE, TableColumnSpec, schema_of
from liftbridge.client.arrow.compiled import ArrowBatchBuilder

NO_OBJECT = "(no JSON object)"
OTHER_FIELDS = "(other fields)"
_MAX_SCHEMA_LENGTH = 1000  # a schema with more characters than this is not printed in an error


@dataclass(frozen=True)
class ColumnTypeMismatch:
    """The values of one column that do not fit its type.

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
    rows: ArrowBatchBuilder, columns: Sequence[TableColumnSpec], *, wants_all_fields: bool
) -> list[ColumnTypeMismatch]:
    """Return the type mismatches that a scan has found so far, one for each affected column.

    JSON fields without a column are included only with `wants_all_fields`.
    """
    sources = {each.name: each.source for each in columns}
    tallies = {**rows.misfits(), NO_OBJECT: rows.no_objects}
    if wants_all_fields:
        tallies[OTHER_FIELDS] = rows.other_fields
    return [
        ColumnTypeMismatch(name, sources.get(name, "field"), *tally)
        for name, tally in tallies.items()
        if tally[0]
    ]


def is_kept_raw(misfit: ColumnTypeMismatch, columns: Collection[str]) -> bool:
    """Return whether these are messages without JSON fields, and a chosen column shows them as they are."""
    return misfit.name == NO_OBJECT and RAW_VALUE in columns


def refusal_text(misfit: ColumnTypeMismatch, document: TableColumnSpec | None, *, inferred: bool) -> str:
    """Say why a query fails, and with which arguments of `Client.table` it would not.

    `document` is the current type of the JSON values, or None if they are not parsed.
    """
    if misfit.name == NO_OBJECT:
        problem, advice = "is not a JSON object", f'add "{RAW_VALUE}" to columns= to get such values'
    elif document is not None and misfit.source in ("field", "document"):
        schema = json.dumps(schema_of(document), ensure_ascii=False)
        shown = schema if len(schema) <= _MAX_SCHEMA_LENGTH else '{"name": "type", ...}'
        problem = f"has a value that does not fit column {misfit.name!r}"
        advice = f'pass schema={shown} with a wider type for it, such as "float" or "json"'
        if misfit.name == OTHER_FIELDS:
            problem, advice = "has a field for which there is no column", f"pass schema={shown} and add it"
        if inferred:
            advice = f"call the table's `widen()` to infer the columns from all rows, or {advice}"
        if misfit.source == "document":
            advice += ', or value="text" if it is not valid JSON'
    else:
        problem = f"has bytes in column {misfit.name!r} that are not UTF-8"
        advice = "leave that column out with columns="
        if misfit.name in ("key", "value"):
            advice = f'pass {misfit.name}="bytes" or {misfit.name}="base64"'
    return (
        f"the message at offset {misfit.offset} of partition {misfit.partition} {problem}; {advice}. "
        "To accept the loss instead, pass allow_nulls=True"
    )
