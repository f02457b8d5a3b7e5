"""Streams as tables without a server, read from a backup or from a data directory.

    import polars
    from liftbridge.tables import table

    orders = polars.DataFrame(table("orders", source="orders.backup", value="json"))

See docs/guides/tables.md. This package is separate from the client because it imports server code.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Literal

from liftbridge.backup import is_url
from liftbridge.client._subscribe.subscription import OnGap
from liftbridge.client._tables.query import TableQuery, TableStart
from liftbridge.client._tables.table import Table, TableError
from liftbridge.client.values import StopPosition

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
    on_gap: OnGap | None = None,
) -> Table:
    """Return a stream in a backup or a server's data directory as a table.

    The source is neither modified nor locked. An encrypted stream needs LIFTBRIDGE_ENCRYPTION_KEY. The
    arguments other than `source` are those of `liftbridge.client.Client.table`.

    Args:
        source: A backup file, a data directory, `s3://bucket/path` for the newest backup there, or
            `s3://bucket/path#7` for a specific one. If `stop` is a time, the backups made just before and
            after that time are read.

    Raises:
        NotFoundError: The source has no such stream or partition.
        TableError: The source cannot be read.
        ValueError: An argument has an invalid value.
        TypeError: An argument has the wrong type.
    """
    query = TableQuery.of(**{name: given for name, given in locals().items() if name != "source"})
    return table_of_source(source, query)


def table_of_source(source: str | os.PathLike[str], query: TableQuery) -> Table:
    """Create a table with the reader that matches the kind of source. This blocks."""
    if query.latest_per_key:
        raise ValueError("the latest message per key needs a running server: leave the source out")
    rows: ObjectBackupSource | DataDirectorySource | BackupFileSource
    if is_url(source):
        from liftbridge.tables.object_backup import ObjectBackupSource

        rows = ObjectBackupSource(str(source), query)
    elif (path := Path(source).absolute()).is_dir():
        from liftbridge.tables.directory import DataDirectorySource

        rows = DataDirectorySource(path, query)
    else:
        from liftbridge.tables.backup import BackupFileSource

        rows = BackupFileSource(path, query)
    return Table(query, rows, shares_subjects=rows.shares_subjects)
