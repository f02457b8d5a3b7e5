"""Reports of values that do not match their column's type ("misfits"), and would become null."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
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


def field_without_column(values: Iterable[bytes], document: TableColumnSpec) -> str:
    """Return the path of the first field in JSON values that `document` has no column for, or ""."""
    for value in values:
        with suppress(ValueError, RecursionError):
            if path := next(_unknown_fields(json.loads(value), document, ""), ""):
                return path.removeprefix(".")
    return ""


def _unknown_fields(value: object, column: TableColumnSpec, path: str) -> Iterator[str]:
    if column.kind == "list" and isinstance(value, list):
        for item in value:
            yield from _unknown_fields(item, column.children[0], f"{path}[]")
    elif column.kind == "struct" and isinstance(value, dict):
        children = {each.field: each for each in column.children}
        for name, item in value.items():
            if name in children:
                yield from _unknown_fields(item, children[name], f"{path}.{name}")
            else:
                yield f"{path}.{name}"


def refusal_text(
    misfit: ColumnTypeMismatch, document: TableColumnSpec | None, *, inferred: bool, field: str
) -> str:
    """Say why a query fails, and with which arguments of `Client.table` it would not.

    `document` is the current type of the JSON values, or None if they are not parsed. `field` is the first
    field without a column, if it is known.
    """
    if misfit.name == NO_OBJECT:
        problem, advice = "is not a JSON object", f'add "{RAW_VALUE}" to columns= to get such values'
    elif document is not None and misfit.source in ("field", "document"):
        schema = json.dumps(schema_of(document), ensure_ascii=False)
        current = f" (the current schema is {schema})" if len(schema) <= _MAX_SCHEMA_LENGTH else ""
        problem = f"has a value that does not fit column {misfit.name!r}"
        advice = f'pass schema= with a wider type for it, such as "float" or "json"{current}'
        if misfit.name == OTHER_FIELDS:
            problem = f"has a field{f' {field!r}' if field else ''} for which there is no column"
            advice = f"pass schema= with that field{current}"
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
