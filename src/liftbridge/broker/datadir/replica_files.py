"""Finds the files of partition replicas below `data.dir`/streams, and deletes those that are not needed.

A directory is named after the UUID of the stream and the id of the partition. A new stream with the name of a
deleted one therefore never finds old files.

Invariant: files are deleted only when a committed operation has deleted their stream, or when the remaining
replicas have read the same messages (`partitions/removal.py`). Everything else is kept and reported, with its
size and the command that restores it. The metadata may be older than the files, or belong to a cluster that
was created again, and then the files are the only copy. Each start checks whether they can be deleted.

The calls block. Use them in worker threads.
"""

from __future__ import annotations

import logging
import os
import uuid
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from liftbridge.core.metadata.model import PartitionKey, StreamRecord
from liftbridge.log import SharedLogResources, delete_log
from liftbridge.log.files import log_key
from liftbridge.log.manifest import Manifest

logger = logging.getLogger("liftbridge.streams")


class ReplicaDirectoryManager:
    """The files of the partition replicas that `broker` stores below the directory `root`."""

    def __init__(self, root: Path, broker: str, shared: SharedLogResources | None = None) -> None:
        self._root = root
        self._broker = broker
        self._manifest = shared.manifest if shared else Manifest()
        self._write_ahead = shared.write_ahead if shared else None

    def prepare(self) -> None:
        """Create the root directory if it is missing. Raises OSError."""
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)

    def directory(self, stream_id: uuid.UUID, partition_id: int | None = None) -> Path:
        """Return the directory of a stream or of one of its partitions."""
        directory = self._root / str(stream_id)
        return directory if partition_id is None else directory / str(partition_id)

    def clean_up(self, streams: Mapping[str, StreamRecord], deleted: Collection[str]) -> list[PartitionKey]:
        """Delete the directories of deleted streams, and the manifest's entries of logs that are not needed.

        Returns the partitions that are no longer assigned to this server but still have files here.

        Arguments:
            streams: all streams by UUID.
            deleted: the UUIDs of deleted streams.

        Neither argument may change during the call.
        """
        left: list[PartitionKey] = []
        for directory in sorted(self._root.iterdir()):
            if directory.name in deleted:
                self.delete(directory)
            elif directory.name not in streams:
                self.keep(directory, "a stream that this cluster does not know")
            else:
                stream = streams[directory.name]
                away = {
                    metadata.id for metadata in stream.partitions if self._broker not in metadata.replicas
                }
                if away:
                    left += [
                        (stream.stream_id, number) for number in _partitions_in(directory) if number in away
                    ]
        held = {
            (stream.stream_id, metadata.id)
            for stream in streams.values()
            for metadata in stream.partitions
            if self._broker in metadata.replicas
        }
        unused = set(self._manifest.logs()).difference(held)
        self._manifest.remove([key for key in unused if not self.directory(*key).exists()])
        return left

    def keep(self, directory: Path, what: str) -> None:
        """Log that the directory of a stream or partition is kept although it is unused."""
        if taken := _disk_space(directory):
            logger.warning(
                "%s has %s, maybe the only copy: it is kept, and takes %d KiB. `liftbridge log restore %s "
                "STREAM` copies it to a new stream",
                directory,
                what,
                taken // 1024,
                directory,
            )

    def delete(self, directory: Path) -> None:
        """Delete the directory of a stream or partition. Errors are logged."""
        logs = [directory, *(directory / str(number) for number in _partitions_in(directory))]
        keys = list(filter(None, map(log_key, logs)))
        self._manifest.remove(keys)
        try:
            self._manifest.flush_before_deletion()
            delete_log(directory)
            if self._write_ahead is not None:
                self._write_ahead.forget(*keys)
        except OSError as error:
            # The leftover files are harmless, and the next startup retries the deletion.
            logger.error("%s could not be removed: %s", directory, error)  # noqa: TRY400


def _disk_space(directory: Path) -> int:
    """Return the disk usage of a directory in bytes. Files that cannot be queried count as 0."""
    taken = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):
                taken += Path(parent, name).stat().st_blocks * 512
    return taken


def _partitions_in(directory: Path) -> list[int]:
    """Return the partitions with files in the directory of a stream."""
    try:
        return sorted(int(path.name) for path in directory.iterdir() if path.name.isdecimal())
    except OSError:  # the stream has been deleted, or its directory cannot be read and is left as it is
        return []
