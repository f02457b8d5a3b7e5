"""Lists the configuration keys with their types, defaults and descriptions, for the generated reference.

The descriptions are the docstrings below the fields in `keys.py`. Python discards such docstrings, so they
are read from the source. The default of a stream setting has its description in the field's metadata.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, NamedTuple

from liftbridge.broker.config.keys import SECTIONS, ServerConfig, section_fields
from liftbridge.util.quantities import HOUR, MILLISECOND, MINUTE, NANOSECOND, SECOND

# The headings of the reference, each with its sections of `ServerConfig`.
_HEADINGS = {
    "General": ("", "batch", "logging"),
    "Metrics and health": ("http",),
    "Streams": ("streams",),
    "Clustering": ("clustering",),
    "TLS of the gRPC API": ("tls",),
    "Changing security in a running cluster": ("transition",),
    "NATS": ("nats",),
    "Cursors, activity, groups, telemetry": ("cursors", "activity", "groups", "queues", "telemetry"),
    "Mirrors": ("mirrors",),
    "Quotas": ("quotas",),
    "Limits": ("limits",),
}
_UNITS = {"h": HOUR, "m": MINUTE, "s": SECOND, "ms": MILLISECOND, "ns": NANOSECOND}


class ConfigReferenceEntry(NamedTuple):
    """A row of the configuration reference. `default` and `description` are Markdown on one line."""

    key: str
    type: str
    default: str
    description: str


def documented_keys() -> Iterator[tuple[str, list[ConfigReferenceEntry]]]:
    """Yield each heading of the configuration reference with its keys."""
    for heading, sections in _HEADINGS.items():
        yield heading, [row for section in sections for row in _rows(section)]


def _rows(section: str) -> Iterator[ConfigReferenceEntry]:
    (definition,) = ast.parse(inspect.getsource(SECTIONS.get(section, ServerConfig))).body
    assert isinstance(definition, ast.ClassDef), definition
    descriptions = {
        ast.unparse(declaration.target): " ".join(ast.literal_eval(docstring.value).split())
        for declaration, docstring in pairwise(definition.body)
        if isinstance(declaration, ast.AnnAssign) and isinstance(docstring, ast.Expr)
    }
    keys = section_fields(section)
    # The defaults of stream settings are declared apart from related keys, which sorting brings together.
    for key, item in sorted(keys) if section == "streams" else keys:
        type_name = item.metadata["kind"].name
        default = "random" if key == "clustering.server.id" else _format_default(item.default, type_name)
        description = item.metadata.get("description") or descriptions[item.name]
        yield ConfigReferenceEntry(key, type_name, default, description)


def _format_default(value: Any, type_name: str) -> str:
    if value in (None, ()):
        return "none"
    if type_name == "duration" and value:
        value = next(f"{value // size}{unit}" for unit, size in _UNITS.items() if value % size == 0)
    elif type_name == "list":
        value = ", ".join(value)
    elif type_name == "bool":
        value = str(value).lower()
    return f"`{value}`"
