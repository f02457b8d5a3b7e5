"""The columns of a table: those of every message, and those for the fields of its JSON.

Invariant: the columns of a table, and those within a struct, have names that differ by more than their case.
SQL could not tell them apart otherwise.

Tests: tests/native/test_table_core.py, tests/client/test_client_table.py.
"""

from __future__ import annotations

import typing
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

MAX_DEPTH = 16
"""Of lists and structs within each other. Readers of Arrow have limits, too."""
RAW_VALUE = "raw_value"
_KINDS: dict[object, str] = {bool: "bool", int: "int", float: "float", str: "text", datetime: "datetime"}
_KINDS |= {kind.__name__: name for kind, name in _KINDS.items() if isinstance(kind, type)}
_KINDS |= {"uint": "uint", "json": "json"}


class Column(NamedTuple):
    """A column, as `Rows` of `_table.pyx` takes it. That has the lists of kinds and sources.

    Attributes:
        source: the part of a message that it shows; "field" for a field or an item in JSON.
        field: the name of that field.
    """

    kind: str
    name: str = "item"
    source: str = "field"
    field: str = ""
    children: tuple[Column, ...] = ()


def of_schema(schema: object, path: str = "schema", depth: int = 0) -> Column:
    """The column for a type of JSON. Raises TypeError and ValueError."""
    if depth > MAX_DEPTH:
        raise ValueError(f'{path} is more than {MAX_DEPTH} levels deep: give it the type "json"')
    if typing.get_origin(schema) is list:
        schema = list(typing.get_args(schema))
    if isinstance(schema, list) and len(schema) == 1:
        return Column("list", children=(of_schema(schema[0], f"{path}[0]", depth + 1),))
    if isinstance(schema, Mapping) and schema:
        for name in schema:
            if not isinstance(name, str) or not is_name(name):
                raise ValueError(f"{path}: {name!r} cannot be the name of a column")
        return struct(
            {name: of_schema(kind, f"{path}[{name!r}]", depth + 1) for name, kind in schema.items()}
        )
    if isinstance(schema, (str, type)) and schema in _KINDS:
        return Column(_KINDS[schema])
    raise TypeError(
        f'{path} is {schema!r}: write bool, int, float, str, datetime, "uint", "json", a list of one type, '
        "or a dict of names and types"
    )


def schema_of(column: Column) -> object:
    """The inverse of `of_schema`, with the names of types, as JSON can have them."""
    if column.kind == "struct":
        return {each.field: schema_of(each) for each in column.children}
    if column.kind == "list":
        return [schema_of(column.children[0])]
    return {"text": "str", "unknown": "str", "number": "float"}.get(column.kind, column.kind)


def has_unknown_types(columns: Iterable[Column]) -> bool:
    """Whether the sample has had no value for one of the columns, or for a part of one."""
    return any(each.kind == "unknown" or has_unknown_types(each.children) for each in columns)


def is_name(text: str) -> bool:
    """Whether Arrow can have it as a name: UTF-8 without NUL."""
    return "\0" not in text and text.encode(errors="replace").decode() == text


def struct(fields: Mapping[str, Column]) -> Column:
    """The column for an object with these fields."""
    return Column("struct", children=_named(kind._replace(field=name) for name, kind in fields.items()))


def _named(fields: Iterable[Column], reserved: Iterable[str] = ()) -> tuple[Column, ...]:
    """Name columns after their fields. If a name is taken, `value_` is put before it."""
    fields, taken = tuple(fields), {"", *reserved}
    own = {each.field.lower() for each in fields}
    named = []
    for each in fields:
        name = each.field
        while name.lower() in taken or (name != each.field and name.lower() in own):
            name = f"value_{name}"
        taken.add(name.lower())
        named.append(each._replace(name=name))
    return tuple(named)


def columns_of(
    key: str, value: str, document: Column | None, chosen: Sequence[str] | None, *, flat: bool
) -> list[Column]:
    """The columns of a table. `document` is the type of the JSON in values, if they are read as JSON.

    Fields that were not chosen follow as skipped columns. Raises ValueError if a chosen one does not exist.
    """
    before = [
        Column("int32", "partition", "partition"),
        Column("int", "offset", "offset"),
        Column("datetime", "timestamp", "timestamp"),
        Column("text", "subject", "subject"),
        Column(key, "key", "key"),
    ]
    headers = Column("json" if flat else "map", "headers", "headers")
    values: Sequence[Column]
    if document is None:
        values = [Column(value, "value", "value")]
    elif document.kind == "struct":
        values = _named(document.children, [*(each.name for each in before), headers.name, RAW_VALUE])
    else:
        values = [document._replace(name="value", source="document")]
    if flat:
        values = [each._replace(kind="json", children=()) if each.children else each for each in values]
    if chosen is None:
        return [*before, *values, headers]
    raw = [] if document is None else [Column("text" if flat else "bytes", RAW_VALUE, "value")]
    known = {each.name: each for each in (*before, *values, headers, *raw)}
    for name in chosen or [""]:
        if name not in known:
            raise ValueError(f"the table has no column {name!r}; choose from {', '.join(known)}")
    columns = [known.pop(name) for name in chosen]
    if any(each.source == "field" for each in columns):
        others = [each for each in known.values() if each.source == "field"]
        columns += [each._replace(kind="skipped", children=()) for each in others]
    return columns
