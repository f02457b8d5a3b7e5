"""Starts and stops the replicas of this server according to the cluster metadata.

On every server, not only on the controller, the local `MetadataController` calls
`ReplicaManager.on_operation` for each operation that it applies. At the start, all partitions in the metadata
are opened. `runner.py` creates the replicas and starts their tasks, `routes.py` tells publishers which
partitions take messages, and `removal.py` deletes the files of replicas that are gone.

No replica leads or follows until this server process has registered in the metadata. A leadership from before
the restart does not prove that the disk still has the data, and the leader may have been deposed since.

A stream with thousands of partitions is created a few partitions at a time (`time_slices.py`). `wait_created`
waits until all of them exist.

Invariants:
- A replica's directory is named after the stream's UUID, so a new stream never gets the files of an old one
  with the same name.
- Metadata changes reach a leader replica synchronously, so a deposed leader is fenced without delay.
- All partitions are closed before `run` ends.

Tests: tests/system/server/test_server_streams.py, tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

import contextlib
import uuid
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.config.partition_settings import PartitionSettings, partition_settings
from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.partitions.copies.copier import LAST_COPIES_TIMEOUT, NatsCopier
from liftbridge.broker.partitions.intake.intake_updates import IntakeUpdater
from liftbridge.broker.partitions.intake.nats_intake import IntakeRegistry
from liftbridge.broker.partitions.lifecycle import ReplicaLifecycle
from liftbridge.broker.partitions.local_stream import LocalStream
from liftbridge.broker.partitions.maintenance.jobs import MaintenanceJobs
from liftbridge.broker.partitions.nats.publisher import NatsPublisher
from liftbridge.broker.partitions.removal import ReplicaRemover
from liftbridge.broker.partitions.replica import candidacy, role_switcher
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.replica.replica_log import ReplicaDependencies
from liftbridge.broker.partitions.routes import PublishRoutes
from liftbridge.broker.partitions.runner import ReplicaNursery, ReplicaRunner
from liftbridge.broker.replication.range_verification import VERIFY_RANGE, verify
from liftbridge.broker.replication.replica import key_of
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE, in_slices
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.operation_format import decode_key
from liftbridge.core.metadata.operations import DeleteStreamOperation, FinishUpgradeOperation, Operation
from liftbridge.core.metadata.replicas import ClusterOperationResult
from liftbridge.core.metadata.state import Outcome
from liftbridge.net.nats.connection import NatsUnavailableError
from liftbridge.proto import internal_pb2

# How long a pause waits for messages that are on their way to the partition.
DRAIN_TIMEOUT = 10.0


class ReplicaManager:
    """The manager of all partition replicas on this server.

    Attributes:
        runner: creates the replica objects and starts their tasks.
        routes: tells publishers which partitions take messages.
        remover: deletes the files of replicas that are gone.
        counts: counters for the messages of all partitions, including those that were removed.
    """

    def __init__(
        self,
        services: ServiceRegistry,
        dependencies: ReplicaDependencies,
        tasks: ReplicaNursery,
        lifecycle: ReplicaLifecycle,
        publisher: NatsPublisher,
        copier: NatsCopier,
        jobs: MaintenanceJobs,
        intakes: IntakeRegistry,
    ) -> None:
        storage = services[StorageService]
        requests = services[ClusterService].cluster.requests
        self._config = services.config
        self._controller = controller = services[ClusterService].controller
        self._state = controller.state
        self._broker = controller.broker
        self._dependencies = dependencies
        self._tasks = tasks
        self._jobs = jobs
        self._paths = publisher.paths
        self._publisher = publisher
        self._copier = copier
        self._local: dict[uuid.UUID, LocalStream] = {}
        self._unproven: PartitionReplica | None = None  # cached result of the last search in `proven`
        self._files = ReplicaDirectoryManager(
            services.data.path / "streams", controller.broker, storage.log_resources
        )
        self._intakes = IntakeUpdater(
            self._state, self._local, intakes, dependencies.ingest.connection, tasks
        )
        self.routes = PublishRoutes(controller, publisher, self._local, self._leads)
        self.runner = ReplicaRunner(
            services,
            dependencies,
            tasks,
            lifecycle,
            local=self._local,
            files=self._files,
            routes=self.routes,
            cleaner=jobs.cleaner,
            intakes=intakes,
        )
        self.remover = ReplicaRemover(
            self._config, controller, requests, storage, self._files, self._local, tasks.spawn
        )
        self.counts = self.runner.counts
        self.ack_latency = dependencies.ingest.ack_latency
        self.answering = dependencies.answering
        requests.serve(VERIFY_RANGE, self._verify_range)

    def partition(self, stream: str, partition_id: int) -> PartitionReplica | None:
        """Return the local replica of a partition, or None."""
        metadata = self._state.streams.get(stream)
        return None if metadata is None else self.replica((metadata.stream_id, partition_id))

    def of_stream(self, stream: str) -> Collection[PartitionReplica]:
        """Return the local replicas of a stream."""
        metadata = self._state.streams.get(stream)
        local = None if metadata is None else self._local.get(metadata.stream_id)
        return () if local is None else local.partitions.values()

    def replica(self, key: PartitionKey) -> PartitionReplica | None:
        """Return the local replica of a partition, given the UUID of its stream, or None."""
        local = self._local.get(key[0])
        return None if local is None else local.partitions.get(key[1])

    @property
    def room(self) -> int:
        """How many more active partitions this server can host."""
        return self._config.streams.max_partitions - self._state.load(self._broker).partitions

    def lack_of_room(self, count: int) -> str:
        """Return why this server cannot host `count` more active partitions, or "" if it can."""
        if count <= (room := self.room):
            return ""
        return (
            f"this server has room for {room} more partitions, not for {count}; delete or pause streams, or "
            "raise streams.max.partitions"
        )

    def __iter__(self) -> Iterator[PartitionReplica]:
        for local in self._local.values():
            yield from local.partitions.values()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the partitions until cancelled. Reports `started` when those in the metadata are open, or
        wait for the registration."""
        await trio.to_thread.run_sync(self._files.prepare)
        async with trio.open_nursery() as self._tasks.nursery:
            try:
                async for stream in in_slices(self._state.streams.values()):
                    if (current := self._state.stream_by_id(stream.stream_id)) is not None:
                        self._on_stream_changed(current)
                for stream_id in list(self._local):
                    await self.wait_created(stream_id)
                self.runner.has_started = True
                for stream in list(self._state.streams.values()):
                    await self.wait_ready(stream)
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._tasks.nursery = None

    async def stop(self) -> None:
        """Close all partitions. On return, their messages are durable."""
        self.remover.stop()
        self._tasks.nursery = None
        async for partition in in_slices(self):
            partition.stop()
        for local in list(self._local.values()):
            await local.wait_released()

    async def wait_ready(self, stream: StreamRecord) -> None:
        """Wait until each local replica of a stream has started its role, has failed, or is paused."""
        for metadata in stream.partitions:
            await self.wait_replica_ready(stream.stream_id, metadata.id)

    async def wait_replica_ready(self, stream_id: uuid.UUID, partition_id: int) -> None:
        """Wait like `wait_ready`, for one partition. Return immediately if it has no replica here."""
        await self.wait_created(stream_id)
        if (partition := self.replica((stream_id, partition_id))) is not None:
            await partition.ready.wait()
            await partition.intake.wait_subscribed()

    async def ready_leader(self, stream_id: uuid.UUID, partition_id: int) -> PartitionReplica | None:
        """Wait while the local replica is starting as the leader, and return it if it then leads.

        A replica that is returned has stored the messages that its predecessor held.
        """
        key = stream_id, partition_id
        await self.wait_created(stream_id)
        if (partition := self.replica(key)) is not None:
            await partition.wait_if_starting_as_leader()
            await partition.intake.wait_subscribed()
        partition = self.replica(key)
        leads = partition is not None and partition.leader_role is not None and partition.ready.is_set()
        return partition if leads else None

    async def wait_created(self, stream_id: uuid.UUID) -> None:
        """Wait until all local partitions of a stream were created."""
        local = self._local.get(stream_id)
        if local is not None:
            await local.complete.wait()

    def positions(self, replicas: Collection[PartitionKey]) -> dict[PartitionKey, LogEndPosition]:
        """Return the ends of the logs of local replicas. Replicas whose position is unknown are left out."""
        by_partition = {}
        for stream_id, partition_id in replicas:
            partition = self.replica((stream_id, partition_id))
            local = self._local.get(stream_id)
            position = None if partition is None else candidacy.position(partition.replica_log)
            if partition is None and (local is None or local.complete.is_set()):
                position = candidacy.LOST
            if position is not None:
                by_partition[stream_id, partition_id] = position
        return by_partition

    @property
    def proven(self) -> bool:
        """Whether every local replica is safe to elect; see `PartitionReplica.proven`."""
        # This is polled often and there may be many partitions, so check the last unproven one first.
        if self._unproven is None or self._unproven.proven:
            self._unproven = next((partition for partition in self if not partition.proven), None)
        return self._unproven is None

    async def wait_paused(self, stream: StreamRecord, partition_ids: Sequence[int]) -> None:
        """Wait until paused partitions have released their resources."""
        chosen = [self.replica((stream.stream_id, partition_id)) for partition_id in partition_ids]
        for partition in chosen:
            if (
                partition is not None
                and partition.state is ReplicaState.PAUSED
                and not partition.replicates_only
            ):
                await partition.wait_closed()

    # -- changes of the metadata -------------------------------------------------------------------------

    def on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        """Handle an operation that this server has applied."""
        if isinstance(operation, DeleteStreamOperation):
            assert isinstance(outcome, StreamRecord), outcome
            if outcome.stream_id in self._local:
                self._on_stream_deleted(outcome.stream_id, known=True)
        elif isinstance(outcome, StreamRecord):
            self._on_stream_changed(outcome)
        elif isinstance(operation, RegisterBrokerOperation) and operation.broker == self._broker:
            self.on_restored()  # this server may lead and follow now
        elif isinstance(operation, FinishUpgradeOperation):
            self.on_restored()  # the new level may have changed the guarantees of every stream
        elif isinstance(outcome, ClusterOperationResult):
            changed: defaultdict[uuid.UUID, set[int]] = defaultdict(set)
            for result in outcome.results:
                if result.partition is not None:
                    changed[result.stream_id].add(result.partition_id)
                    key = result.stream_id, result.partition_id
                    if result.handed_over_epoch and (replica := self.replica(key)) is not None:
                        replica.replica_log.last_transfer = result.handed_over_epoch, index
            for stream_id, partition_ids in changed.items():
                stream = self._state.stream_by_id(stream_id)
                if stream is not None:
                    self._on_partitions_changed(stream, partition_ids)

    def on_restored(self) -> None:
        """Reconcile all local replicas with the metadata, for example after a snapshot has replaced it."""
        for stream_id, local in list(self._local.items()):
            if self._state.stream_by_id(stream_id) is None and not local.deleted:
                self._on_stream_deleted(stream_id, known=stream_id in self._state.deleted_ids)
        for stream in self._state.streams.values():
            self._on_stream_changed(stream)

    def _on_stream_deleted(self, stream_id: uuid.UUID, *, known: bool) -> None:
        """Close a stream that is no longer in the metadata, and end its subscriptions.

        If it is `known` to have been deleted, its files are removed in the background.
        """
        local = self._local[stream_id]
        local.deleted = True
        neighbours = self._paths.neighbours(local.name.decode())
        self.routes.on_stream_deleted(stream_id)
        self._intakes.update_soon(neighbours)
        self._intakes.forget_stream(stream_id, local.name.decode())
        for partition in local.partitions.values():
            role_switcher.mark_deleted(partition)
            self._jobs.cleaner.discard(partition)
        self._tasks.spawn(partial(self.remover.remove_stream, stream_id, known))

    def _on_stream_changed(self, stream: StreamRecord) -> None:
        """Apply the metadata of a new or changed stream.

        Partitions that were paused end their subscriptions now, and release their resources in the
        background. Resumed partitions are created again.
        """
        local = self._local.get(stream.stream_id)
        if local is None:
            if self._tasks.nursery is None:
                return  # the server is stopping, or `run` has not started and will apply this change
            local = self._local[stream.stream_id] = LocalStream(stream.name.encode())
            if len(stream.partitions) > PARTITIONS_PER_SLICE:
                self._tasks.nursery.start_soon(self._create_in_slices, local, stream.stream_id)
            else:
                local.complete.set()
        if local.complete.is_set():
            local.created = len(stream.partitions)
        settings = partition_settings(self._config, stream)
        acked = (
            stream.partition_subjects(0),
            len(stream.partitions),
            settings.streams.nats_acks,
            stream.mirror is None,
        )
        is_same = acked == local.acked_subjects
        local.acked_subjects = acked
        neighbours = set() if is_same else self._paths.neighbours(stream.name)
        self.routes.on_stream_changed(stream, settings)
        if not is_same:
            self._intakes.update_soon(neighbours | self._paths.neighbours(stream.name))
        self._apply_metadata(local, stream, stream.partitions[: local.created], settings)

    def _on_partitions_changed(self, stream: StreamRecord, partition_ids: Iterable[int]) -> None:
        """Apply the metadata of some partitions of a stream."""
        local = self._local.get(stream.stream_id)
        if local is None or local.resume_all != stream.resume_all:
            self._on_stream_changed(stream)
            return
        partitions = [stream.partitions[number] for number in partition_ids if number < local.created]
        self._apply_metadata(local, stream, partitions, partition_settings(self._config, stream))

    async def _create_in_slices(self, local: LocalStream, stream_id: uuid.UUID) -> None:
        """Create the replicas of a large stream in batches, rereading the metadata for each batch. Publishers
        wait until their partition is ready."""
        try:
            while not local.deleted and (stream := self._state.stream_by_id(stream_id)) is not None:
                partitions = stream.partitions[local.created : local.created + PARTITIONS_PER_SLICE]
                local.created += len(partitions)
                self._apply_metadata(local, stream, partitions, partition_settings(self._config, stream))
                if local.created == len(stream.partitions):
                    break
                await trio.lowlevel.checkpoint()
        finally:
            local.complete.set()

    def _apply_metadata(
        self,
        local: LocalStream,
        stream: StreamRecord,
        partitions: Iterable[PartitionRecord],
        settings: PartitionSettings,
    ) -> None:
        """Apply the metadata of some partitions to their local replicas."""
        local.resume_all = stream.resume_all
        pausing: list[PartitionReplica] = []
        for metadata in partitions:
            self.remover.apply_metadata(stream, metadata)
            partition = local.partitions.get(metadata.id)
            if self._broker not in metadata.replicas:
                if partition is not None:
                    self._move_away(local, partition, stream, metadata)
            elif partition is None or (partition.state is ReplicaState.PAUSED and not metadata.paused):
                self.runner.start(local, stream, metadata, settings)
            else:
                was_paused = partition.state is ReplicaState.PAUSED
                before = partition.stream
                purged, leader = partition.metadata.purged, partition.metadata.leader
                leads_alone = partition.is_named_leader and candidacy.may_keep_leading(
                    partition.replica_log, metadata
                )
                role_switcher.apply_metadata(
                    partition, stream, metadata, self._leads(metadata) or leads_alone
                )
                if metadata.leader != leader:
                    self._copier.check_leader(partition.replica_log)
                if (
                    stream.settings != before.settings
                    or stream.guarantees != before.guarantees
                    or stream.key_fence != before.key_fence
                    or stream.partition_subjects(0) != before.partition_subjects(0)
                ):
                    role_switcher.apply_settings(partition, settings)
                    self._jobs.cleaner.clean_soon(partition)
                if metadata.purged != purged:
                    self._jobs.cleaner.clean_soon(partition)
                self._jobs.eraser.add(partition)
                self._jobs.expirer.add(partition)
                if not was_paused and partition.state is ReplicaState.PAUSED:
                    pausing.append(partition)
                self.runner.adjust_paused(local, partition)
            running = local.running.get(metadata.id)
            if (
                running is not None
                and running.is_named_leader
                and not local.has(running)
                and not self._leads(metadata)
            ):
                # The replica object from before a pause is still draining messages.
                role_switcher.step_down(running)
            self.routes.mark(stream, metadata)
        if pausing:
            self._tasks.spawn(partial(self._pause, pausing))

    def _leads(self, metadata: PartitionRecord) -> bool:
        return candidacy.is_named_leader(self._dependencies.replicator, metadata)

    def _move_away(
        self,
        local: LocalStream,
        partition: PartitionReplica,
        stream: StreamRecord,
        metadata: PartitionRecord,
    ) -> None:
        """Stop a replica that was moved to another server, and remove its files in the background."""
        del local.partitions[metadata.id]
        role_switcher.mark_moved(partition, stream, metadata)
        self._jobs.cleaner.discard(partition)
        self.remover.remove_replica(local, stream, metadata)

    async def _verify_range(self, question: internal_pb2.VerifyRange) -> internal_pb2.VerifiedRange:
        """Read a range for a former replica, even if the partition is paused."""
        await self._controller.consensus.wait_applied(question.applied)
        key = decode_key(question.range.partition)
        async with contextlib.AsyncExitStack() as stack:
            if (partition := self.replica(key)) is not None and partition.metadata.paused:
                await stack.enter_async_context(self.runner.reading_paused(partition))
            return await verify(self.replica(key), question, self._dependencies.repairer)

    # -- paused partitions -------------------------------------------------------------------------------

    async def _pause(self, partitions: list[PartitionReplica]) -> None:
        """Stop paused partitions once the messages published before the pause have arrived. Later publishers
        are already blocked."""
        await self.wait_received()
        await self._copier.drain(map(key_of, partitions), LAST_COPIES_TIMEOUT)
        async for partition in in_slices(partitions):
            partition.stop()

    async def wait_received(self) -> None:
        """Wait until the local leaders have received everything that clients of this server have published
        before this call. Without NATS, or after a time limit, messages may be missing.

        First NATS has to get the messages. Then the ingest connection is flushed. NATS keeps the order, so
        the messages arrive before the answer to the flush.
        """
        with trio.move_on_after(DRAIN_TIMEOUT):
            with contextlib.suppress(NatsUnavailableError):
                await self._publisher.published()
            with contextlib.suppress(NatsUnavailableError):
                await self._dependencies.ingest.connection.flush()
