"""Remembers which replicas have files here, so that the server notices when they are gone.

A server may return with its metadata but without its logs, because a disk was replaced or not mounted. It
would count as in sync. If it were elected, other replicas would truncate their logs to match its empty one.
It therefore reports lost replicas when it registers, and copies them from other servers.

The metadata alone does not show the loss. A replica without files may have been created just before the
process was killed, and a server that has just started may not know all of its replicas. The file `replicas`
therefore lists the replicas that had files. Each line has the UUID of the stream, the partition and the
replication factor.

Invariant: a loss stays visible until the cluster knows of it, because a start can end at any time. A lost log
is therefore replaced with an empty one only when no election relies on it (`partitions/lifecycle.py`).

The calls block. Use them in worker threads.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.core.metadata.model import PartitionKey, StreamRecord
from liftbridge.log import is_evidence_of_log
from liftbridge.util.durable_files import replace_file

INVENTORY_FILE = "replicas"


class ReplicaFileInventory:
    """The stored list of the replicas that have files in a data directory.

    Arguments:
        streams: all streams known to this server. If the stored list is lost, every local replica of a
            replicated partition is assumed to have had files. At worst, a replica that was just
            created is needlessly reported as lost.

    Attributes:
        lost: the replicas whose files were gone at the start, with their replication factors.
    """

    def __init__(self, data_dir: Path, broker: str, streams: Iterable[StreamRecord]) -> None:
        self._file = data_dir / INVENTORY_FILE
        self._files = ReplicaDirectoryManager(data_dir / "streams", broker)
        self._broker = broker
        stored = self._read()
        if stored is None:
            stored = {replica: count for replica, count in self._held(streams).items() if count > 1}
            if not stored:
                # This is a new server. Create the file now, because a later start would take a missing file
                # as a sign of data loss.
                with suppress(OSError):
                    replace_file(self._file, b"")
        self._known = stored
        self.lost = {replica: count for replica, count in stored.items() if self._has_files(replica) is False}

    def had_files(self, replica: PartitionKey) -> bool:
        """Whether a replica is on the list. Does not block."""
        return replica in self._known

    def lost_of(self, streams: Iterable[StreamRecord]) -> list[PartitionKey]:
        """Return the lost replicas that `streams` still assign to this server. Does not block."""
        return [replica for replica in self._held(streams) if replica in self.lost] if self.lost else []

    def look(self, streams: Iterable[StreamRecord]) -> bool:
        """Store which local replicas of `streams` have files. Returns whether all do. Raises OSError."""
        held = self._held(streams)
        found = {
            replica: count
            for replica, count in held.items()
            if self.had_files(replica) or self._has_files(replica)
        }
        if found != self._known:
            lines = [f"{stream_id} {partition} {count}\n" for (stream_id, partition), count in found.items()]
            replace_file(self._file, "".join(lines).encode())
            self._known = found
        return len(found) == len(held)

    def _held(self, streams: Iterable[StreamRecord]) -> dict[PartitionKey, int]:
        """Return the replicas that the metadata assigns to this server, with their replication factors."""
        return {
            (stream.stream_id, partition.id): len(partition.replicas)
            for stream in streams
            for partition in stream.partitions
            if self._broker in partition.replicas
        }

    def _has_files(self, replica: PartitionKey) -> bool | None:
        """Whether a replica has files of a log. None if its directory cannot be read."""
        try:
            with os.scandir(self._files.directory(*replica)) as entries:
                return any(is_evidence_of_log(entry.name) for entry in entries)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:  # opening the log reports the error
            return None

    def _read(self) -> Mapping[PartitionKey, int] | None:
        """Return the stored list. None when the file is missing or unreadable."""
        try:
            lines = [line.split() for line in self._file.read_text().splitlines()]
            return {(uuid.UUID(stream_id), int(number)): int(count) for stream_id, number, count in lines}
        except (OSError, ValueError):
            return None
