"""The columns of a table: the fixed ones of every message, and those for the fields of JSON values.

Invariant: column names, and field names within a struct, differ by more than their case, because SQL could
not distinguish them otherwise.
"""

from __future__ import annotations

import typing
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

MAX_DEPTH = 16
"""The maximum nesting of lists and structs. Arrow readers have nesting limits too."""
RAW_VALUE = "raw_value"
_KINDS: dict[object, str] = {bool: "bool", int: "int", float: "float", str: "text", datetime: "datetime"}
_KINDS |= {kind.__name__: name for kind, name in _KINDS.items() if isinstance(kind, type)}
_KINDS |= {"uint": "uint", "json": "json"}


class TableColumnSpec(NamedTuple):
    """A column definition for `ArrowBatchBuilder` in `_table.pyx`, which lists the valid kinds and sources.

    Attributes:
        source: The part of the message that the column shows, or "field" for a JSON field or list item.
        field: The name of the JSON field.
    """

    kind: str
    name: str = "item"
    source: str = "field"
    field: str = ""
    children: tuple[TableColumnSpec, ...] = ()


def of_schema(schema: object, path: str = "schema", depth: int = 0) -> TableColumnSpec:
    """Convert a user's JSON schema to a column. Raises TypeError and ValueError."""
    if depth > MAX_DEPTH:
        raise ValueError(f'{path} is more than {MAX_DEPTH} levels deep: give it the type "json"')
    if typing.get_origin(schema) is list:
        schema = list(typing.get_args(schema))
    if isinstance(schema, list) and len(schema) == 1:
        return TableColumnSpec("list", children=(of_schema(schema[0], f"{path}[0]", depth + 1),))
    if isinstance(schema, Mapping) and schema:
        for name in schema:
            if not isinstance(name, str) or not is_name(name):
                raise ValueError(f"{path}: {name!r} cannot be the name of a column")
        return struct(
            {name: of_schema(kind, f"{path}[{name!r}]", depth + 1) for name, kind in schema.items()}
        )
    if isinstance(schema, (str, type)) and schema in _KINDS:
        return TableColumnSpec(_KINDS[schema])
    raise TypeError(
        f'{path} is {schema!r}: write bool, int, float, str, datetime, "uint", "json", a list of one type, '
        "or a dict of names and types"
    )


def schema_of(column: TableColumnSpec) -> object:
    """Convert a column back to a JSON-serializable schema, with type names in place of types."""
    if column.kind == "struct":
        return {each.field: schema_of(each) for each in column.children}
    if column.kind == "list":
        return [schema_of(column.children[0])]
    return {"text": "str", "unknown": "str", "number": "float"}.get(column.kind, column.kind)


def has_unknown_types(columns: Iterable[TableColumnSpec]) -> bool:
    """Return whether a column or nested field has no type, because all its sampled values were null."""
    return any(each.kind == "unknown" or has_unknown_types(each.children) for each in columns)


def with_known_types(column: TableColumnSpec) -> TableColumnSpec:
    """Give the type text to what has no type, so that a later number is a mismatch and not a string."""
    kind = "text" if column.kind == "unknown" else column.kind
    return column._replace(kind=kind, children=tuple(map(with_known_types, column.children)))


def has_structs(columns: Iterable[TableColumnSpec]) -> bool:
    return any(each.kind == "struct" or has_structs(each.children) for each in columns)


def is_name(text: str) -> bool:
    """Return whether a string is a valid Arrow name, which means UTF-8 without NUL."""
    return "\0" not in text and text.encode(errors="replace").decode() == text


def struct(fields: Mapping[str, TableColumnSpec]) -> TableColumnSpec:
    """Return the struct column for a JSON object with these fields."""
    return TableColumnSpec(
        "struct", children=_with_unique_names(kind._replace(field=name) for name, kind in fields.items())
    )


def _with_unique_names(
    fields: Iterable[TableColumnSpec], reserved: Iterable[str] = ()
) -> tuple[TableColumnSpec, ...]:
    """Name columns after their JSON fields, prefixing `value_` until each name is unique."""
    fields = tuple(fields)
    taken = {"", *reserved}
    own = {each.field.lower() for each in fields}
    named = []
    for column in fields:
        name = column.field
        while name.lower() in taken or (name != column.field and name.lower() in own):
            name = f"value_{name}"
        taken.add(name.lower())
        named.append(column._replace(name=name))
    return tuple(named)


def columns_of(
    key: str, value: str, document: TableColumnSpec | None, chosen: Sequence[str] | None, *, flat: bool
) -> list[TableColumnSpec]:
    """Return the columns of a table. `document` is the type of the JSON values, if they are parsed.

    `chosen` names the requested columns, or is None for all. If it includes a JSON field, the other JSON
    fields are appended as placeholders of kind "skipped", which produce no output. Raises ValueError if a
    chosen column does not exist.
    """
    before = [
        TableColumnSpec("int32", "partition", "partition"),
        TableColumnSpec("int", "offset", "offset"),
        TableColumnSpec("datetime", "timestamp", "timestamp"),
        TableColumnSpec("text", "subject", "subject"),
        TableColumnSpec(key, "key", "key"),
    ]
    headers = TableColumnSpec("json" if flat else "map", "headers", "headers")
    values: Sequence[TableColumnSpec]
    if document is None:
        values = [TableColumnSpec(value, "value", "value")]
    elif document.kind == "struct":
        values = _with_unique_names(
            document.children, [*(each.name for each in before), headers.name, RAW_VALUE]
        )
    else:
        values = [document._replace(name="value", source="document")]
    if flat:
        values = [each._replace(kind="json", children=()) if each.children else each for each in values]
    if chosen is None:
        return [*before, *values, headers]
    raw = [] if document is None else [TableColumnSpec("text" if flat else "bytes", RAW_VALUE, "value")]
    known = {each.name: each for each in (*before, *values, headers, *raw)}
    for name in chosen or [""]:
        if name not in known:
            raise ValueError(f"the table has no column {name!r}; choose from {', '.join(known)}")
    columns = [known.pop(name) for name in chosen]
    if any(each.source == "field" for each in columns):
        others = [each for each in known.values() if each.source == "field"]
        columns += [each._replace(kind="skipped", children=()) for each in others]
    return columns
