"""Creates the replica objects of this server, and starts a task (`lifecycle.py`) for each that needs its log.

A pause ends a `PartitionReplica` object, and a resume creates a new one. The new object waits until the old
one has closed the log, so pauses and resumes can be applied faster than logs open and close. While a
partition is paused, its log is still kept open if it has several replicas, has erasures, or is being read by
a backup or a mirror (`adjust_paused`). Otherwise the cleaner opens it when retention has work to do.

Invariant: at most one task at a time uses the directory of a replica.

Tests: tests/system/server/test_server_streams.py.
"""

from __future__ import annotations

import contextlib
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

import trio

from liftbridge.broker.config.partition_settings import PartitionSettings, partition_settings
from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partitions.intake.nats_intake import IntakeRegistry
from liftbridge.broker.partitions.lifecycle import ReplicaLifecycle
from liftbridge.broker.partitions.local_stream import LocalStream
from liftbridge.broker.partitions.maintenance.cleaner import LogCleaner
from liftbridge.broker.partitions.replica import candidacy
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.replica.replica_log import ReplicaDependencies
from liftbridge.broker.partitions.routes import PublishRoutes
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.validation import RESERVED_NAMES
from liftbridge.native._wire import ReceiveCounters
from liftbridge.util.containment import retrying


class ReplicaNursery:
    """The owner of the replicas' tasks, and of work that may outlive a replica.

    Attributes:
        nursery: that of `ReplicaManager.run`. None while no tasks may start.
    """

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None

    def spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        if self.nursery is not None:
            self.nursery.start_soon(retrying, "replicas", task)


class ReplicaRunner:
    """Starts the replicas that `ReplicaManager` asks for, and opens the logs of paused partitions on demand.

    Attributes:
        counts: counters for the messages of all partitions, including those that were removed.
        has_started: whether the partitions from before this process have been created.
    """

    def __init__(
        self,
        services: ServiceRegistry,
        dependencies: ReplicaDependencies,
        tasks: ReplicaNursery,
        lifecycle: ReplicaLifecycle,
        *,
        local: Mapping[uuid.UUID, LocalStream],
        files: ReplicaDirectoryManager,
        routes: PublishRoutes,
        cleaner: LogCleaner,
        intakes: IntakeRegistry,
    ) -> None:
        self.counts = ReceiveCounters()
        self.has_started = False
        self._config = services.config
        self._space = services[StorageService].space
        self._dependencies = dependencies
        self._tasks = tasks
        self._lifecycle = lifecycle
        self._local = local
        self._files = files
        self._on_replica_changed = routes.on_replica_changed  # one bound method for all replicas
        self._cleaner = cleaner
        self._intakes = intakes
        self._paused_readers: Counter[PartitionKey] = Counter()

    def start(
        self,
        local: LocalStream,
        stream: StreamRecord,
        metadata: PartitionRecord,
        settings: PartitionSettings,
        *,
        replicates_only: bool = False,
    ) -> None:
        """Create a replica, replacing any paused object, and start its task if it needs a log."""
        if self._tasks.nursery is None:
            return
        previous = local.partitions.get(metadata.id)
        partition = local.partitions[metadata.id] = PartitionReplica(
            stream,
            metadata,
            self._files.directory(stream.stream_id, metadata.id),
            settings,
            self._dependencies,
            self._intakes,
            is_named_leader=candidacy.is_named_leader(self._dependencies.replicator, metadata),
            is_new=self.has_started,
            replicates_only=replicates_only,
            # Internal streams ignore the free space limit: they are small, and consumers depend on them.
            space=None if stream.name in RESERVED_NAMES else self._space,
            changed=self._on_replica_changed,
            counts=ReceiveCounters(self.counts) if previous is None else previous.counts,
        )
        if previous is not None:
            partition.replica_log.received = previous.replica_log.received
            partition.is_resumed = not metadata.paused
            self._cleaner.discard(previous)
            if replicates_only:
                partition.replica_log.continue_after(previous.replica_log)
            if previous.replicates_only:  # otherwise `_pause` stops it after draining in-flight messages
                previous.stop()
        if partition.closed:
            self.adjust_paused(local, partition)
        else:
            reservation = local.reserve(metadata.id)
            self._tasks.nursery.start_soon(self._run_replica, local, partition, reservation, name="replica")

    async def _run_replica(
        self,
        local: LocalStream,
        partition: PartitionReplica,
        reservation: Awaitable[None],
    ) -> None:
        """Run a replica as soon as its directory is available."""
        await reservation
        del reservation  # do not keep it alive for the life of the replica
        local.running[partition.metadata.id] = partition
        try:
            await self._lifecycle.run(partition)
        finally:
            del local.running[partition.metadata.id]
            local.release(partition.metadata.id)
        if local.has(partition):
            self.adjust_paused(local, partition)

    # -- paused partitions -------------------------------------------------------------------------------

    def adjust_paused(self, local: LocalStream, partition: PartitionReplica) -> None:
        """Open or close the log of a paused partition, depending on whether it is currently needed."""
        stream = partition.stream
        metadata = partition.metadata
        if not metadata.paused:
            return
        needed = self._needs_paused_log(partition)
        if needed and partition.closing:
            settings = partition_settings(self._config, stream)
            self.start(local, stream, metadata, settings, replicates_only=True)
        elif partition.closed:
            self._cleaner.add(partition)
        elif not needed and partition.replicates_only:
            partition.stop()

    def _needs_paused_log(self, partition: PartitionReplica) -> bool:
        """Whether a paused partition's log must stay open for replication, erasure or `reading_paused`."""
        metadata = partition.metadata
        is_read = (partition.stream.stream_id, metadata.id) in self._paused_readers
        return len(metadata.replicas) > 1 or metadata.erasures.hides_messages or is_read

    @contextlib.asynccontextmanager
    async def reading_paused(self, partition: PartitionReplica) -> AsyncIterator[PartitionReplica | None]:
        """Keep the log of a paused partition open during the block, without resuming the partition.

        Yields the object that may have replaced `partition` by then. If that is the leader, the block starts
        only after it has confirmed its high watermark with its followers.
        """
        key = partition.stream.stream_id, partition.metadata.id
        local = self._local[key[0]]
        self._paused_readers[key] += 1
        try:
            while (current := self._current(key)) is not None and current.state is ReplicaState.PAUSED:
                if not current.replicates_only:
                    await current.wait_closed()  # messages from before the pause may still arrive
                if current.closing:
                    if local.has(current):
                        self.adjust_paused(local, current)
                    if local.has(current):
                        break  # the server is stopping
                elif current.may_be_led_elsewhere:
                    break
                elif current.is_opening or (current.serves_as_leader and not current.established):
                    await current.waiters.wait()
                else:
                    break
            yield current
        finally:
            self._paused_readers[key] -= 1
            if not self._paused_readers[key]:
                del self._paused_readers[key]
            if (current := self._current(key)) is not None and local.has(current):
                self.adjust_paused(local, current)

    def _current(self, key: PartitionKey) -> PartitionReplica | None:
        local = self._local.get(key[0])
        return None if local is None else local.partitions.get(key[1])
