"""Stores the progress of an import in the file `import` of the new data directory.

The file exists from the first step of an import until the new directory is complete. A server does not start
on a directory that has it (broker/datadir/foreign_data.py).

Invariant: all progress that the file records is on disk. Anything else is copied or verified again.
"""

from __future__ import annotations

import json
import secrets
import time
import uuid
from dataclasses import asdict, dataclass, field
from pathlib import Path

from liftbridge.broker.datadir.identity import IMPORT_FILE
from liftbridge.importing.errors import DataImportError
from liftbridge.util.durable_files import replace_file, sync_directory

_VERSION = 1
_SAVE_SECONDS = 1.0


@dataclass
class PartitionImportProgress:
    """The progress of one partition: the counts of finished files, messages and damaged ranges."""

    segments: int = 0
    messages: int = 0
    damaged: int = 0
    ended: bool = False


@dataclass
class ImportProgress:
    """The stored progress of an import that has not finished.

    `origin` is a fingerprint of the source directories. `node_id` is the new server's Raft node id.
    `partitions` is keyed by `<stream UUID>/<partition id>`.
    """

    path: Path
    origin: str
    cluster_id: uuid.UUID = field(default_factory=uuid.uuid4)
    node_id: int = field(default_factory=lambda: secrets.randbelow(2**64 - 1) + 1)
    partitions: dict[str, PartitionImportProgress] = field(default_factory=dict)
    _saved: float = 0.0

    @classmethod
    def open(cls, directory: Path, origin: str) -> ImportProgress:
        """Continue the import into a directory, or begin one.

        Raises DataImportError if the unfinished import had other source files, and OSError.
        """
        path = directory / IMPORT_FILE
        try:
            stored = json.loads(path.read_bytes())
        except FileNotFoundError:
            state = cls(path, origin)
            state.save()
            return state
        except ValueError:
            stored = {}
        if not isinstance(stored, dict) or stored.get("version") != _VERSION:
            raise DataImportError(
                f"{path} is damaged, or from another version of liftbridge; delete {directory} and run the "
                "command again"
            )
        if stored["origin"] != origin:
            raise DataImportError(
                f"{directory} contains an unfinished import whose source directories were different or have "
                "changed since; delete it and run the command again"
            )
        partitions = {
            name: PartitionImportProgress(**copied) for name, copied in stored["partitions"].items()
        }
        return cls(path, origin, uuid.UUID(stored["cluster_id"]), stored["node_id"], partitions)

    def record_progress(self, partition: str, copied: PartitionImportProgress) -> None:
        """Record a partition's progress, and save the file unless it was saved within the last second."""
        self.partitions[partition] = copied
        if time.monotonic() >= self._saved + _SAVE_SECONDS:
            self.save()

    def save(self) -> None:
        content = {
            "version": _VERSION,
            "origin": self.origin,
            "cluster_id": str(self.cluster_id),
            "node_id": self.node_id,
            "partitions": {name: asdict(copied) for name, copied in self.partitions.items()},
        }
        replace_file(self.path, json.dumps(content).encode())
        self._saved = time.monotonic()

    def end(self) -> None:
        """Mark the import as complete by deleting the progress file. Raises OSError."""
        self.path.unlink()
        sync_directory(self.path.parent)
