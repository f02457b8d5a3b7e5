"""Refuses directories that hold data of the original Liftbridge server or an unfinished import.

A server would find neither streams nor messages there, and start as if the directory were empty.

Invariant: a directory with our metadata is accepted even if it also has files of the original server, because
earlier versions of this server started in such directories.

Tests: tests/importing/test_importer.py.
"""

from __future__ import annotations

import uuid
from pathlib import Path

from liftbridge.broker.datadir.identity import IMPORT_FILE, METADATA_DIRECTORY, DataDirectoryError

_RAFT_FILES = ("raft/raft.db", "raft/snapshots")
_CHECKPOINTS = ("leader-epoch-checkpoint", "replication-offset-checkpoint")


def refuse_foreign_data(path: Path) -> None:
    """Raise DataDirectoryError if a server must not open the directory, and OSError. This blocks."""
    if (path / IMPORT_FILE).exists():
        raise DataDirectoryError(
            f"the import into {path} has not ended; run the same `liftbridge import` again to resume it"
        )
    metadata = path / METADATA_DIRECTORY
    if metadata.is_dir() and any(metadata.iterdir()):
        return
    if file := original_file(path):
        raise DataDirectoryError(
            f"{path} has data of the original Liftbridge server, such as {file}. Copy it to a directory of "
            f"this server with `liftbridge import {path} --data-dir NEW` and the original's --config, and "
            "start with --data-dir NEW (docs/migrating.md)"
        )


def original_file(path: Path) -> Path | None:
    """Return a file or directory of the original server in a data directory, or None."""
    for name in _RAFT_FILES:
        if (path / name).exists():
            return path / name
    streams = path / "streams"
    if not streams.is_dir():
        return None
    for partition in streams.glob("*/*"):
        if not partition.name.isdecimal():
            continue
        if any((partition / name).exists() for name in _CHECKPOINTS):
            return partition
        # This server names a stream's directory after its UUID; the original server uses its name.
        if not _is_uuid(partition.parent.name) and any(partition.glob("*.log")):
            return partition
    return None


def _is_uuid(name: str) -> bool:
    try:
        return str(uuid.UUID(name)) == name
    except ValueError:
        return False
