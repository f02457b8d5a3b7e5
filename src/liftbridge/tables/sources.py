"""Chooses the reader for a backup or a data directory, and imports only that one."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Protocol

from liftbridge.backup import is_url
from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.arrow.table import TableRowSource


class StoredSource(TableRowSource, Protocol):
    """A source without a server. It leaves filtering to its caller."""

    shares_subjects: bool
    """Whether the partitions add no suffix to the stream's subjects."""


def open_source(source: str | os.PathLike[str], query: TableQuery) -> StoredSource:
    """Open a source. This blocks, and raises NotFoundError, TableError and ValueError."""
    if query.latest_per_key:
        raise ValueError("the latest message per key needs a running server: leave the source out")
    if is_url(source):
        from liftbridge.tables.object_backup import ObjectBackupSource

        return ObjectBackupSource(str(source), query)
    if (path := Path(source).absolute()).is_dir():
        from liftbridge.tables.directory import DataDirectorySource

        return DataDirectorySource(path, query)
    from liftbridge.tables.backup import BackupFileSource

    return BackupFileSource(path, query)
