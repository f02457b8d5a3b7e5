"""A queue in a partition that this server leads: does the I/O for the state machine in `core/queues/core.py`.

Commits and worker requests call `step`, which reads and sends new jobs inline. Background tasks do everything
that has to wait: disk reads, state writes, dead letters, polls of other partitions, and timers.

The queue stops when the leadership ends or its state cannot be stored. Workers then reconnect, and a new
instance loads the stored state.

Invariants:
- Only committed messages become jobs.
- Nothing is sent after the queue has stopped.

Tests: tests/system/server/test_server_queues.py, tests/virtual/test_virtual_consumers.py.
"""

from __future__ import annotations

import logging
import math
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

import trio

from liftbridge.broker.partitions.reading.availability import unavailable_error
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.reading.subscriptions import READ_BYTES, read_batch
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.queues.calls import WorkResponseSender
from liftbridge.broker.queues.dead_jobs import RETRY_DELAY, DeadJobManager, DeadLettersUnavailableError
from liftbridge.broker.queues.dead_letters import DeadLetterStore
from liftbridge.broker.queues.isolation_polls import WorkerIsolationCoordinator
from liftbridge.broker.queues.leaders import deposed
from liftbridge.broker.queues.store import QueueStateStore
from liftbridge.core.metadata.validation import shown
from liftbridge.core.queues.core import MAX_BEHIND_KEYS, MAX_DELAYED, QueueStateMachine
from liftbridge.core.queues.delays import SECOND, due_time
from liftbridge.core.queues.jobs import NO_LETTER
from liftbridge.core.queues.reads import ReadKind, ReadPlan
from liftbridge.core.queues.state import ClockReading, WorkerCallState
from liftbridge.core.queues.table import Answer, Request
from liftbridge.log import LogError
from liftbridge.native._wire import jobs_in
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

TICK_INTERVAL = 0.25
# The delay before persisting changes that nobody waits for, such as job starts, and results that the worker
# has marked as not urgent (`unhurried`).
LAZY_WRITE_DELAY = 0.05
# While a job that is suspected of crashing workers runs in isolation, the queue polls its other partitions at
# this interval to keep the worker reserved. Several polls fit within the shortest job lease.
ISOLATION_POLL_INTERVAL = 0.2
READS_PER_STEP = 4

logger = logging.getLogger("liftbridge.queues")


def now() -> ClockReading:
    return ClockReading(time.monotonic_ns(), time.time_ns())


class QueueDependencies(NamedTuple):
    """The components that all running queues of a server share."""

    store: QueueStateStore
    dead_letters: DeadLetterStore
    polls: WorkerIsolationCoordinator


class JobBatch(NamedTuple):
    """The jobs from one log read, encoded for workers, with their offsets and positions in `encoded`.

    `dues` maps the offset of each delayed job to its due time, or to an error text if its header is invalid.
    """

    encoded: bytes
    offsets: list[int]
    positions: list[int]
    dues: dict[int, int | str]
    delays: list[tuple[int, int]]  # (duration, due time) of each job with a valid delay header
    keys: list[int]  # the hash of each job's key, if they were asked for


def read_jobs(frames: bytes, *, with_keys: bool = False) -> JobBatch:
    """Convert the frames of a log read to jobs."""
    encoded, offsets, positions, headers, keys = jobs_in(frames, with_keys)
    dues = {offset: due_time(timestamp, at, delay) for offset, timestamp, at, delay in headers}
    delays = [(due - each[1], due) for each in headers if isinstance(due := dues[each[0]], int)]
    return JobBatch(encoded, offsets, positions, dues, delays, keys)


def _why_blocked(core: QueueStateMachine) -> str:
    jobs = core.state.jobs
    order = core.state.order
    if awaited := core.awaited_jobs():
        return (
            f"job {awaited[0]} has no place in the order, because it was delivered before the queue became "
            "ordered or its message was removed; `liftbridge queue drop` ends the wait for it"
        )
    if order.waiting >= MAX_BEHIND_KEYS:
        return f"{order.waiting} jobs wait for earlier jobs of their keys, which is the maximum for a queue"
    if len(jobs.delayed) >= MAX_DELAYED:
        return f"{len(jobs.delayed)} jobs wait for a retry or a delay, which is the maximum for a queue"
    return (
        f"it has {len(jobs) - len(jobs.delayed)} open jobs that are not delayed, and "
        "queues.max.open.jobs is the limit"
    )


class RunningQueue:
    """A work queue in one locally led partition, with its background tasks and worker calls.

    Attributes:
        error: why the queue has stopped, or None while it runs.
        limit: a message that explains why the queue reads no further messages. Empty unless it is blocked.
    """

    def __init__(
        self,
        partition: PartitionReplica,
        leader_role: LeaderRole,
        fence: pb.Fence,
        core: QueueStateMachine,
        services: QueueDependencies,
    ) -> None:
        self.name = fence.name
        self.partition = partition
        self.core = core
        self.error: RpcFailedError | None = None
        self.limit = ""
        self._leading = leader_role
        self._fence = fence
        self._services = services
        self.dead_jobs = DeadJobManager(self, services.dead_letters)
        core.isolation.partition = fence.name.partition
        self._senders: dict[WorkerCallState, WorkResponseSender] = {}
        self._scope = trio.CancelScope()
        self._to_read = Wakeup()
        self._to_write = Wakeup()
        self._to_poll = Wakeup()
        self._to_tick = Wakeup()
        self._reading = False
        # The next wakeup times of the write and tick tasks. `_tick_at` is wall-clock time.
        self._write_at = self._tick_at = math.inf
        self._wrote = trio.Event()
        self._polled: dict[str, bool] = {}
        # The count of removed jobs at the last log message about them, and the time of that message.
        self._removed = core.state.counts.removed
        self._removed_at = -math.inf

    def __str__(self) -> str:
        return f"queue {shown(self.name.group)} of {self.partition}"

    async def run(self) -> None:
        """Run the background tasks until the queue stops."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for task in (
                        self._watch,
                        self._read,
                        self._write,
                        self.dead_jobs.run,
                        self._poll,
                        self._tick,
                    ):
                        nursery.start_soon(self._until_failure, task)
        finally:
            self.end(rpc_error(Reason.UNAVAILABLE, f"{self} has stopped here; call again"))

    async def _until_failure(self, task: Callable[[], Awaitable[None]]) -> None:
        try:
            await task()
        except RpcFailedError as error:
            if self.runs:
                logger.warning("%s stops until a worker calls again: %s", self, error.status.status_message)
            self.end(error if self.runs else self._why_ended())

    @property
    def runs(self) -> bool:
        """Whether the queue has not stopped and this server still leads its partition."""
        leads = not self._leading.ended and self.partition.state is ReplicaState.LEADING
        return self.error is None and leads and not self.partition.cut_off

    def _why_ended(self) -> RpcFailedError:
        if self.partition.state is ReplicaState.DELETED:
            return rpc_error(Reason.STREAM_DELETED, f"stream {self.partition.stream.name!r} was deleted")
        return unavailable_error(self.partition) if self.partition.cut_off else deposed(self.partition)

    def check(self) -> None:
        """Raise RpcFailedError if the queue has stopped."""
        if not self.runs:
            self.end(self._why_ended())
            assert self.error is not None
            raise self.error.with_traceback(None)  # all calls share this exception

    def end(self, error: RpcFailedError) -> None:
        """Stop the queue: cancel its tasks and fail its calls with `error`."""
        self.error = self.error or error
        self._scope.cancel()
        self._wrote.set()
        for sender in self._senders.values():
            sender.fail(self.error)

    # -- calls -------------------------------------------------------------------------------------------

    def attach(self, sender: WorkResponseSender) -> None:
        """Start sending jobs and status updates on a call."""
        self._senders[sender.call] = sender
        sender.limit = self.limit or None
        if sender.above_quota:
            self.core.block(sender.call, blocked=True)
        self.partition.subscribers += 1

    def detach(self, sender: WorkResponseSender) -> None:
        """Unregister a call that has ended."""
        del self._senders[sender.call]
        sender.close()
        self.partition.subscribers -= 1
        self.core.disconnect(sender.call)

    def drained(self, call: WorkerCallState) -> None:
        """Resume deliveries to a worker that has read its buffered responses or is back within its quota."""
        sender = self._senders[call]
        self.core.block(call, blocked=sender.above_quota or not sender.has_room)
        self.core.updates[call] = None
        self.step()

    @property
    def _leased(self) -> bool:
        followers = self._leading.followers
        lease = self.partition.replica_log.services.replicator.lease
        return followers is None or followers.machine.has_lease(lease, trio.current_time())

    def step(self) -> None:
        """Deliver jobs, send status updates and wake tasks after a change. This neither waits nor raises."""
        if not self.runs:
            return
        core = self.core
        leased = self._leased
        self._update_from_log()
        if leased and not self._reading:
            self._deliver_at_once()
        updates = core.updates
        core.updates = {}
        for call in updates:
            if (sender := self._senders.get(call)) is None:
                continue
            if call.ended:
                sender.fail(rpc_error(Reason.ABORTED, call.ended))
            elif sender.has_room and not sender.send_status(leased=leased):
                core.block(call, blocked=True)
        if core.urgent or (core.changed and self._write_at == math.inf):
            self._to_write.set()
        if core.isolation.partitions > 1 and core.isolation.poll() != self._polled:
            self._to_poll.set()
        due = core.state.jobs.next_due
        if (due is not None and due < self._tick_at) or (self._tick_at == math.inf and core.state.workers):
            self._to_tick.set()

    # -- delivering --------------------------------------------------------------------------------------

    def _update_from_log(self) -> None:
        replica_log = self.partition.replica_log
        core = self.core
        core.end = replica_log.high_watermark + 1
        core.isolation.partitions = len(replica_log.stream.partitions)
        core.trim(replica_log.start_offset, replica_log.metadata.purged)

    async def _watch(self) -> None:
        while self.runs:
            self.step()
            await self.partition.waiters.wait(self._on_commit)
        self.end(self._why_ended())

    def _on_commit(self) -> bool:
        self.step()
        return self.runs

    def _deliver_at_once(self) -> None:
        """Deliver new messages that can be read without blocking, and leave all other reads to `_read`."""
        core = self.core
        partition = self.partition
        for _ in range(READS_PER_STEP):
            if (plan := core.plan_next_read()) is None:
                return
            if plan.kind is not ReadKind.NEW_JOBS:
                break
            try:
                frames, next_offset = partition.log.reader.read_frames(
                    plan.first, plan.stop, partition.prefix, READ_BYTES, nowait=True
                )
            except (OSError, LogError):  # `_read` repeats the read and handles the error
                break
            self._deliver(plan, min(next_offset, plan.stop), frames)
        self._reading = True
        self._to_read.set()

    async def _read(self) -> None:
        while True:
            await self._to_read.wait()
            while self.runs and self._leased and (plan := self.core.plan_next_read()) is not None:
                await self._read_and_deliver(plan)
                self.step()
                await trio.lowlevel.checkpoint()
            self._reading = False

    async def _read_and_deliver(self, plan: ReadPlan) -> None:
        """Handle one read. Its messages are freed on return, so that an idle queue keeps none."""
        core = self.core
        redeliveries = core.jobs_to_read(plan, plan.stop)
        try:
            frames, next_offset = await self.read(plan.first, plan.stop, redeliveries)
        except DeadLettersUnavailableError as error:
            core.postpone(error.offsets, time.time_ns() + int(RETRY_DELAY * SECOND))
            if core.state.order.open_without_keys:  # no job can be delivered without the keys of these
                await trio.sleep(RETRY_DELAY)
            return
        # A dead job may have been retried during the read, and its message may survive only as a dead letter.
        # Repeat the read in that case, or the job would be counted as removed.
        late = set(self._with_letters(core.jobs_to_read(plan, next_offset))).difference(redeliveries)
        if self.runs and self._leased and not late:
            self._deliver(plan, next_offset, frames)

    def _with_letters(self, offsets: Iterable[int]) -> list[int]:
        tracked = self.core.state.jobs.tracked.keys() & offsets
        return [offset for offset in tracked if self.core.letter_of(offset) != NO_LETTER]

    async def read(self, first: int, limit: int, offsets: Sequence[int] = ()) -> tuple[bytes, int]:
        """Read a range of messages, and return their frames and the next offset. Raises RpcFailedError.

        Retried jobs in `offsets` whose messages were removed are rebuilt from their dead letters.
        """
        self.check()
        begin = min(max(first, self.partition.replica_log.start_offset), limit)
        frames, next_offset = await read_batch(self.partition, begin, limit, None, reverse=False)
        next_offset = min(next_offset, limit)
        copied = self._with_letters(offset for offset in offsets if offset < next_offset)
        if not (missing := sorted(set(copied).difference(jobs_in(frames)[1])) if copied else []):
            return frames, next_offset
        jobs, unread = await self.dead_jobs.copies(missing)
        next_offset = next_offset if unread is None else unread
        jobs += (job for job in messages_in(frames) if job.offset < next_offset)
        jobs.sort(key=lambda job: job.offset)
        return b"".join(message_frame(job.SerializeToString()) for job in jobs), next_offset

    def _deliver(self, plan: ReadPlan, next_offset: int, frames: bytes) -> None:
        core = self.core
        replica_log = self.partition.replica_log
        encoded, offsets, positions, dues, delays, keys = read_jobs(frames, with_keys=core.state.ordered)
        moment = now()
        if delays and plan.first == core.state.next:
            core.state.longest_delays.add(delays, moment.wall)
        for call, part, deliveries in core.offer(plan, next_offset, offsets, dues, moment, keys):
            begin = bisect_left(offsets, part[0])
            stop = begin + len(part)
            if offsets[stop - 1] == part[-1]:
                jobs = encoded[positions[begin] : positions[stop]]
            else:
                indexes = map(partial(bisect_left, offsets), part)
                jobs = b"".join(encoded[positions[index] : positions[index + 1]] for index in indexes)
            sender = self._senders[call]
            was_idle = call.worker.held == len(part)
            sent = sender.send_jobs(jobs, deliveries, with_status=call in core.updates, awaited=was_idle)
            core.updates.pop(call, None)
            if not sent or sender.above_quota:
                core.block(call, blocked=True)
            replica_log.active_at = time.monotonic()
            replica_log.sent.add(len(part), len(jobs), replica_log.active_at)

    # -- time --------------------------------------------------------------------------------------------

    async def _tick(self) -> None:
        while True:
            self.tick()
            state = self.core.state
            wall = time.time_ns()
            due = state.jobs.next_due
            self._tick_at = wall + TICK_INTERVAL * SECOND if state.workers else math.inf
            if due is not None:  # wake at least every 10 s, in case the wall clock jumps
                self._tick_at = min(self._tick_at, due, wall + 10 * SECOND)
            with trio.move_on_after(max(0.001, (self._tick_at - wall) / SECOND)):
                await self._to_tick.wait()

    def tick(self) -> None:
        """Advance the queue's timers to the current time."""
        self.core.tick(now())
        self._update_limit()
        self.step()
        removed = self.core.state.counts.removed
        if removed > self._removed and time.monotonic() > self._removed_at + 10:
            logger.warning(
                "%s: %d jobs were not done, because retention, a purge, expiry, erasure or compaction "
                "removed their messages first",
                self,
                removed - self._removed,
            )
            self._removed = removed
            self._removed_at = time.monotonic()

    def _update_limit(self) -> None:
        core = self.core
        jobs = self.core.state.jobs
        congestion = 1 if core.awaited_jobs() else core.congestion
        if not self.limit and congestion >= 1:
            reason = _why_blocked(core)
            self.limit = f"{self} is blocked, and takes no further messages until jobs finish: {reason}"
            if jobs.dying and self.dead_jobs.problem:
                self.limit += f"; {len(jobs.dying)} cannot become dead letters: {self.dead_jobs.problem}"
            logger.warning("%s", self.limit)
        elif self.limit and congestion <= 0.9:
            self.limit = ""
            logger.info("%s takes further messages again", self)
        else:
            return
        for call, sender in self._senders.items():
            sender.limit = self.limit
            core.updates[call] = None

    # -- isolation ---------------------------------------------------------------------------------------

    async def _poll(self) -> None:
        """Ask the queue's other partitions to send no jobs to workers that run a suspect job in isolation.

        A final poll that names no workers lifts the restriction.
        """
        isolation = self.core.isolation
        while True:
            with trio.move_on_after(ISOLATION_POLL_INTERVAL if self._polled else math.inf):
                await self._to_poll.wait()
            self._polled = isolation.poll()
            isolation.record_answers(self._polled, await self._services.polls.poll(self.name, self._polled))
            self.step()

    # -- storing -----------------------------------------------------------------------------------------

    async def _write(self) -> None:
        core = self.core
        while True:
            while not core.changed and not core.urgent:
                self._write_at = math.inf
                await self._to_write.wait()
            self._write_at = trio.current_time() + LAZY_WRITE_DELAY
            if not core.urgent:
                with trio.move_on_at(self._write_at):
                    while not core.urgent:
                        await self._to_write.wait()
            self.check()
            core.state.log_epoch = self.partition.log.last_epoch
            parts = core.begin_write()
            self._fence.number = core.begun
            await self._ask_store(Request(kind=Request.WRITE, fence=self._fence, parts=parts))
            core.end_write()
            self._wrote.set()
            self._wrote = trio.Event()
            if core.state.jobs.dying:
                self.dead_jobs.wakeup.set()
            self.step()

    async def _ask_store(self, request: Request) -> None:
        if (await self._services.store.ask(request)).outcome != Answer.OK:
            raise deposed(self.partition)

    async def stored(self) -> None:
        """Wait until the current state is stored. Raises RpcFailedError."""
        core = self.core
        number = core.begun + core.changed
        core.urgent |= core.changed
        self.step()
        while core.written < number:
            self.check()
            await self._wrote.wait()

    async def delete(self) -> None:
        """Stop the queue and delete its stored state."""
        self.end(rpc_error(Reason.QUEUE_NOT_FOUND, f"{self} was deleted"))
        answer = await self._services.store.ask(Request(kind=Request.DELETE, fence=self._fence))
        if answer.outcome == Answer.FENCED:
            raise deposed(self.partition)
