"""Streams as tables without a server: from what `liftbridge backup` wrote, or from a data directory.

    import polars
    from liftbridge.tables import table

    orders = polars.DataFrame(table("orders", source="orders.backup", value="json"))

docs/guides/tables.md shows the rest. This is a package of its own because the client imports no code of the
server.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Literal

from liftbridge.backup import is_url
from liftbridge.client._subscribe.subscription import OnGap
from liftbridge.client._tables.query import Query, Start
from liftbridge.client._tables.table import Table, TableError
from liftbridge.client.values import StopPosition

__all__ = ["table", "Table", "TableError"]


def table(
    stream: str,
    *,
    source: str | os.PathLike[str],
    partitions: Iterable[int] | None = None,
    start: Start = "earliest",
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
    """As `Client.table`, for a stream in a backup or in the data directory of a server.

    A backup is a file, `s3://bucket/path` for the newest one there, or `s3://bucket/path#7`. If `stop` is a
    time, the backups around it are read.

    Nothing in `source` is changed or locked. An encrypted stream needs LIFTBRIDGE_ENCRYPTION_KEY.

    Raises:
        NotFoundError: the source has no such stream or partition.
        TableError: the source cannot be read.
        ValueError, TypeError: an argument makes no sense.
    """
    query = Query.of(**{name: given for name, given in locals().items() if name != "source"})
    return table_of_source(source, query)


def table_of_source(source: str | os.PathLike[str], query: Query) -> Table:
    """Choose the reader for a source. This blocks."""
    if is_url(source):
        from liftbridge.tables.object_backup import ObjectBackup

        return Table(query, ObjectBackup(str(source), query))
    path = Path(source).absolute()
    if path.is_dir():
        from liftbridge.tables.directory import DataDirectory

        return Table(query, DataDirectory(path, query))
    from liftbridge.tables.backup import Backup

    return Table(query, Backup(path, query))
