"""Deletes the files of deleted streams, and of replicas that have moved to other servers.

Being in sync does not show that a replica's files are intact. A replica that has moved away therefore becomes
a departing copy (`departing_copy.py`). Its task asks the remaining replicas to read their logs, and retries
until the verdict lets the files go. Nothing of this is stored: each start finds the copies and asks again.

Invariants:
- A copy is deleted only if `may_delete` allows it with metadata that is newer than all confirmations.
- A copy gives up its directory when the replica returns, the stream is deleted, or the server stops.

Tests: tests/virtual/test_virtual_departures.py.
"""

from __future__ import annotations

import logging
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from liftbridge.broker.cluster.members.reassignment import DEPARTURES
from liftbridge.broker.config import ServerConfig
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.departing_copy import DepartingCopy
from liftbridge.broker.partitions.lifecycle import MAX_OPENING_LOGS
from liftbridge.broker.partitions.local_stream import LocalStream
from liftbridge.broker.replication.range_transfer import READ_DEPARTING, LogRepairRequestHandler
from liftbridge.broker.requests import RequestRouter
from liftbridge.broker.services import ServerProblem
from liftbridge.core.metadata.brokers import RegisteredBroker
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.replication.verdict import may_delete, witnesses
from liftbridge.log import Log
from liftbridge.proto import internal_pb2
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.backoff import ExponentialBackoff

FIRST_RETRY_DELAY = 0.1
MAX_RETRY_DELAY = 30.0
# Most copies are gone within this many seconds, and are not worth a line in the status.
REPORT_DELAY = 2.0
# How many logs this server has another one read at a time. Small logs cost mostly round trips, so they
# have a limit of their own.
READS_PER_SERVER = 2
SMALL_READS_PER_SERVER = 128

_logger = logging.getLogger("liftbridge.streams")


class ReplicaRemover:
    """Removes replicas from this server, once their tasks have ended. `spawn` starts a task."""

    def __init__(
        self,
        config: ServerConfig,
        controller: MetadataController,
        requests: RequestRouter,
        storage: StorageService,
        files: ReplicaDirectoryManager,
        local: dict[uuid.UUID, LocalStream],
        spawn: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        self._config = config
        self._controller = controller
        self._state = controller.state
        self._broker = controller.broker
        self._requests = requests
        self._storage = storage
        self._files = files
        self._local = local
        self._spawn = spawn
        self._copies: dict[PartitionKey, DepartingCopy] = {}
        self._has_found_all = False
        self._threads = trio.Semaphore(MAX_OPENING_LOGS)
        self._reads: dict[str, trio.Semaphore] = defaultdict(partial(trio.Semaphore, READS_PER_SERVER))
        self._small_reads = defaultdict[str, trio.Semaphore](partial(trio.Semaphore, SMALL_READS_PER_SERVER))
        supplier = LogRepairRequestHandler[DepartingCopy](self._copies.get, damaged=lambda *_: None)
        requests.serve(READ_DEPARTING, supplier.answer)
        requests.serve(DEPARTURES, self._answer_departures)

    async def remove_stream(self, stream_id: uuid.UUID, deleted: bool) -> None:
        """Remove a stream that is no longer in the metadata.

        Its files are deleted only if it is known to be `deleted`, because a stream can also be missing from a
        metadata snapshot for other reasons.
        """
        local = self._local[stream_id]
        directory = self._files.directory(stream_id)
        for key in [each for each in self._copies if each[0] == stream_id]:
            self._copies.pop(key).cancel()
        with trio.CancelScope(shield=True):
            await local.wait_released()
            if deleted:
                await trio.to_thread.run_sync(self._files.delete, directory)
            else:
                what = f"stream {local.name.decode()}, which this cluster no longer has"
                await trio.to_thread.run_sync(self._files.keep, directory, what)
        del self._local[stream_id]

    async def clean_up(self) -> None:
        """Finish interrupted deletions, find replicas that were moved away, and report unknown files.

        The metadata must be up to date.
        """
        streams = {str(stream.stream_id): stream for stream in self._state.streams.values()}
        deleted = set(map(str, self._state.deleted_ids))
        for key in await trio.to_thread.run_sync(self._files.clean_up, streams, deleted):
            local = self._local.get(key[0])
            stream = self._state.stream_by_id(key[0])
            if local is None or stream is None or key in self._copies:
                continue
            if self._broker not in stream.partitions[key[1]].replicas:
                self.remove_replica(local, stream, stream.partitions[key[1]])
        self._has_found_all = True

    def stop(self) -> None:
        """End the tasks of all departing copies, and leave their files."""
        for copy in self._copies.values():
            copy.cancel()

    # -- departing copies

    def remove_replica(self, local: LocalStream, stream: StreamRecord, metadata: PartitionRecord) -> None:
        """Begin to remove the files of a replica that was moved away."""
        directory = self._files.directory(stream.stream_id, metadata.id)
        copy = DepartingCopy(stream, metadata, directory, self._config.streams.cleaner_max_rate)
        _logger.info("%s has moved to other servers", copy)
        self._copies[copy.key] = copy
        self._spawn(partial(self._depart, local, copy))

    def apply_metadata(self, stream: StreamRecord, metadata: PartitionRecord) -> None:
        """Pass a change of a partition to its departing copy, if there is one."""
        if not self._copies or (copy := self._copies.get((stream.stream_id, metadata.id))) is None:
            return
        copy.stream = stream
        copy.metadata = metadata
        copy.changed.set()
        if self._broker in metadata.replicas:
            self._copies.pop(copy.key).cancel()

    async def _depart(self, local: LocalStream, copy: DepartingCopy) -> None:
        if copy.is_cancelled:
            return  # the directory may belong to a replica again
        await local.reserve(copy.metadata.id)
        try:
            with trio.CancelScope() as copy.scope:
                if await self._wait_dispensable(copy):
                    await trio.to_thread.run_sync(copy.close)
                    await trio.to_thread.run_sync(self._files.delete, copy.directory)
                    if not copy.is_cancelled:
                        del self._copies[copy.key]
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(copy.close)
            local.release(copy.metadata.id)

    async def _wait_dispensable(self, copy: DepartingCopy) -> bool:
        """Wait until the copy may be deleted. Returns False if it was cancelled."""
        backoff = ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
        is_logged = False
        if (entry := self._storage.log_resources.manifest.get(copy.key)) is not None:
            copy.high_watermark = entry.committed - 1
        while not copy.is_cancelled:
            await self._verify(copy)
            await self._controller.wait_current()  # the replica may be back, or a witness restarted
            if may_delete(copy.held, copy.metadata, copy.confirmations, self._state.brokers, self._broker):
                return True
            if not is_logged and _is_overdue(copy):
                is_logged = True
                what = f"{copy}, which is complete on no other running server"
                if self._witnesses(copy):
                    what = f"{copy} ({self._why_kept(copy) or 'not verified yet'})"
                await trio.to_thread.run_sync(self._files.keep, copy.directory, what)
            with trio.move_on_after(backoff.next_delay()):
                await copy.changed.wait()
                backoff.reset()
        return False

    async def _verify(self, copy: DepartingCopy) -> None:
        """Bring the copy up to date with the metadata, and ask each witness once."""
        await self._controller.wait_current()  # before erasures and purges are applied
        copy.changed = trio.Event()
        open_log = partial(
            Log.open,
            copy.directory,
            stream_id=copy.stream.stream_id,
            partition=copy.metadata.id,
            options=partition_settings(self._config, copy.stream).log,
            keyring=self._config.keyring,
            replicated=True,
            create=False,
            power_lost=self._storage.power_lost,
            shared=self._storage.log_resources,
        )
        async with self._threads:
            await trio.to_thread.run_sync(copy.refresh, open_log)
        for witness in filter(copy.unconfirmed_by, self._witnesses(copy)):
            async with (self._small_reads if copy.is_small else self._reads)[witness.id]:
                await copy.verify_on(witness, self._requests, self._state.applied_index)

    def _witnesses(self, copy: DepartingCopy) -> list[RegisteredBroker]:
        return witnesses(copy.metadata, self._state.brokers, self._broker)

    # -- reports

    def copy_of(self, key: PartitionKey) -> DepartingCopy | None:
        """Return the former replica of a partition, if this server still keeps it."""
        return self._copies.get(key)

    def problem(self) -> ServerProblem | None:
        """Return the problem that copies wait, or None. It describes one that is stuck, if any is."""
        if not (waiting := list(filter(_is_overdue, self._copies.values()))):
            return None
        copy = next(filter(self._why_kept, waiting), waiting[0])
        more = f" and {len(waiting) - 1} more" if len(waiting) > 1 else ""
        reason = f"it keeps its former replica of {copy}{more} until the remaining ones are verified"
        if not (cause := self._why_kept(copy)):
            return ServerProblem(StatusCondition.COPY_KEPT, f"{reason}: they are reading their logs")
        return ServerProblem(
            StatusCondition.COPY_KEPT,
            f"{reason}: {cause}",
            f"if that lasts although all servers run and are upgraded, save the messages with "
            f"`liftbridge log restore {copy.directory} STREAM`, and delete that directory",
        )

    def _why_kept(self, copy: DepartingCopy) -> str:
        others = self._witnesses(copy)
        parts = [copy.unconfirmed_reasons.get(each.id, "") for each in others] or [
            "no running replica is in sync"
        ]
        if any(parts) and copy.is_outdated:
            parts.append("the copy repairs nothing, because it may have messages that were erased or deleted")
        return ", and ".join(filter(None, [*parts, copy.defect]))

    async def _answer_departures(
        self, question: internal_pb2.DeparturesQuestion
    ) -> internal_pb2.DeparturesAnswer:
        await self._controller.consensus.wait_applied(question.applied)
        return internal_pb2.DeparturesAnswer(finished=self._has_found_all and not self._copies)


def _is_overdue(copy: DepartingCopy) -> bool:
    return trio.current_time() - copy.since >= REPORT_DELAY
