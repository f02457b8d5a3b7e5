"""Deletes the files of deleted streams, and of replicas that have moved to other servers.

Files are deleted only if no data can be lost, and are kept and reported otherwise (`replica_files.py`).
"""

from __future__ import annotations

import logging
import uuid

import trio

from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager, held_elsewhere
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.local_stream import LocalStream
from liftbridge.core.metadata.model import PartitionKey

_logger = logging.getLogger("liftbridge.streams")


class ReplicaRemover:
    """Removes replicas from this server, once their tasks have ended."""

    def __init__(
        self,
        controller: MetadataController,
        files: ReplicaDirectoryManager,
        local: dict[uuid.UUID, LocalStream],
    ) -> None:
        self._state = controller.state
        self._broker = controller.broker
        self._wait_current = controller.wait_current
        self._files = files
        self._local = local

    async def remove_stream(self, stream_id: uuid.UUID, deleted: bool) -> None:
        """Remove a stream that is no longer in the metadata.

        Its files are deleted only if it is known to be `deleted`, because a stream can also be missing from a
        metadata snapshot for other reasons.
        """
        local, directory = self._local[stream_id], self._files.directory(stream_id)
        with trio.CancelScope(shield=True):
            await local.wait_released()
            if deleted:
                await trio.to_thread.run_sync(self._files.delete, directory)
            else:
                what = f"stream {local.name.decode()}, which this cluster no longer has"
                await trio.to_thread.run_sync(self._files.keep, directory, what)
        del self._local[stream_id]

    async def remove_replica(self, local: LocalStream, key: PartitionKey) -> None:
        """Delete the files of a replica that was moved away if other servers have all its data."""
        stream_id, partition_id = key
        _logger.info("%s/%d has moved to other servers", local.name.decode(), partition_id)
        await self._wait_current()  # a server that is catching up may not know yet that the replica came back
        if local.deleted or partition_id in local.partitions:
            return
        with trio.CancelScope(shield=True):
            await local.reserve(partition_id)
            if partition_id not in local.partitions:  # otherwise the replica was reassigned to this server
                directory = self._files.directory(stream_id, partition_id)
                stream = self._state.stream_by_id(stream_id)
                if stream_id in self._state.deleted_ids or (
                    stream is not None
                    and held_elsewhere(stream.partitions[partition_id], self._state.brokers, self._broker)
                ):
                    await trio.to_thread.run_sync(self._files.delete, directory)
                else:
                    what = (
                        f"{local.name.decode()}/{partition_id}, which is complete on no other running server"
                    )
                    await trio.to_thread.run_sync(self._files.keep, directory, what)
        local.release(partition_id)

    async def clean_up(self) -> None:
        """Finish interrupted deletions, delete replicas that were moved away, and report unknown files.

        The metadata must be up to date.
        """
        streams = {str(stream.stream_id): stream for stream in self._state.streams.values()}
        deleted = set(map(str, self._state.deleted_ids))
        for key in await trio.to_thread.run_sync(self._files.clean_up, streams, deleted):
            local, stream = self._local.get(key[0]), self._state.stream_by_id(key[0])
            if local is None or stream is None or key[1] in local.in_use:
                continue  # the replica is open, or another task is removing its files
            if self._broker not in stream.partitions[key[1]].replicas:
                await self.remove_replica(local, key)
