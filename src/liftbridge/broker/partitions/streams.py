"""Starts and stops the replicas of this server, as the metadata demands.

The controller calls this module for every committed operation. Each open replica has a task (`lifecycle.py`),
and routes tell publishers which partitions take messages. At the start, all partitions in the metadata are
opened. Later, files without a partition are deleted if no data can be lost, and reported otherwise
(`replica_files.py`).

Nothing leads here until this run of the server is registered in the metadata. An earlier leadership does not
show what the disk has kept.

A pause ends a `Partition` object, and a resume creates a new one. So both can be requested faster than logs
open and close: the new object opens when the old one is closed. Between them, paused partitions with several
replicas are open to replicate, and others while a backup or a mirror reads them (`_adjust_paused`).

A stream with thousands of partitions is created in slices (`time_slices.py`). `wait_created` waits for
the last one.

Invariants:
- The tasks that use or delete the directory of a replica run one after another (`_LocalStream.reserve`).
- A directory has the UUID of the stream, so a new stream never gets the files of an old one with the same
  name.
- A replica that leads learns of each change in the call that applies it, so it is fenced without delay.
- All partitions are closed before `run` ends.

Tests: tests/system/server/test_server_streams.py, tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

import contextlib
import logging
import resource
import uuid
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import trio

from liftbridge.broker.config import Config
from liftbridge.broker.config.partition_settings import PartitionSettings, partition_settings
from liftbridge.broker.datadir.free_space import DiskSpace
from liftbridge.broker.datadir.replica_files import ReplicaFiles, held_elsewhere
from liftbridge.broker.partitions.answering_streams import AnsweringStreams
from liftbridge.broker.partitions.auto_pause import AutoPause
from liftbridge.broker.partitions.cleaner import Cleaner
from liftbridge.broker.partitions.direct_paths import DirectPaths
from liftbridge.broker.partitions.eraser import Eraser
from liftbridge.broker.partitions.ingest import Ingest
from liftbridge.broker.partitions.lifecycle import ReplicaLifecycle
from liftbridge.broker.partitions.partition import LOST, Partition, State
from liftbridge.broker.partitions.plain_subjects import plain_route
from liftbridge.broker.partitions.replica_log import Services
from liftbridge.broker.partitions.writable_subjects import WritableSubjects
from liftbridge.broker.replication.held_messages import HeldMessages
from liftbridge.broker.replication.repairer import Repairer
from liftbridge.broker.replication.replicator import Replicator
from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE, in_slices
from liftbridge.core.metadata.broker_operations import BrokerOperation, RegisterBroker
from liftbridge.core.metadata.comparison import Position
from liftbridge.core.metadata.features import replicates_paused
from liftbridge.core.metadata.model import Partition as PartitionModel
from liftbridge.core.metadata.model import PartitionKey, Stream
from liftbridge.core.metadata.operations import DeleteStream, Operation
from liftbridge.core.metadata.replicas import Changed
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.metadata.validation import RESERVED_NAMES
from liftbridge.log import Flusher
from liftbridge.log.open_files import open_files
from liftbridge.native._wire import AckRouter, Counts, RouteTable, StreamRoute
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError

# The share of open files that logs may use. The rest is for connections and for reads of old segments.
SHARE_OF_FILES = 0.5
MOST_AWAKE_LOGS = 32768
# How often the server looks for open logs that can be closed after a sync.
REST_SECONDS = 1.0
# How long a pause waits for messages that are on their way to the partition.
DRAIN_SECONDS = 10.0
# How long publishers are blocked if the new leader of a partition does not respond.
BLOCKED_SECONDS = 5.0
# How long publishers wait for a partition that has just lost its leader. Then they get an error at once.
# Clients wait longer for an ack.
LEADERLESS_SECONDS = 2.5

HAS_MOVED = "%s/%d has moved to other servers"


@dataclass
class _LocalStream:
    """The partitions of one stream that have replicas here, by id.

    Attributes:
        in_use: the directories that a task uses, each with the events of the tasks that wait for it.
        running: the objects whose tasks use them. After a resume, that can still be the paused one.
        created: the partitions with lower ids were created.
        complete: set when all were.
        resume_all: a publish to any partition resumes those that are paused, so publishers have to ask.
        subjects: those of partition 0 when the route was made.
    """

    name: bytes
    partitions: dict[int, Partition] = field(default_factory=dict)
    in_use: dict[int, tuple[trio.Event, ...]] = field(default_factory=dict)
    running: dict[int, Partition] = field(default_factory=dict)
    created: int = 0
    complete: trio.Event = field(default_factory=trio.Event)
    deleted: bool = False
    resume_all: bool = False
    subjects: tuple[str, ...] = ()

    def has(self, partition: Partition) -> bool:
        """Whether a partition is neither deleted nor replaced by a new object."""
        return not self.deleted and self.partitions.get(partition.model.id) is partition

    def reserve(self, partition_id: int) -> Awaitable[None]:
        """Queue for the directory of a replica now. Await the result before using it, and `release` it then.
        The wait cannot be cancelled, because the tasks before it are cancelled too."""
        if partition_id not in self.in_use:
            self.in_use[partition_id] = ()
            return _wait_shielded(None)
        turn = trio.Event()
        self.in_use[partition_id] += (turn,)
        return _wait_shielded(turn)

    def release(self, partition_id: int) -> None:
        """Pass a directory on to the next task."""
        if waiting := self.in_use.pop(partition_id):
            self.in_use[partition_id] = waiting[1:]
            waiting[0].set()

    async def wait_released(self) -> None:
        """Wait for all tasks that use the directories, after the partitions were stopped."""
        for partition_id in list(self.in_use):
            await self.reserve(partition_id)
            self.release(partition_id)


async def _wait_shielded(event: trio.Event | None) -> None:
    if event is not None:
        with trio.CancelScope(shield=True):
            await event.wait()


@dataclass
class _Blocked:
    """Publishers to a partition are blocked until `over` is set, or until the time `until`."""

    until: float
    over: trio.Event = field(default_factory=trio.Event)


class Streams:
    """All partitions of this server.

    Arguments:
        broker: the id of this server.
        registered: whether this run of the server is registered in the metadata.
        routes: the subjects of streams, for publishers.
        paths: lets publishers store messages directly.
        autopause: pauses idle partitions.
        published: waits until NATS has everything that clients have published through this server.

    Attributes:
        counts: counters for the messages of all partitions, including those that were removed.
    """

    def __init__(
        self,
        config: Config,
        data_dir: Path,
        state: ClusterState,
        *,
        broker: str,
        registered: Callable[[], bool],
        ingest: Ingest,
        acks: NatsConnection,
        router: AckRouter | None = None,
        flusher: Flusher,
        cleaner: Cleaner,
        eraser: Eraser,
        space: DiskSpace,
        routes: RouteTable,
        paths: DirectPaths,
        power_lost: bool,
        autopause: AutoPause,
        replicator: Replicator,
        repairer: Repairer,
        held_messages: HeldMessages,
        published: Callable[[], Awaitable[None]],
    ) -> None:
        self._config = config
        self._unproven: Partition | None = None  # the first one, when it was last looked for
        self._files = ReplicaFiles(data_dir / "streams", broker)
        self._state = state
        self._broker = broker
        self._registered = registered
        self._ingest = ingest
        self.ack_latency = ingest.ack_latency
        self._cleaner = cleaner
        self._eraser = eraser
        self._space = space
        self.answering = AnsweringStreams(state, config)
        self._services = Services(
            ingest,
            acks,
            router,
            paths,
            flusher,
            self._spawn,
            replicator,
            repairer,
            held_messages,
            WritableSubjects(state),
            self.answering,
        )
        self._on_replica_changed = self.mark_route  # one bound method for all replicas
        self._paths = paths
        self._published = published
        self._lifecycle = ReplicaLifecycle(
            config, self._services, cleaner, eraser, autopause, power_lost=power_lost
        )
        self._local: dict[uuid.UUID, _LocalStream] = {}
        self._blocked: dict[PartitionKey, _Blocked] = {}
        # Partitions that have lost their leader, until a publisher has found the next one ready. The time is
        # when publishers stop waiting for a leader.
        self._leaderless: dict[PartitionKey, float] = {}
        self._paused_readers: Counter[PartitionKey] = Counter()
        self._replicates_paused = False  # the result of the last check whether all servers can do that
        self._nursery: trio.Nursery | None = None  # None while no tasks may start
        open_files.capacity = _most_open_files()
        self._logger = logging.getLogger("liftbridge.streams")
        self.routes = routes
        self.counts = Counts()

    def partition(self, stream: str, partition_id: int) -> Partition | None:
        """Return the local replica of a partition, or None."""
        model = self._state.streams.get(stream)
        return None if model is None else self.replica((model.stream_id, partition_id))

    def replica(self, key: PartitionKey) -> Partition | None:
        """Return the local replica of a partition, given the UUID of its stream, or None."""
        local = self._local.get(key[0])
        return None if local is None else local.partitions.get(key[1])

    def lack_of_room(self, count: int) -> str:
        """Return why this server cannot take `count` more partitions. Empty if it can. Paused partitions do
        not count."""
        most = self._config.streams.max_partitions
        room = most - self._state.load(self._broker).partitions
        if count <= room:
            return ""
        return (
            f"this server has room for {room} more partitions, not for {count}; delete or pause streams, or "
            "raise streams.max.partitions"
        )

    def __iter__(self) -> Iterator[Partition]:
        for local in self._local.values():
            yield from local.partitions.values()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the partitions until cancelled. Reports `started` when those in the metadata are open."""
        await trio.to_thread.run_sync(self._files.prepare)
        async with trio.open_nursery() as self._nursery:
            try:
                self._paths.enable(self._state)
                async for stream in in_slices(self._state.streams.values()):
                    if (current := self._state.stream_by_id(stream.stream_id)) is not None:
                        self._changed(current)
                for stream in list(self._state.streams.values()):
                    await self.wait_ready(stream)
                task_status.started()
                await self._limit_open_files()
            finally:
                self._nursery = None

    async def _limit_open_files(self) -> None:
        """Limit the number of open files. Some sync policies never request the sync that a log needs before
        it can close its file."""
        while True:
            await trio.sleep(REST_SECONDS)
            if len(open_files) > open_files.capacity:
                await trio.to_thread.run_sync(open_files.sync_waiting)

    async def stop(self) -> None:
        """Close all partitions. On return, their messages are durable."""
        self._nursery = None
        async for partition in in_slices(self):
            partition.stop()
        for local in list(self._local.values()):
            await local.wait_released()

    async def wait_ready(self, stream: Stream) -> None:
        """Wait until each local replica of a stream has started its role, has failed, or is paused."""
        for partition_id in range(len(stream.partitions)):
            await self.wait_replica_ready(stream.stream_id, partition_id)

    async def wait_replica_ready(self, stream_id: uuid.UUID, partition_id: int) -> None:
        """Do the same for one partition. Returns at once if it has no replica here."""
        await self.wait_created(stream_id)
        partition = self.replica((stream_id, partition_id))
        if partition is not None:
            await partition.ready.wait()
            await partition.data.role.wait_subscribed()

    async def wait_created(self, stream_id: uuid.UUID) -> None:
        """Wait until all local partitions of a stream were created."""
        local = self._local.get(stream_id)
        if local is not None:
            await local.complete.wait()

    def positions(self, replicas: Collection[tuple[uuid.UUID, int]]) -> dict[tuple[uuid.UUID, int], Position]:
        """Return the ends of the logs of local replicas. Replicas whose position is unknown are left out."""
        found = {}
        for stream_id, partition_id in replicas:
            partition, local = self.replica((stream_id, partition_id)), self._local.get(stream_id)
            position = None if partition is None else partition.position
            if partition is None and (local is None or local.complete.is_set()):
                position = LOST
            if position is not None:
                found[stream_id, partition_id] = position
        return found

    @property
    def proven(self) -> bool:
        """Whether every local replica has what the metadata expects of it, as far as its leader can tell."""
        # Servers ask again and again, and there may be many partitions.
        if self._unproven is None or self._unproven.proven:
            self._unproven = next((partition for partition in self if not partition.proven), None)
        return self._unproven is None

    async def wait_paused(self, stream: Stream, partition_ids: Sequence[int]) -> None:
        """Wait until paused partitions have released their resources."""
        chosen = [self.replica((stream.stream_id, partition_id)) for partition_id in partition_ids]
        for each in chosen:
            if each is not None and each.state is State.PAUSED and not each.replicates_only:
                await each.wait_closed()

    # -- changes of the metadata -------------------------------------------------------------------------

    def on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        """Handle an operation that the controller has applied."""
        self._paths.enable(self._state)
        if isinstance(operation, DeleteStream):
            assert isinstance(outcome, Stream), outcome
            if outcome.stream_id in self._local:
                self._deleted(outcome.stream_id, known=True)
        elif isinstance(outcome, Stream):
            self._changed(outcome)
        elif isinstance(operation, RegisterBroker) and operation.broker == self._broker:
            self.on_restored()  # this broker may lead now
        elif isinstance(outcome, Changed):
            changed: defaultdict[uuid.UUID, set[int]] = defaultdict(set)
            for result in outcome.results:
                if result.partition is not None:
                    changed[result.stream_id].add(result.partition_id)
            for stream_id, partition_ids in changed.items():
                stream = self._state.stream_by_id(stream_id)
                if stream is not None:
                    self._partitions_changed(stream, partition_ids)
        if isinstance(operation, BrokerOperation):
            self._on_brokers_changed()

    def on_restored(self) -> None:
        """Compare all partitions with the metadata, which may have changed completely."""
        self._paths.enable(self._state)
        for stream_id, local in list(self._local.items()):
            if self._state.stream_by_id(stream_id) is None and not local.deleted:
                self._deleted(stream_id, known=stream_id in self._state.deleted_ids)
        for stream in self._state.streams.values():
            self._changed(stream)

    def _deleted(self, stream_id: uuid.UUID, *, known: bool) -> None:
        """Close a stream that is not in the metadata. `known` says whether it is known to be deleted. Its
        subscriptions end now, and its files are deleted in the background."""
        local = self._local[stream_id]
        local.deleted = True
        for key in [key for key in self._leaderless if key[0] == stream_id]:
            del self._leaderless[key]
        self.routes.remove(local.name)
        self._paths.stream_deleted(local.name.decode())
        for partition in local.partitions.values():
            partition.mark_deleted()
        self._spawn(partial(self._remove_stream, stream_id, known))

    def _changed(self, stream: Stream) -> None:
        """Apply the metadata of a new or changed stream.

        Partitions that were paused end their subscriptions now, and release their resources in the
        background. Resumed partitions are created again.
        """
        local = self._local.get(stream.stream_id)
        if local is None:
            if self._nursery is None:
                return  # `run` is about to apply all metadata, or the server stops
            local = self._local[stream.stream_id] = _LocalStream(stream.name.encode())
            if len(stream.partitions) > PARTITIONS_PER_SLICE:
                self._nursery.start_soon(self._create_in_slices, local, stream.stream_id)
            else:
                local.complete.set()
        if local.complete.is_set():
            local.created = len(stream.partitions)
        settings = partition_settings(self._config, stream)
        route, subjects = self.routes.get(local.name), stream.partition_subjects(0)
        is_plain = bool(stream.settings.nats_plain) and stream.mirror is None
        if (
            route is None
            or route.partitions != len(stream.partitions)
            or route.check_offsets != settings.check_offsets
            or local.subjects != subjects
            or (route.plain is not None) != is_plain
        ):
            local.subjects = subjects
            self._paths.stream_changed(stream)
            # Calls with the old route look it up again. The partitions are marked below.
            route = StreamRoute(
                local.name,
                stream.subject.encode(),
                len(stream.partitions),
                settings.check_offsets,
                internal=stream.name in RESERVED_NAMES,
                plain=plain_route(settings.namespace, stream) if is_plain else None,
            )
            self.routes.put(route)
            for model in stream.partitions[local.created :]:
                route.mark(model.id, readonly=model.readonly, waiting=True)
        self._apply_metadata(local, stream, stream.partitions[: local.created], settings)

    def _partitions_changed(self, stream: Stream, partition_ids: Iterable[int]) -> None:
        """Apply the metadata of some partitions of a stream."""
        local = self._local.get(stream.stream_id)
        if local is None or local.resume_all != stream.resume_all:
            self._changed(stream)
            return
        partitions = [stream.partitions[each] for each in partition_ids if each < local.created]
        self._apply_metadata(local, stream, partitions, partition_settings(self._config, stream))

    async def _create_in_slices(self, local: _LocalStream, stream_id: uuid.UUID) -> None:
        """Create many partitions, each from the current metadata. Publishers wait until theirs is ready."""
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
        local: _LocalStream,
        stream: Stream,
        partitions: Iterable[PartitionModel],
        settings: PartitionSettings,
    ) -> None:
        """Apply the metadata of some partitions to their local replicas."""
        local.resume_all = stream.resume_all
        pausing: list[Partition] = []
        for model in partitions:
            partition = local.partitions.get(model.id)
            if self._broker not in model.replicas:
                if partition is not None:
                    self._move_away(local, partition, stream, model)
            elif partition is None or (partition.state is State.PAUSED and not model.paused):
                self._start_replica(local, stream, model, settings)
            else:
                was_paused = partition.state is State.PAUSED
                before, purged = partition.stream, partition.model.purged
                partition.apply_metadata(stream, model, self._leads(model) or partition.leads_alone(model))
                if stream.settings != before.settings or _has_other_subjects(stream, before):
                    partition.apply_settings(settings)
                    self._cleaner.hasten(partition)
                if model.purged != purged:
                    self._cleaner.hasten(partition)
                self._eraser.add(partition)
                if not was_paused and partition.state is State.PAUSED:
                    pausing.append(partition)
                self._adjust_paused(local, partition)
            running = local.running.get(model.id)
            if running is not None and running.elected and not local.has(running) and not self._leads(model):
                running.step_down()  # it was paused and replaced, and still stores earlier messages
            self._mark_route(stream, model)
        if pausing:
            self._spawn(partial(self._pause, pausing))

    def _leads(self, model: PartitionModel) -> bool:
        return model.leader == self._broker and self._registered()

    # -- the tasks of replicas ---------------------------------------------------------------------------

    def _start_replica(
        self,
        local: _LocalStream,
        stream: Stream,
        model: PartitionModel,
        settings: PartitionSettings,
        *,
        replicates_only: bool = False,
    ) -> None:
        """Create a replica, which replaces a paused one, and start its task unless it needs no log."""
        if self._nursery is None:
            return
        previous = local.partitions.get(model.id)
        partition = local.partitions[model.id] = Partition(
            stream,
            model,
            self._files.directory(stream.stream_id, model.id),
            settings,
            self._services,
            elected=self._leads(model),
            replicates_only=replicates_only,
            # Internal streams are small, and reads need them while the disk is nearly full.
            space=None if stream.name in RESERVED_NAMES else self._space,
            changed=self._on_replica_changed,
            counts=Counts(self.counts) if previous is None else previous.counts,
        )
        if previous is not None:
            partition.data.received = previous.data.received
            if replicates_only:
                partition.data.continue_after(previous.data)
            if previous.replicates_only:  # otherwise `_pause` stops it when earlier messages have arrived
                previous.stop()
        if partition.closed:
            self._adjust_paused(local, partition)
        else:
            turn = local.reserve(model.id)
            self._nursery.start_soon(self._run_replica, local, partition, previous, turn, name="replica")

    async def _run_replica(
        self, local: _LocalStream, partition: Partition, previous: Partition | None, turn: Awaitable[None]
    ) -> None:
        """Run a replica as soon as its directory is available. `previous` is the object that it replaces."""
        await turn
        if previous is not None:
            partition.data.keep_committed(previous.data)
        del previous, turn  # this task may run for months
        local.running[partition.model.id] = partition
        try:
            await self._lifecycle.run(partition)
        finally:
            del local.running[partition.model.id]
            local.release(partition.model.id)
        if local.has(partition):
            self._adjust_paused(local, partition)

    def _spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(task)

    # -- paused partitions -------------------------------------------------------------------------------

    async def _pause(self, partitions: list[Partition]) -> None:
        """Stop paused partitions after earlier messages have arrived. Their routes are marked already, so
        that later publishers wait."""
        await self.wait_received()
        async for partition in in_slices(partitions):
            partition.stop()

    async def wait_received(self) -> None:
        """Wait until partitions have received everything that clients of this server have published before
        this call. Without NATS, or after a time limit, messages may be missing.

        First NATS has to get the messages. Then the ingest connection is flushed. NATS keeps the order, so
        the messages arrive before the answer to the flush.
        """
        with trio.move_on_after(DRAIN_SECONDS):
            with contextlib.suppress(NatsUnavailableError):
                await self._published()
            with contextlib.suppress(NatsUnavailableError):
                await self._ingest.connection.flush()

    def _adjust_paused(self, local: _LocalStream, partition: Partition) -> None:
        """Open the log of a paused partition while it is needed, and close it afterwards."""
        stream, model = partition.stream, partition.model
        if not model.paused:
            return
        needed = self._needs_paused_log(partition)
        if needed and partition.closing:
            settings = partition_settings(self._config, stream)
            self._start_replica(local, stream, model, settings, replicates_only=True)
        elif not needed and partition.replicates_only:
            partition.stop()

    def _needs_paused_log(self, partition: Partition) -> bool:
        """Whether a paused partition needs its log to replicate, to erase, or for `reading_paused`."""
        model = partition.model
        is_read = (partition.stream.stream_id, model.id) in self._paused_readers
        needed = len(model.replicas) > 1 or bool(model.erasures.offsets) or is_read
        return needed and replicates_paused(self._state.brokers.values())

    @contextlib.asynccontextmanager
    async def reading_paused(self, partition: Partition) -> AsyncIterator[None]:
        """Keep the log of a paused partition open during the block, without resuming the partition.

        Another object may have replaced `partition` when the block begins. If it leads, it is established.
        """
        key = partition.stream.stream_id, partition.model.id
        local = self._local[key[0]]
        self._paused_readers[key] += 1
        try:
            while (current := self.replica(key)) is not None and current.state is State.PAUSED:
                if not current.replicates_only:
                    await current.wait_closed()  # messages from before the pause may still arrive
                if current.closing:
                    if local.has(current):
                        self._adjust_paused(local, current)
                    if local.has(current):
                        break  # the server is stopping
                elif current.is_opening or (current.leads and not current.established):
                    await current.waiters.wait()
                else:
                    break
            yield
        finally:
            self._paused_readers[key] -= 1
            if not self._paused_readers[key]:
                del self._paused_readers[key]
            if (current := self.replica(key)) is not None and local.has(current):
                self._adjust_paused(local, current)

    def _on_brokers_changed(self) -> None:
        """Start or stop to replicate paused partitions if all servers can do that now, or one cannot."""
        before = self._replicates_paused
        self._replicates_paused = replicates_paused(self._state.brokers.values())
        if self._replicates_paused != before:
            self._spawn(self._adjust_all_paused)

    async def _adjust_all_paused(self) -> None:
        async for partition in in_slices(self):
            local = self._local.get(partition.stream.stream_id)
            if local is not None and local.has(partition):
                self._adjust_paused(local, partition)

    # -- routes ------------------------------------------------------------------------------------------

    def mark_route(self, partition: Partition) -> None:
        """Tell publishers whether a partition takes messages."""
        if self.partition(partition.stream.name, partition.model.id) is partition:
            self._mark_route(partition.stream, partition.model)
        # otherwise it was deleted or replaced

    def _mark_route(self, stream: Stream, model: PartitionModel) -> None:
        route = self.routes.get(stream.name.encode())
        if route is None:
            return
        local = self._local[stream.stream_id]
        partition = local.partitions.get(model.id)
        key = stream.stream_id, model.id
        if not model.leader:
            self._leaderless.setdefault(key, trio.current_time() + LEADERLESS_SECONDS)
            if (held := self._blocked.pop(key, None)) is not None:
                held.over.set()  # from here on, publishers wait for a leader
        waiting = model.paused or local.resume_all or key in self._blocked or key in self._leaderless
        if partition is not None and self._leads(model):
            # If NATS refuses the subscription, publishers get an error instead of waiting
            # (`PauseManager.ready`).
            waiting = waiting or partition.state is State.PAUSED or partition.subscription_refused
            waiting = waiting or not partition.ready.is_set()
        route.mark(model.id, readonly=model.readonly, waiting=waiting)

    def block_clients(self, keys: Iterable[PartitionKey]) -> None:
        """Let clients of this server wait before they publish to partitions whose leaders change."""
        until = trio.current_time() + BLOCKED_SECONDS
        for key in keys:
            self._blocked[key] = _Blocked(until)
            self._refresh_route(key)

    def unblock_clients(self, keys: Iterable[PartitionKey]) -> None:
        """Let these clients continue."""
        for key in keys:
            held = self._blocked.pop(key, None)
            if held is not None:
                held.over.set()
                self._refresh_route(key)

    async def wait_unblocked(self, key: PartitionKey) -> None:
        """Wait until publishers to a partition may continue, or until the time limit."""
        while (held := self._blocked.get(key)) is not None:
            with trio.move_on_at(held.until):
                await held.over.wait()
            if not held.over.is_set():
                self.unblock_clients([key])

    def leaderless_until(self, key: PartitionKey) -> float | None:
        """Until when publishers wait for a leader. None if the partition is known to have one."""
        return self._leaderless.get(key)

    def found_leader(self, key: PartitionKey) -> None:
        """A partition that had lost its leader receives messages again."""
        if self._leaderless.pop(key, None) is not None:
            self._refresh_route(key)

    def _refresh_route(self, key: PartitionKey) -> None:
        stream = self._state.stream_by_id(key[0])
        if stream is not None and key[1] < len(stream.partitions) and key[0] in self._local:
            self._mark_route(stream, stream.partitions[key[1]])

    # -- files -------------------------------------------------------------------------------------------

    async def _remove_stream(self, stream_id: uuid.UUID, deleted: bool) -> None:
        """Remove a stream that is not in the metadata. Delete its files only if it is known to be deleted,
        because a snapshot may lack it for another reason."""
        local, directory = self._local[stream_id], self._files.directory(stream_id)
        with trio.CancelScope(shield=True):
            await local.wait_released()
            if deleted:
                await trio.to_thread.run_sync(self._files.delete, directory)
            else:
                what = f"stream {local.name.decode()}, which this cluster no longer has"
                await trio.to_thread.run_sync(self._files.keep, directory, what)
        del self._local[stream_id]

    def _move_away(
        self, local: _LocalStream, partition: Partition, stream: Stream, model: PartitionModel
    ) -> None:
        """Stop a replica that was moved to another broker, and remove its files in the background."""
        del local.partitions[model.id]
        partition.mark_moved(stream, model)
        self._logger.info(HAS_MOVED, stream.name, model.id)
        if self._nursery is not None:
            key = stream.stream_id, model.id
            self._nursery.start_soon(self._remove_replica, local, key, local.reserve(model.id))

    async def _remove_replica(self, local: _LocalStream, key: PartitionKey, turn: Awaitable[None]) -> None:
        """Delete the files of a replica that was moved away if other servers have all its data."""
        stream_id, partition_id = key
        with trio.CancelScope(shield=True):
            await turn
            if partition_id not in local.partitions:  # otherwise the replica has returned
                directory = self._files.directory(stream_id, partition_id)
                stream = self._state.stream_by_id(stream_id)
                if stream_id in self._state.deleted_ids or (
                    stream is not None
                    and held_elsewhere(stream.partitions[partition_id], self._state.brokers, self._broker)
                ):
                    await trio.to_thread.run_sync(self._files.delete, directory)
                else:
                    what = f"{local.name.decode()}/{partition_id}, which no other running server has whole"
                    await trio.to_thread.run_sync(self._files.keep, directory, what)
        local.release(partition_id)

    async def clean_up(self) -> None:
        """Finish deletions that a stop has interrupted, delete files of replicas that were moved away
        meanwhile, and report unknown files. The metadata has to be current."""
        streams = {str(stream.stream_id): stream for stream in self._state.streams.values()}
        deleted = set(map(str, self._state.deleted_ids))
        for key in await trio.to_thread.run_sync(self._files.clean_up, streams, deleted):
            local, stream = self._local.get(key[0]), self._state.stream_by_id(key[0])
            if local is None or stream is None or key[1] in local.in_use:
                continue  # it is open, or another task handles its files
            if self._broker not in stream.partitions[key[1]].replicas:
                self._logger.info(HAS_MOVED, stream.name, key[1])
                await self._remove_replica(local, key, local.reserve(key[1]))


def _most_open_files() -> int:
    """Raise the limit of open files as far as possible. Returns how many logs may stay open."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # macOS reports a higher limit than it allows
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        soft = hard
    unlimited = soft == resource.RLIM_INFINITY
    return MOST_AWAKE_LOGS if unlimited else min(MOST_AWAKE_LOGS, int(soft * SHARE_OF_FILES))


def _has_other_subjects(stream: Stream, before: Stream) -> bool:
    return stream.partition_subjects(0) != before.partition_subjects(0)
