"""Streams as tables without a server, read from a backup or from a data directory.

    import polars
    from liftbridge.tables import table

    orders = polars.DataFrame(table("orders", source="orders.backup", value="json"))

See docs/guides/tables.md. This package is separate from the client because it imports server code.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Literal

from liftbridge.client.arrow.query import TableQuery, TableStart
from liftbridge.client.arrow.table import Table, TableError
from liftbridge.client.values import OnGap, StopPosition
from liftbridge.tables.sources import open_source

__all__ = ["table", "Table", "TableError"]


def table(
    stream: str,
    *,
    source: str | os.PathLike[str],
    partitions: Iterable[int] | None = None,
    start: TableStart = "earliest",
    stop: StopPosition = "latest",
    subjects: Iterable[str] | None = None,
    keys: Iterable[bytes] | None = None,
    headers: Mapping[str, bytes | None] | None = None,
    key: Literal["bytes", "text", "base64"] = "bytes",
    value: Literal["bytes", "text", "base64", "json"] = "bytes",
    schema: object = None,
    columns: Iterable[str] | None = None,
    flat: bool = False,
    allow_nulls: bool = False,
    on_gap: OnGap | None = None,
) -> Table:
    """Return a stream in a backup or a server's data directory as a table.

    The source is neither modified nor locked. An encrypted stream needs LIFTBRIDGE_ENCRYPTION_KEY. The
    arguments other than `source` are those of `liftbridge.client.Client.table`.

    Args:
        source: A backup file, a data directory, `s3://bucket/path` for the newest backup there, or
            `s3://bucket/path#7` for a specific one. If `start` is a time, all backups of the period are
            read. If only `stop` is one, the backups made just before and after it are read.

    Raises:
        NotFoundError: The source has no such stream or partition.
        TableError: The source cannot be read.
        ValueError: An argument has an invalid value.
        TypeError: An argument has the wrong type.
    """
    query = TableQuery.of(**{name: given for name, given in locals().items() if name != "source"})
    return table_of_source(source, query)


def table_of_source(source: str | os.PathLike[str], query: TableQuery) -> Table:
    """Create a table of a backup or a data directory. This blocks."""
    rows = open_source(source, query)
    return Table(query, rows, shares_subjects=rows.shares_subjects)
