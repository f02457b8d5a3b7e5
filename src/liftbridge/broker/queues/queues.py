"""Manages the queues that this server leads: loads them on demand and reports their metrics.

A queue is loaded by its first call and stays loaded until the leadership ends. The server also loads queues
that get no calls, because a queue without workers is exactly the one that needs an alert. Their partitions
are not resumed for that: the queues of a paused partition are described from their stored state, and again
only when the bounds of its log have changed.

Tests: tests/system/server/test_server_queues.py, tests/virtual/test_virtual_unattended_work.py.
"""

from __future__ import annotations

import logging
import secrets
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import NamedTuple

import trio

from liftbridge.broker.erasure.handler import EraseHandler
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.queues.dead_letters import DeadLetterStore, extend_retention
from liftbridge.broker.queues.description import add_metrics, count_unread, describe
from liftbridge.broker.queues.isolation_polls import WorkerIsolationCoordinator
from liftbridge.broker.queues.leaders import PartitionLeaderClient, deposed
from liftbridge.broker.queues.loading import BackgroundLoader
from liftbridge.broker.queues.running import QueueDependencies, RunningQueue, now
from liftbridge.broker.queues.store import QueueStateStore
from liftbridge.broker.queues.unattended import QueueObserver, has_workers
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.model import PartitionRecord, is_unfinished
from liftbridge.core.metadata.operations import DeleteStreamOperation
from liftbridge.core.metadata.stream_operations import EditQueueOperation, EraseMessagesOperation
from liftbridge.core.metadata.validation import CURSORS_STREAM, MAX_NAME_LENGTH, RESERVED_NAMES, shown
from liftbridge.core.queues.core import QueueStateMachine
from liftbridge.core.queues.delays import SECOND
from liftbridge.core.queues.state import QueueState
from liftbridge.core.queues.stored import HEAD, decode
from liftbridge.core.queues.table import MAX_GROUPS, Answer, Request
from liftbridge.core.queues.transfer import is_copy
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.proto import queue_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import contained, remaining_backoff, retrying, run_contained
from liftbridge.util.prometheus import MetricFamilies

REFRESH_INTERVAL = 10.0
# How long a stopping server waits for the last state writes.
SHUTDOWN_TIMEOUT = 1.0

QueueKey = tuple[str, int, str]
"""The stream, partition and group that identify a queue."""

logger = logging.getLogger("liftbridge.queues")


class _PausedQueue(NamedTuple):
    """The description of a queue in a paused partition, which is valid while the log has these bounds."""

    description: queue_pb2.QueuePartition
    bounds: tuple[int, int] | None


class QueueManager:
    """The manager of the locally led work queues. Methods raise RpcFailedError and MetadataError."""

    def __init__(self, services: ServiceRegistry, tasks: trio.Nursery, erasing: EraseHandler) -> None:
        self.leaders = PartitionLeaderClient(services)
        self.store = QueueStateStore(self.leaders, tasks, erasing)
        self.max_open = services.config.queues.max_open_jobs
        self.dead_letters = DeadLetterStore(services.config, self.leaders)
        polls = WorkerIsolationCoordinator(self.leaders, self._reserve_workers)
        self._services = QueueDependencies(self.store, self.dead_letters, polls)
        self._config = services.config
        self._max_metrics = services.config.http.metrics_max_partitions
        self._tasks = tasks
        self._running: dict[QueueKey, RunningQueue] = {}
        self._loads = BackgroundLoader(tasks)
        # The queue names last read from each `__cursors` partition.
        self._names: dict[int, Sequence[pb.Name]] = {}
        self._listed: set[int] = set()  # the partitions whose names are complete while they are paused
        self._described: dict[QueueKey, queue_pb2.QueuePartition] = {}
        self._in_paused: dict[QueueKey, _PausedQueue] = {}
        self._observers: defaultdict[QueueKey, QueueObserver] = defaultdict(QueueObserver)
        self._stopping = False
        self.leaders.controller.subscribe(self._on_operation, self._on_snapshot)
        tasks.start_soon(retrying, "queue", self._refresh_regularly)

    async def get(self, key: QueueKey, *, create: bool, new_only: bool = False) -> RunningQueue | None:
        """Return a queue in a locally led partition, loading it if necessary. None if it does not exist."""
        while (queue := self._running.get(key)) is None or not queue.runs:
            own = await self._loads.run(key, partial(self._load, key, create=create, new_only=new_only))
            if own and not create:
                return self._running.get(key)
        return queue

    async def _load(self, key: QueueKey, *, create: bool, new_only: bool) -> None:
        if delay := remaining_backoff("queue", _subject(key)):
            await trio.sleep(delay)
        self.store.cursors()  # refuses the call if cursors are off
        if self._stopping:
            raise _stopping()
        if key[0] in RESERVED_NAMES:
            raise invalid(
                f"stream {key[0]!r} is the server's own, and has no queues: its name is reserved for "
                "internal use"
            )
        if len(key[0]) + len(DEAD_LETTER_SUFFIX) > MAX_NAME_LENGTH:
            raise invalid(
                f"the name of stream {shown(key[0])} is too long to add {DEAD_LETTER_SUFFIX} for dead letters"
            )
        partition, leader_role = await self.leaders.led_partition(*key[:2])
        fence = fence_of(partition, key[2])
        if not await self._may_load(partition, fence, create=create):
            return
        answer = await self.store.ask(Request(kind=Request.CREATE if create else Request.OPEN, fence=fence))
        if answer.outcome == Answer.TOO_MANY:
            text = f"{partition} has {MAX_GROUPS} queues; delete those that are not needed"
            raise rpc_error(Reason.RESOURCE_EXHAUSTED, text)
        if (
            answer.outcome == Answer.FENCED
            or leader_role.ended
            or partition.state is not ReplicaState.LEADING
        ):
            raise deposed(partition)
        if HEAD in answer.parts:
            overlap = 0 if leader_role.followers is None else int(FailureDetectionTimeouts.lease * SECOND)
            state = await trio.to_thread.run_sync(decode, answer.parts, now(), overlap)
        elif create:
            state = await _new_state(partition, new_only=new_only and not answer.added)
            if answer.added:
                head = await self._first_head(partition, key[2])
                state.paused = head.paused
                state.ordered = head.ordered
        else:
            return
        if self._stopping:
            raise _stopping()
        if leader_role.ended or partition.state is not ReplicaState.LEADING:
            raise deposed(partition)
        state.declared = self.leaders.state.stream(key[0]).queue_settings(key[2])
        core = QueueStateMachine(state, self.max_open, partition.replica_log.high_watermark + 1, now())
        log = partition.log
        if HEAD not in answer.parts:
            core.changed = True
            self._listed.discard(self.store.partition_of(key[0]))
        elif core.check_log(log.epochs, log.next_offset):
            text = "%s has lost messages that queue %s had read; the queue continues at offset %d"
            logger.warning(text, partition, shown(key[2]), state.next)
        core.declare(state.declared)
        queue = self._running[key] = RunningQueue(partition, leader_role, fence, core, self._services)
        self._in_paused.pop(key, None)
        self._tasks.start_soon(run_contained, "queue", partial(self._run, key, queue), _subject(key))
        await queue.stored()

    async def _may_load(self, partition: PartitionReplica, fence: pb.Fence, *, create: bool) -> bool:
        """Return whether a queue may be loaded now.

        Once a queue is loaded, it accepts no more state from a restore or from a mirror's source. A queue
        that was copied into a mirror is therefore loaded only when a worker or an operator needs it. A queue
        of a stream that is still being restored is not loaded at all.
        """
        stream = self.leaders.state.stream(partition.stream.name)
        if create and is_unfinished(stream):
            text = f"stream {stream.name!r} is being restored; its queues begin when the restore has ended"
            raise rpc_error(Reason.UNAVAILABLE, text)
        if create or stream.mirror is None:
            return not is_unfinished(stream)
        answer = await self.store.ask(Request(kind=Request.READ, fence=fence))
        return HEAD in answer.parts and not is_copy(answer.parts)

    async def _first_head(self, added: PartitionReplica, group: str) -> pb.Head:
        """Return the stored head of a queue in partition 0, from which a newly added partition inherits."""
        fence = fence_of(added, group)
        fence.name.partition = 0
        parts = (await self.store.ask(Request(kind=Request.READ, fence=fence))).parts
        return pb.Head.FromString(parts.get(HEAD, b""))

    async def _reserve_workers(self, key: QueueKey, poll: pb.IsolationPoll) -> list[str]:
        if (queue := await self.get(key, create=False)) is None:
            return []
        busy = queue.core.isolation.answer(poll.name.partition, dict(poll.workers), now().steady)
        queue.step()
        return busy

    async def _run(self, key: QueueKey, queue: RunningQueue) -> None:
        try:
            await queue.run()
        finally:
            if self._running.get(key) is queue:
                del self._running[key]

    async def stop(self) -> None:
        """Persist the job results received so far and the pending dead letters, then end all worker calls."""
        self._stopping = True
        running = list(self._running.values())
        with trio.move_on_after(SHUTDOWN_TIMEOUT):
            for queue in running:
                # If this fails, workers resend their unconfirmed results to the next leader.
                with suppress(RpcFailedError):
                    await queue.stored()
            for queue in running:
                # Store pending dead letters now. The next leader could too, but would lack the failure
                # reasons.
                with suppress(RpcFailedError, MetadataError):
                    async with queue.dead_jobs.settled():
                        await queue.stored()
        for queue in running:
            queue.end(_stopping())

    def _on_operation(self, _index: int, operation: object, _outcome: object) -> None:
        if self._stopping or CURSORS_STREAM not in self.leaders.state.streams:
            return
        if isinstance(operation, DeleteStreamOperation):
            self._tasks.start_soon(retrying, "queue", partial(self._remove_deleted, operation.name))
        elif isinstance(operation, EditQueueOperation):
            for partition in self.leaders.replicas.of_stream(operation.name):
                self._declare((operation.name, partition.metadata.id, operation.group))
        elif isinstance(operation, EraseMessagesOperation) and operation.name != CURSORS_STREAM:
            number = self.store.partition_of(operation.name)
            if self.store.cursors().partitions[number].leader == self.leaders.controller.broker:
                self._tasks.start_soon(retrying, "erasure", partial(self.store.erase_old_reasons, number))

    def _declare(self, key: QueueKey) -> None:
        """Pass the settings in the metadata to a queue, if it is running here."""
        queue = self._running.get(key)
        stream = self.leaders.state.streams.get(key[0])
        if queue is None or not queue.runs or stream is None:
            return
        with contained("queue", _subject(key)):
            if queue.core.declare(stream.queue_settings(key[2])):
                queue.step()
                return
        queue.end(rpc_error(Reason.UNAVAILABLE, f"the settings of {queue} have changed; call again"))

    def _on_snapshot(self) -> None:
        """Catch up on settings and erasures. The next listing removes the queues of deleted streams."""
        for key in list(self._running):
            self._declare(key)
        cursors = self.leaders.state.streams.get(CURSORS_STREAM)
        for metadata in () if cursors is None or self._stopping else cursors.partitions:
            if metadata.leader == self.leaders.controller.broker:
                self._tasks.start_soon(
                    retrying, "erasure", partial(self.store.erase_old_reasons, metadata.id)
                )

    async def _remove_deleted(self, stream: str) -> None:
        """Remove the stored state of a deleted stream's queues.

        The store drops such state whenever it lists queues, so this only requests a listing. If that fails, a
        later listing does the cleanup.
        """
        number = self.store.partition_of(stream)
        partition = self.leaders.replicas.partition(CURSORS_STREAM, number)
        if partition is not None and partition.state is ReplicaState.LEADING:
            with suppress(RpcFailedError, MetadataError):
                await self.store.names(number, stream)

    # -- health and metrics ------------------------------------------------------------------------------

    async def _refresh_regularly(self) -> None:
        while True:
            with _refreshing(None):
                await self._load_all()
            described = {key: paused.description for key, paused in self._in_paused.items()}
            for key, description in described.items():
                self._observers[key].observe(description, description)
            for queue in self.loaded():
                key = queue.name.stream, queue.name.partition, queue.name.group
                with _refreshing(_subject(key)):
                    state = queue.core.state
                    if self._config.http.listen is not None or not has_workers(state):
                        described[key] = await describe(state, queue.partition, queue.limit)
                    self._observers[key].observe(state.counts, described.get(key), state.earlier_deaths)
                    await extend_retention(self._config, self.leaders.controller, key[0], edited=False)
            self._described = described
            for key in self._observers.keys() - self._running.keys() - self._in_paused.keys():
                del self._observers[key]
            await trio.sleep(REFRESH_INTERVAL)

    async def _load_all(self) -> None:
        for metadata in self.store.cursors().partitions:
            with _refreshing(f"{CURSORS_STREAM}/{metadata.id}"):
                await self._load_stored_in(metadata)
        stored = {(name.stream, name.partition, name.group) for name in chain(*self._names.values())}
        self._in_paused = {
            key: paused
            for key, paused in self._in_paused.items()
            if key in stored and self._leads_paused(key)
        }

    async def _load_stored_in(self, metadata: PartitionRecord) -> None:
        # A listing resumes a paused partition of `__cursors`, so it is not repeated there.
        if not metadata.paused or metadata.id not in self._listed:
            self._names[metadata.id] = await self.store.names(metadata.id, seconds=1.0)
            self._listed.add(metadata.id)
        for name in self._names[metadata.id]:
            key = name.stream, name.partition, name.group
            partition = self.leaders.replicas.partition(name.stream, name.partition)
            if partition is None or remaining_backoff("queue", _subject(key)):
                continue
            with _refreshing(_subject(key)):
                if partition.state is ReplicaState.LEADING:
                    await self.get(key, create=False)
                elif self._leads_paused(key):
                    await self._describe_paused(key, partition)

    def _leads_paused(self, key: QueueKey) -> bool:
        partition = self.leaders.replicas.partition(*key[:2])
        return (
            partition is not None
            and partition.state is ReplicaState.PAUSED
            and not partition.may_be_led_elsewhere
            and partition.metadata.leader != ""
            and partition.replica_log.bounds is not None  # after a start, the cleaner finds these
            and partition.stream.mirror is None
            and not is_unfinished(partition.stream)
        )

    async def _describe_paused(self, key: QueueKey, partition: PartitionReplica) -> None:
        bounds = partition.replica_log.bounds
        if key in self._in_paused and self._in_paused[key].bounds == bounds:
            return  # reading the state would resume `__cursors`
        answer = await self.store.ask(Request(kind=Request.READ, fence=fence_of(partition, key[2])))
        if HEAD not in answer.parts:
            return
        state = await trio.to_thread.run_sync(decode, answer.parts, now(), 0)
        description = await describe(state, partition)
        # A worker would have resumed the partition, so those in the stored state are gone.
        description.waiting += description.in_progress
        description.in_progress = 0
        description.ClearField("workers")
        self._in_paused[key] = _PausedQueue(description, bounds)

    def loaded(self) -> Iterator[RunningQueue]:
        """Yield the running queues, after processing any of their timers that have expired."""
        for key, queue in list(self._running.items()):
            if not queue.runs:
                continue
            with contained("queue", _subject(key)) as attempt:
                queue.tick()
            if attempt.failed:
                queue.end(rpc_error(Reason.UNAVAILABLE, f"{queue} has stopped here; call again"))
            else:
                yield queue

    def unattended(self) -> Iterator[tuple[StatusCondition, QueueKey]]:
        """Yield a cause for each partition in which a queue has no worker, or its jobs keep dying."""
        for key, observer in self._observers.items():
            if (queue := self._running.get(key)) is not None and queue.runs:
                state = queue.core.state
                causes = observer.causes(state.counts, needs_worker=not (state.paused or has_workers(state)))
            elif (paused := self._in_paused.get(key)) is not None and self._leads_paused(key):
                causes = observer.causes(paused.description, needs_worker=not paused.description.paused)
            else:
                continue
            yield from ((cause, key) for cause in causes)

    def add_metrics(self, metrics: MetricFamilies) -> None:
        """Add the queue metrics from the last refresh."""
        add_metrics(metrics, self._described, self._max_metrics)


def _subject(key: QueueKey) -> str:
    return f"{key[0]}/{key[1]}, group {shown(key[2])}"


@contextmanager
def _refreshing(subject: str | None) -> Iterator[None]:
    """Guard one step of a refresh. If it fails, the other steps still run, and the next refresh retries."""
    with contained("queue", subject):
        try:
            yield
        except (RpcFailedError, MetadataError) as error:
            logger.debug("the health report and the metrics may lack queues without workers: %s", error)


def fence_of(partition: PartitionReplica, group: str) -> pb.Fence:
    """Return a fencing token with a new random run id, for loading a queue."""
    return pb.Fence(
        name=pb.Name(stream=partition.stream.name, partition=partition.metadata.id, group=group),
        stream_id=partition.stream.stream_id.bytes,
        epoch=partition.metadata.leader_epoch,
        run=secrets.randbits(64) | 1,
        partitions=len(partition.stream.partitions),
    )


async def _new_state(partition: PartitionReplica, *, new_only: bool) -> QueueState:
    start = partition.replica_log.start_offset
    end = partition.replica_log.high_watermark + 1
    if new_only or start >= end:
        return QueueState(next=max(start, end))
    return QueueState(next=start, absent=end - start - await count_unread(partition, start, end))


def _stopping() -> RpcFailedError:
    return rpc_error(Reason.UNAVAILABLE, "the server is shutting down; call the next leader")
