"""Watchers: subscriptions that filter by key or subject, and wait at the end of a partition.

A partition reads each commit once for all of its watchers, and looks the keys and subjects up in an index of
their filters. Only the watchers whose filters may match then read the commit themselves. The others cost
nothing, because they share one position for as long as they sleep.

Invariants:
- A sleeping watcher's filter matches no message between its own offset and the shared position.
- Anything but an ordinary commit, such as a gap, damage or a new leader, wakes all watchers. Each of them
  then handles it like any other subscription.
- A partition sends sleeping watchers at most `MAX_REPORTS` position reports in `REPORT_SECONDS`, in turn.

Tests: tests/virtual/test_virtual_watchers.py, tests/log/test_log_filter_index.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import count, islice
from operator import attrgetter
from typing import Protocol

import trio

from liftbridge._log import FilterIndex
from liftbridge.broker.partitions.reading.frame_cache import Read
from liftbridge.broker.partitions.reading.read_limits import read_soon
from liftbridge.broker.partitions.reading.scans import REPORT_SECONDS, FilteredScan
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.log import LogError
from liftbridge.native._replication import MAX_CALLBACKS_PER_COMMIT
from liftbridge.net.rpc import NonblockingResponseSender
from liftbridge.util.containment import retrying, run_contained

MAX_REPORTS = 100
_REPORT_BYTES = 64  # no report is larger
_ONE_BATCH = 1 << 31  # a framing that never splits a read


class LiveSender(Protocol):
    """Sends the messages of a subscription from `offset` on. `serve` is an `OnCommit` callback."""

    offset: int

    def serve(self) -> bool: ...


class Watcher:
    """A subscription in the index of its partition. Close it when the subscription ends."""

    __slots__ = ("_group", "number", "outlet", "scan", "sender")

    def __init__(
        self,
        group: _PartitionWatchers,
        scan: FilteredScan,
        sender: LiveSender,
        outlet: NonblockingResponseSender,
    ) -> None:
        self._group = group
        self.scan = scan
        self.sender = sender
        self.outlet = outlet
        self.number = group.add(self)

    def close(self) -> None:
        self._group.remove(self)

    @property
    def offset(self) -> int:
        """The next offset to read."""
        self._group.update(self)
        return self.sender.offset

    async def follow(self, offset: int) -> int:
        """Sleep at `offset`, which is not committed yet, until the task has work. Return the next offset."""
        self.sender.offset = offset
        await self._group.sleep(self)
        return self.sender.offset


class WatcherRegistry:
    """The watchers of a server. Each partition that has any has a task in `tasks`."""

    def __init__(self, tasks: trio.Nursery) -> None:
        self._tasks = tasks
        self._groups: dict[PartitionReplica, _PartitionWatchers] = {}

    def watch(
        self,
        partition: PartitionReplica,
        scan: FilteredScan,
        sender: LiveSender,
        outlet: NonblockingResponseSender,
    ) -> Watcher:
        if partition not in self._groups:
            self._groups[partition] = _PartitionWatchers(partition, partial(self._groups.pop, partition))
            self._tasks.start_soon(run_contained, "watch", self._groups[partition].run, partition)
        return Watcher(self._groups[partition], scan, sender, outlet)


class _PartitionWatchers:
    """The watchers of one partition. It calls `on_empty` and stops when the last one is removed."""

    def __init__(self, partition: PartitionReplica, on_empty: Callable[[], object]) -> None:
        self._partition = partition
        self._on_empty = on_empty
        self._index = FilterIndex()
        self._members = 0
        self._numbers = count()
        self._sleeping: dict[Watcher, trio.lowlevel.Task] = {}
        self._next_offset = self._timestamp = 0  # the shared position
        self._restarts = 0  # counts resets of the position, which invalidate a read in progress
        self._report_queue: dict[Watcher, None] = {}  # the sleeping watchers that want reports
        self._reported_at = trio.current_time()
        self._reports_due = math.inf
        self._scope = trio.CancelScope()
        self._timer = trio.CancelScope()
        partition.waiters.on_change = self._wake_all

    def add(self, watcher: Watcher) -> int:
        """Index the filter of a watcher, and return its place in the order in which they are served."""
        self._index.add(watcher.scan.only, watcher)
        self._members += 1
        return next(self._numbers)

    def remove(self, watcher: Watcher) -> None:
        self._index.remove(watcher.scan.only, watcher)
        self._members -= 1
        if not self._members:
            self._partition.waiters.on_change = None
            self._scope.cancel()
            self._on_empty()

    # -- sleeping --------------------------------------------------------------------------------------

    async def sleep(self, watcher: Watcher) -> None:
        if not self._sleeping:
            self._next_offset = self._partition.replica_log.high_watermark + 1
            self._restarts += 1
        self._sleeping[watcher] = trio.lowlevel.current_task()
        if watcher.scan.reports:
            self._report_queue[watcher] = None
        if watcher.scan.deadline < math.inf:
            self._schedule_reports()
            self._timer.deadline = self._reports_due

        def abort(_: object) -> trio.lowlevel.Abort:
            self._end_sleep(watcher)
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def update(self, watcher: Watcher) -> None:
        """Advance a watcher to the shared position, if it sleeps."""
        if watcher in self._sleeping and watcher.sender.offset < self._next_offset:
            watcher.scan.skip(watcher.sender.offset, self._next_offset, self._timestamp)
            watcher.sender.offset = self._next_offset

    def _end_sleep(self, watcher: Watcher) -> trio.lowlevel.Task:
        self.update(watcher)
        self._report_queue.pop(watcher, None)
        return self._sleeping.pop(watcher)

    def _wake(self, watcher: Watcher) -> None:
        if watcher in self._sleeping:
            trio.lowlevel.reschedule(self._end_sleep(watcher))

    def _wake_all(self) -> None:
        for watcher in list(self._sleeping):
            self._wake(watcher)

    # -- reading ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send reports, and read the commits that are too large or too slow for `_on_commit`."""
        with self._scope:
            await retrying("watch", self._serve, self._partition)

    async def _serve(self) -> None:
        try:
            while True:
                if self._reports_due <= trio.current_time():
                    self._send_reports()
                if self._is_behind():
                    await self._catch_up()
                else:
                    with trio.move_on_at(self._reports_due) as self._timer:
                        await self._partition.waiters.wait(self._on_commit)
        finally:
            self._wake_all()  # each watcher's own task reads past whatever has failed here

    def _is_behind(self) -> bool:
        return bool(self._sleeping) and self._next_offset <= self._partition.replica_log.high_watermark

    def _next_read(self) -> Callable[..., Read]:
        replica_log = self._partition.replica_log
        return partial(
            replica_log.log.reader.read_frames, self._next_offset, replica_log.high_watermark + 1, _ONE_BATCH
        )

    def _on_commit(self) -> bool:
        reports_due = self._reports_due
        if self._is_behind():
            try:
                read = self._next_read()(nowait=True)
            except (OSError, LogError):
                return False
            self._dispatch(*read)
        return not self._is_behind() and self._reports_due == reports_due  # False also resets the timer

    async def _catch_up(self) -> None:
        restarts = self._restarts
        try:
            read = await read_soon(self._next_read())
        except (OSError, LogError):
            self._wake_all()
        else:
            if self._sleeping and restarts == self._restarts:
                self._dispatch(*read)
        await trio.lowlevel.checkpoint()

    def _dispatch(self, frame: bytes, next_offset: int) -> None:
        """Serve or wake the watchers whose filters match a read, and advance the shared position past it."""
        partition = self._partition
        is_live = partition.replica_log.is_open and partition.readable and not partition.is_final
        if not (is_live and partition.replica_log.start_offset <= self._next_offset < next_offset):
            self._wake_all()
            return
        matched: list[Watcher] = sorted(self._index.search(frame), key=attrgetter("number"))
        concerned = (each for each in matched if each in self._sleeping and each.sender.offset < next_offset)
        for served, watcher in enumerate(concerned):
            self.update(watcher)
            if served >= MAX_CALLBACKS_PER_COMMIT or watcher.scan.slow or not watcher.sender.serve():
                self._wake(watcher)
        self._next_offset = next_offset
        self._timestamp = self._index.timestamp
        self._schedule_reports()

    # -- reports ---------------------------------------------------------------------------------------

    def _schedule_reports(self) -> None:
        if self._report_queue:
            self._reports_due = self._reported_at + REPORT_SECONDS

    def _send_reports(self) -> None:
        self._reported_at = trio.current_time()
        self._reports_due = math.inf
        for watcher in list(islice(filter(self._has_skipped, self._report_queue), MAX_REPORTS)):
            self._schedule_reports()  # others may be left
            if watcher in self._sleeping and watcher.outlet.room >= _REPORT_BYTES:
                self._report_queue[watcher] = self._report_queue.pop(watcher)  # move it to the end
                watcher.outlet.send_at_once(watcher.scan.report())
            else:
                self._wake(watcher)  # its task waits for room

    def _has_skipped(self, watcher: Watcher) -> bool:
        self.update(watcher)
        return watcher.scan.deadline < math.inf
