"""Remembers which replicas have files here, so that the server notices at its next start when they are gone.

A server may return with its metadata but without its logs, because a disk was replaced or not mounted. It
would count as in sync. If it were elected, other replicas would truncate their logs to match its empty one.
It therefore reports lost replicas when it registers, and copies them from other servers.

The metadata alone does not show the loss. A replica without files may have been created just before the
process was killed, and a server that has just started may not know all of its replicas. The file `replicas`
therefore lists the replicas that had files. Each line has the UUID of the stream, the partition and the
replication factor.

Invariant: a loss is remembered until the cluster knows of it. A start replaces lost logs with empty ones, and
may end before the server has registered. So it first marks their lines with the word `lost`.

The calls block. Use them in worker threads.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.core.metadata.model import PartitionKey, StreamRecord
from liftbridge.util.durable_files import replace_file

INVENTORY_FILE = "replicas"


class ReplicaFileInventory:
    """The stored list of the replicas that have files in a data directory.

    Arguments:
        streams: all streams known to this server. If the stored list is lost, every local replica of a
            replicated partition is assumed to have had files. At worst, a replica that was just
            created is needlessly reported as lost.

    Attributes:
        lost: the replicas whose files are gone, with their replication factors.
    """

    def __init__(self, data_dir: Path, broker: str, streams: Iterable[StreamRecord]) -> None:
        self._file = data_dir / INVENTORY_FILE
        self._files = ReplicaDirectoryManager(data_dir / "streams", broker)
        self._broker = broker
        try:
            self._known, self._marked = self._read()
            must_write = False
        except (OSError, ValueError):
            self._known = {replica: count for replica, count in self._held(streams).items() if count > 1}
            self._marked = set[PartitionKey]()
            must_write = True  # a later start would take a missing file as a sign of data loss
        self.lost = {
            replica: count
            for replica, count in self._known.items()
            if replica in self._marked or self._is_missing(*replica)
        }
        if must_write or self.lost.keys() != self._marked:
            with suppress(OSError):  # a disk that refuses this file also refuses new logs
                self._write(self._known, self.lost)

    def lost_of(self, streams: Iterable[StreamRecord]) -> list[PartitionKey]:
        """Return the lost replicas that `streams` still assign to this server. Does not block."""
        return [replica for replica in self._held(streams) if replica in self.lost] if self.lost else []

    def look(self, streams: Iterable[StreamRecord]) -> bool:
        """Store which local replicas of `streams` have files. Returns whether all do. Raises OSError.

        This forgets the losses, so the server must have registered.
        """
        held = self._held(streams)
        found = {
            replica: count
            for replica, count in held.items()
            if replica in self._known or not self._is_missing(*replica)
        }
        if found != self._known or self._marked:
            self._write(found, ())
        return len(found) == len(held)

    def _held(self, streams: Iterable[StreamRecord]) -> dict[PartitionKey, int]:
        """Return the replicas that the metadata assigns to this server, with their replication factors."""
        return {
            (stream.stream_id, partition.id): len(partition.replicas)
            for stream in streams
            for partition in stream.partitions
            if self._broker in partition.replicas
        }

    def _is_missing(self, stream_id: uuid.UUID, partition_id: int) -> bool:
        try:
            with os.scandir(self._files.directory(stream_id, partition_id)) as entries:
                return next(entries, None) is None
        except FileNotFoundError:
            return True

    def _read(self) -> tuple[Mapping[PartitionKey, int], set[PartitionKey]]:
        """Return the stored list, and the replicas that it marks as lost. Raises OSError and ValueError."""
        known, marked = {}, set()
        for stream_id, number, count, *mark in map(str.split, self._file.read_text().splitlines()):
            replica = uuid.UUID(stream_id), int(number)
            known[replica] = int(count)
            if mark:
                marked.add(replica)
        return known, marked

    def _write(self, known: Mapping[PartitionKey, int], lost: Collection[PartitionKey]) -> None:
        lines = [
            f"{replica[0]} {replica[1]} {count}{' lost' if replica in lost else ''}\n"
            for replica, count in known.items()
        ]
        replace_file(self._file, "".join(lines).encode())
        self._known, self._marked = known, set(lost)
