"""Retention and compaction of all partitions of this server.

One cleaner serves all partitions. They wait in a heap, ordered by when they are due, so an idle partition
costs one entry and a short check per interval. The first check happens after a random fraction of the
interval. Otherwise all partitions of a server that has just started would be due together.

Only the partition leader applies the retention rules, so the clocks of followers do not matter. Followers
remove the segments before the leader's start offset. Each replica is compacted separately, but removes
tombstones and expired records only as all have agreed (`deletion_agreement.py`).

A partition is due at once when its settings have changed, its first messages were purged, or its leader has
removed segments. With a retention limit in bytes or messages, it is also due whenever a segment is full,
because a disk can fill long before the interval ends. A log can still exceed that limit after cleaning,
because only committed messages are removed. Such a log is checked again with a backoff. Very small logs are
cleaned only at the regular interval.

Paused partitions are not compacted, but retention applies to them too. If such a log is closed, a check only
compares the clock with the time at which it has something to remove. That time is unknown after a start of
the server, so each log is opened once. A worker waits for each, so only a few are open at a time.

A keyed partition is due whenever a segment is full, and its index is updated after each job.

When a partition is due, its old segments are removed first, which is fast. If its stream is compacted, the
partition then joins a queue for compaction, which may take minutes. Removal and compaction have separate
threads, so long compactions do not delay the removal. All compactions share a limit of bytes per second.

A compaction pass processes as many keys as fit into its memory limit. If keys remain, the partition is due
again at once, after the partitions that are already waiting.

Invariants:
- A job that may remove messages begins only with current metadata, because the settings may have changed.
- At most one job at a time works on a partition, and none starts after `discard`.
- At most `workers` threads remove segments, and at most `min(workers, compactions)` threads compact.
- The number of partitions of a stream that are compacted at the same time is limited by its settings.
- An error affects one partition. A failed log takes the partition offline. Other errors are logged, and the
  job is repeated when the partition is due again.
"""

from __future__ import annotations

import heapq
import logging
import random
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import ceil, inf
from types import MethodType
from typing import Protocol

import trio

from liftbridge.broker.partitions.maintenance.deletion_agreement import DeletionCoordinator
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.log import CleaningStoppedError, DiskBandwidthThrottle, LogClosedError, LogError
from liftbridge.log.compaction import CompactionResult, DeletionRemoval
from liftbridge.log.files import is_disk_full
from liftbridge.log.size_limits import SMALL_SEGMENT_BYTES
from liftbridge.util.containment import contained, retrying
from liftbridge.util.wakeup import Wakeup

_RUNNING = (ReplicaState.LEADING, ReplicaState.FOLLOWING)
STEPS_PER_INTERVAL = 100
"""The cleaning interval is divided into this many steps. Due times are rounded up to the next step, so that
one wakeup checks many partitions."""
FIRST_RETRY_DELAY = 0.25
LOG_INTERVAL = 60.0
"""The minimum interval between log lines about removed segments, which can be very frequent."""

logger = logging.getLogger("liftbridge.cleaner")


@dataclass(eq=False, slots=True)
class _PartitionCleaningState:
    """A partition that is registered with the cleaner."""

    partition: PartitionReplica
    discarded: bool = False
    idle: trio.Event | None = None  # set when the running job ends; None if no job is running
    unfinished: bool = False  # the last compaction could not process all keys
    required: int = 0  # the leader waits until the offsets below this one are compacted
    due: _ScheduledJob | None = None  # the next job; None while one runs or is queued for compaction
    rerun_at_once: bool = False  # run the next job as soon as the current one ends
    retry_delay: float = FIRST_RETRY_DELAY  # the backoff while the log exceeds its retention limit
    quiet_until: float = -inf  # removals are not logged before this time


@dataclass(order=True, slots=True)
class _ScheduledJob:
    """The time at which the next job of a partition may start, by Trio's clock."""

    time: float
    entry: _PartitionCleaningState = field(compare=False)

    @property
    def valid(self) -> bool:
        """Whether the job has been neither rescheduled nor cancelled."""
        return self.entry.due is self and not self.entry.discarded


class PausedLogs(Protocol):
    """Opens the logs of paused partitions. Implemented by `ReplicaRunner` in `partitions/runner.py`."""

    def reading_paused(
        self, partition: PartitionReplica
    ) -> AbstractAsyncContextManager[PartitionReplica | None]: ...


class LogCleaner:
    """The scheduler of retention and compaction for all partitions on a server. `run` is its task.

    Arguments:
        workers: the maximum number of retention threads, and also of compaction threads.
        compactions: an additional limit on the number of compaction threads.
        throttle: limits the bytes per second of all compactions.
        wait_current: waits until the metadata is current.
        clock: returns ns since the epoch.
        clock_lead: returns how many ns that clock is ahead of the slowest one in the cluster.
    """

    def __init__(
        self,
        *,
        workers: int,
        compactions: int,
        throttle: DiskBandwidthThrottle,
        wait_current: Callable[[], Awaitable[None]],
        clock: Callable[[], int] = time.time_ns,
        clock_lead: Callable[[], int] = lambda: 0,
    ) -> None:
        self._clock = clock
        self._clock_lead = clock_lead
        self._throttle = throttle
        self._wait_current = wait_current
        self._removers = trio.CapacityLimiter(workers)
        self._compactors = trio.CapacityLimiter(min(workers, compactions))
        self._entries: dict[PartitionReplica, _PartitionCleaningState] = {}
        self._heap: list[_ScheduledJob] = []
        self._earlier_job = Wakeup()
        self._queue: list[_PartitionCleaningState] = []  # partitions to compact, in order of arrival
        self._queue_changed = Wakeup()
        self._compacting: Counter[uuid.UUID] = Counter()  # running compactions by stream
        self._space_waiters: dict[trio.MemorySendChannel[OSError], uuid.UUID] = {}  # with their streams
        self._scope = trio.CancelScope()

    def add(self, partition: PartitionReplica) -> None:
        """Register a partition, which is then cleaned once per `cleaner_interval` of its settings."""
        if partition not in self._entries:
            entry = self._entries[partition] = _PartitionCleaningState(partition)
            # A bound method needs half the memory of `functools.partial`, and every replica has one.
            partition.replica_log.on_cleanable = MethodType(self._on_cleanable, partition)
            self._schedule(entry, random.random() * _interval(partition))  # noqa: S311 # jitter
        if (
            partition.replica_log.is_open
            and (keys := partition.log.keys) is not None
            and not keys.is_complete
        ):
            self.clean_soon(partition)  # the job reports any damage, which is then repaired

    def _on_cleanable(self, partition: PartitionReplica) -> None:
        is_behind_leader = partition.log.retention.ends_before(partition.leader_start)
        if is_behind_leader or _has_urgent_size_limit(partition) or partition.settings.log.keyed:
            self.clean_soon(partition)

    def clean_soon(self, partition: PartitionReplica) -> None:
        """Clean a registered partition as soon as possible."""
        entry = self._entries.get(partition)
        if entry is None or entry.discarded:
            return
        entry.retry_delay = FIRST_RETRY_DELAY
        if entry.due is None:
            entry.rerun_at_once = True
        else:
            self._push(entry, trio.current_time())
            self._forget_outdated()

    async def remove_now(self, partition: PartitionReplica) -> None:
        """Remove what retention calls for, in the caller's task. Does not wait if that is nothing."""
        if self._removal(partition) is None:
            return
        self.add(partition)
        entry = self._entries[partition]
        await self._wait_current()
        with contained("retention", partition):
            async with self._running_job(entry):
                await self._retain(entry)

    async def wait_lack_of_space(self, stream_id: uuid.UUID) -> OSError:
        """Wait until the retention of a stream fails because the disk is full, and return the error."""
        waiter, errors = trio.open_memory_channel[OSError](1)
        self._space_waiters[waiter] = stream_id
        try:
            return await errors.receive()
        finally:
            del self._space_waiters[waiter]

    def compact_below(self, partition: PartitionReplica, offset: int) -> None:
        """Compact a registered partition up to an offset as soon as possible, even if little is dirty."""
        if (entry := self._entries.get(partition)) is not None and entry.required != offset:
            entry.required = offset
            self.clean_soon(partition)

    def discard(self, partition: PartitionReplica) -> None:
        """Start no more jobs for a partition. A running job continues."""
        entry = self._entries.get(partition)
        if entry is not None:
            entry.discarded = True
            partition.replica_log.on_cleanable = None
            if entry.idle is None:
                self._forget(entry)

    def _forget(self, entry: _PartitionCleaningState) -> None:
        if self._entries.get(entry.partition) is entry:
            del self._entries[entry.partition]
            self._forget_outdated()

    def _forget_outdated(self) -> None:
        # Drop the heap items of rescheduled and cancelled jobs, which could otherwise keep closed partitions
        # in memory for hours.
        if len(self._heap) > 2 * len(self._entries) + 64:
            self._heap = [due for due in self._heap if due.valid]
            heapq.heapify(self._heap)

    async def wait_idle(self, partition: PartitionReplica) -> None:
        """Wait for the end of the running job of a partition, if there is one."""
        entry = self._entries.get(partition)
        if entry is not None and entry.idle is not None:
            await entry.idle.wait()

    async def run(
        self,
        paused: PausedLogs,
        deletions: DeletionCoordinator,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Clean until cancelled or stopped. Then wait for running jobs; compactions stop early.

        `paused` opens the logs of paused partitions, and `deletions` learns of each compaction on a leader.
        """
        with self._scope:
            async with trio.open_nursery() as nursery:
                for _ in range(int(self._removers.total_tokens)):
                    nursery.start_soon(retrying, "retention", partial(self._remove_due, paused))
                for _ in range(int(self._compactors.total_tokens)):
                    compact = partial(self._compact_queued, nursery, deletions)
                    nursery.start_soon(retrying, "compaction", compact)
                task_status.started()
                try:
                    await trio.sleep_forever()
                finally:
                    self._throttle.stop()

    def stop(self) -> None:
        """Start no more jobs for any partition."""
        self._throttle.stop()
        self._scope.cancel()

    def _schedule(self, entry: _PartitionCleaningState, delay: float) -> None:
        partition = entry.partition
        if entry.rerun_at_once:
            entry.rerun_at_once = False
            self._push(entry, trio.current_time())
            return
        if (
            entry.retry_delay < delay
            and _has_urgent_size_limit(partition)
            and partition.log.retention.exceeds_limits()
        ):
            self._push(entry, trio.current_time() + entry.retry_delay)
            entry.retry_delay *= 2
            return
        step = _interval(partition) / STEPS_PER_INTERVAL
        self._push(entry, ceil((trio.current_time() + delay) / step) * step)

    def _push(self, entry: _PartitionCleaningState, time: float) -> None:
        due = entry.due = _ScheduledJob(time, entry)
        heapq.heappush(self._heap, due)
        if self._heap[0] is due:
            self._earlier_job.wake()

    @asynccontextmanager
    async def _running_job(self, entry: _PartitionCleaningState) -> AsyncIterator[None]:
        """Run the block as the only job of a partition. It must do nothing if the entry is discarded."""
        while entry.idle is not None:  # `remove_now` does not take turns through the heap
            await entry.idle.wait()
        entry.idle = trio.Event()
        try:
            yield
        finally:
            entry.idle.set()
            entry.idle = None
            if entry.discarded:
                self._forget(entry)

    async def _attempt(
        self, task: str, entry: _PartitionCleaningState, job: Callable[[], Awaitable[None]]
    ) -> None:
        """Run a job, which schedules its successor. If it fails, schedule a retry and free the worker."""
        with contained(task, entry.partition) as attempt:
            await job()
        if attempt.failed:
            self._push(entry, trio.current_time() + attempt.retry_delay)

    # -- removal -----------------------------------------------------------------------------------------

    async def _remove_due(self, paused: PausedLogs) -> None:
        while True:
            # Let other tasks run: thousands of partitions may be due at once, and most checks never block.
            await trio.lowlevel.checkpoint()
            entry = await self._next_due()
            await self._attempt("retention", entry, partial(self._remove, entry, paused))

    async def _remove(self, entry: _PartitionCleaningState, paused: PausedLogs) -> None:
        partition = entry.partition
        if partition.closed:
            await self._remove_from_closed(entry, paused)
        else:
            await self._remove_from_open(entry)
        if entry.discarded:
            return
        if partition.settings.log.compact and partition.state in _RUNNING:
            self._queue.append(entry)
            self._queue_changed.wake()
        else:
            self._schedule(entry, _interval(partition))

    async def _remove_from_open(self, entry: _PartitionCleaningState) -> None:
        partition = entry.partition
        if removes := self._removal(partition) is not None:
            await self._wait_current()
        async with self._running_job(entry):
            if removes:
                await self._retain(entry)
            await self._index_keys(entry)
            partition.replica_log.shrink_buffers()

    async def _remove_from_closed(self, entry: _PartitionCleaningState, paused: PausedLogs) -> None:
        """Open the log of a paused partition if it is due. Another replica object then replaces this one."""
        if entry.partition.replica_log.removal_due_ns > self._clock():
            return
        await self._wait_current()
        if entry.discarded:
            return
        async with paused.reading_paused(entry.partition) as opened:
            if opened is not None:
                await self.remove_now(opened)

    async def _next_due(self) -> _PartitionCleaningState:
        """Wait until a partition is due, and return it."""
        while True:
            while self._heap and not self._heap[0].valid:
                heapq.heappop(self._heap)
            due = self._heap[0].time if self._heap else inf
            if due <= trio.current_time():
                entry = heapq.heappop(self._heap).entry
                entry.due = None
                return entry
            with trio.CancelScope(deadline=due):
                await self._earlier_job.wait()

    def _removal(self, partition: PartitionReplica) -> Callable[[], int] | None:
        """Return a blocking function that removes old segments and counts them, or None if there are none."""
        if not _is_usable(partition):
            return None
        log = partition.log
        committed = partition.replica_log.high_watermark + 1
        # Purged messages are already unreadable. This removes the segments that contain nothing else.
        start = max(min(partition.metadata.purged, committed), partition.leader_start)
        now = self._clock()
        lead = self._clock_lead()
        retains = partition.leader_role is not None and log.retention.due_ns(now) <= now
        if not retains and not log.retention.ends_before(start) and log.copies.due_ns(start) > now:
            return None

        def remove() -> int:
            log.copies.drop_expired(now, start)
            removed = log.retention.drop_before(start) if log.retention.ends_before(start) else 0
            return removed + (log.retention.retain(now, committed, lead_ns=lead) if retains else 0)

        return remove

    async def _retain(self, entry: _PartitionCleaningState) -> None:
        partition = entry.partition
        if entry.discarded or (remove := self._removal(partition)) is None:
            return
        try:
            removed = await trio.to_thread.run_sync(remove, limiter=self._removers)
        except LogClosedError:
            return  # the partition was closed
        except LogError as error:
            partition.replica_log.fail(f"the log failed: {error}")
        except OSError as error:
            logger.error("%s: retention failed and will be repeated: %s", partition, error)  # noqa: TRY400
            for waiter, stream_id in self._space_waiters.items():
                if stream_id == partition.stream.stream_id and is_disk_full(error):
                    with suppress(trio.WouldBlock):  # it has the error of another partition
                        waiter.send_nowait(error)
        else:
            if removed and trio.current_time() >= entry.quiet_until:
                entry.quiet_until = trio.current_time() + min(_interval(partition), LOG_INTERVAL)
                logger.info("%s: retention removed %d segments", partition, removed)
            if partition.leader_role is not None and partition.leader_role.followers is not None:
                partition.leader_role.followers.offer()  # send the new start offset even if the log is idle

    async def _index_keys(self, entry: _PartitionCleaningState) -> None:
        partition = entry.partition
        if entry.discarded or not _is_usable(partition) or not partition.log.key_index.is_outdated():
            return
        try:
            index = partition.log.key_index.refresh
            damaged = await trio.to_thread.run_sync(index, limiter=self._removers)
        except LogClosedError:
            return
        except (OSError, LogError) as error:
            partition.replica_log.fail(f"the index of keys cannot be built: {error}")
        else:
            for offset in damaged:
                partition.report_damage(offset, "cleaner")

    # -- compaction --------------------------------------------------------------------------------------

    async def _compact_queued(self, nursery: trio.Nursery, deletions: DeletionCoordinator) -> None:
        while True:
            entry = await self._next_queued()
            await self._attempt("compaction", entry, partial(self._run_compaction, entry, nursery, deletions))

    async def _run_compaction(
        self, entry: _PartitionCleaningState, nursery: trio.Nursery, deletions: DeletionCoordinator
    ) -> None:
        partition = entry.partition
        stream = partition.stream.stream_id
        done = None
        self._compacting[stream] += 1
        try:
            await self._wait_current()
            async with self._running_job(entry):
                done = await self._compact(entry)
                entry.unfinished = done is not None and done.unfinished
                await self._index_keys(entry)
        finally:
            self._compacting[stream] -= 1
            self._queue_changed.wake()
        if done is not None and partition.state is ReplicaState.LEADING:
            report = partial(self._report, entry, done, deletions)
            nursery.start_soon(self._attempt, "compaction", entry, report)
        else:
            self._schedule_next(entry)

    async def _report(
        self, entry: _PartitionCleaningState, done: CompactionResult, deletions: DeletionCoordinator
    ) -> None:
        """Report a compaction. That may wait for other servers, so it does not occupy a worker."""
        await deletions.advance(entry.partition, done.deletions_end)
        self._schedule_next(entry)

    def _schedule_next(self, entry: _PartitionCleaningState) -> None:
        if not entry.discarded:
            self._schedule(entry, 0 if entry.unfinished else _interval(entry.partition))

    async def _next_queued(self) -> _PartitionCleaningState:
        """Wait for the next partition that may be compacted, and return it."""
        while True:
            self._queue = [entry for entry in self._queue if not entry.discarded]
            for position, entry in enumerate(self._queue):
                partition = entry.partition
                at_a_time = partition.settings.streams.compact_max_goroutines
                if self._compacting[partition.stream.stream_id] < at_a_time:
                    return self._queue.pop(position)
            await self._queue_changed.wait()

    async def _compact(self, entry: _PartitionCleaningState) -> CompactionResult | None:
        """Run one compaction pass, and return its result if it has succeeded."""
        partition = entry.partition
        agreed = entry.partition.metadata.deletions
        if entry.discarded or partition.state not in _RUNNING or not partition.settings.log.compact:
            return None
        log = partition.log
        compact = partial(
            log.compaction.compact,
            self._clock(),
            partition.replica_log.high_watermark + 1,
            self._throttle,
            removal=DeletionRemoval(agreed.removed, agreed.expired_ns),
            required=log.segments.active.base_offset
            if entry.unfinished
            else max(entry.required, agreed.clean),
        )
        try:
            done = await trio.to_thread.run_sync(compact, limiter=self._compactors)
        except (LogClosedError, CleaningStoppedError):
            return None  # the partition was closed, or the server stops
        except LogError as error:
            partition.replica_log.fail(f"the log failed: {error}")
        except OSError as error:
            logger.error("%s: compaction failed and will be repeated: %s", partition, error)  # noqa: TRY400
        else:
            for offset in done.damaged:
                partition.report_damage(offset, "cleaner")
            if done.records_removed:
                partition.replica_log.on_messages_changed()
                text = "%s: compaction removed %d messages; %d segments became %d"
                if done.unfinished:
                    text += "; it continues, because the keys exceed streams.compact.memory"
                logger.info(text, partition, done.records_removed, done.segments_before, done.segments_after)
            return done
        return None


def _is_usable(partition: PartitionReplica) -> bool:
    """Return whether a replica has a log to remove segments from, even if it is paused or about to lead."""
    return partition.replica_log.is_open and partition.offline_role is None and not partition.closing


def _has_urgent_size_limit(partition: PartitionReplica) -> bool:
    """Return whether a log should be cleaned ahead of schedule: its retention is limited by bytes or
    messages, and it is larger than SMALL_SEGMENT_BYTES."""
    options = partition.settings.log
    limited = bool(options.retention_max_bytes or options.retention_max_messages)
    return limited and _is_usable(partition) and partition.log.size_bytes > SMALL_SEGMENT_BYTES


def _interval(partition: PartitionReplica) -> float:
    return partition.settings.streams.cleaner_interval / 1e9
