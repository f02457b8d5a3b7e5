"""Lets subscriptions sleep at the end of a partition, while commits send their messages.

`native/replication/delivery.pxi` does the sending, and has the invariants. This module puts tasks to sleep,
wakes them, and reports to filtered subscriptions how far they have come.

Invariant: a partition sends sleeping readers at most `MAX_REPORTS` reports in `REPORT_SECONDS`, in turn.

Tests: tests/virtual/test_virtual_watchers.py, tests/log/test_log_filter_index.py.
"""

from __future__ import annotations

from itertools import islice

import outcome
import trio

from liftbridge._log import FilterIndex
from liftbridge.broker.partitions.reading.scans import REPORT_SECONDS, FilteredScan
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.log.reader import Framing
from liftbridge.native._replication import DeferredReaders, LiveReaderBase, LiveReaderSetBase
from liftbridge.net.rpc import NonblockingResponseSender
from liftbridge.util.containment import run_contained

MAX_REPORTS = 100
_NO_END = (1 << 63) - 1


class LiveReader(LiveReaderBase):
    """The reader of one subscription, which has to close it. With `replica`, a follower may serve it.

    The base class sends the commits while the subscription's task sleeps in `follow`.
    """

    __slots__ = ()

    readers: LiveReaderSet
    outlet: NonblockingResponseSender
    scan: FilteredScan | None

    def __init__(
        self,
        partition: PartitionReplica,
        tasks: trio.Nursery,
        outlet: NonblockingResponseSender,
        framing: Framing,
        scan: FilteredScan | None,
        *,
        replica: bool,
        deferred: DeferredReaders | None,
    ) -> None:
        readers = partition.waiters.readers = partition.waiters.readers or LiveReaderSet(partition, tasks)
        super().__init__(readers, outlet, framing, scan, replica=replica, deferred=deferred)
        self.readers.reader_count += 1
        if scan is not None and scan.is_indexable:
            readers.index = readers.index or FilterIndex()
            readers.index.add(scan.only, self)

    def close(self) -> None:
        readers = self.readers
        if readers.index is not None and self.scan is not None and self.scan.is_indexable:
            readers.index.remove(self.scan.only, self)
        readers.reader_count -= 1
        if not readers.reader_count:
            readers.partition.waiters.readers = None

    async def follow(self, offset: int, end: int | None) -> int:
        """Sleep at `offset`, which is not committed yet, until the task has work. Return the next offset.

        Commits send the messages before `end` meanwhile.
        """
        readers = self.readers
        # The shared position of watchers would pass the end unnoticed.
        is_watcher = end is None and self.scan is not None and self.scan.is_indexable
        task = trio.lowlevel.current_task()
        readers.add_sleeping(self, task, offset, _NO_END if end is None else end, is_watcher)
        if self.scan is not None and self.scan.reports:
            readers.request_reports(self, self.scan)

        def abort(_: object) -> trio.lowlevel.Abort:
            readers.end_sleep(self)
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)
        return self.offset


class LiveReaderSet(LiveReaderSetBase):
    """The readers of one partition, for as long as it has any. A task in `tasks` sends reports.

    The base class serves the sleeping readers after each commit. This class wakes their tasks.
    """

    __slots__ = ("_is_reporting", "_report_queue", "_reported_at", "_tasks", "reader_count")

    partition: PartitionReplica

    def __init__(self, partition: PartitionReplica, tasks: trio.Nursery) -> None:
        lease = partition.replica_log.services.replicator.lease
        super().__init__(partition, lease, trio.lowlevel.current_clock().current_time)
        self.reader_count = 0
        self._tasks = tasks
        self._report_queue: dict[LiveReader, FilteredScan] = {}
        self._reported_at = trio.current_time()
        self._is_reporting = False

    def end_sleep(self, reader: LiveReader) -> trio.lowlevel.Task | None:
        """Stop serving a reader, and return its task if it was sleeping."""
        reader.advance_to_shared()
        reader.end_deferral()
        self._report_queue.pop(reader, None)
        task: trio.lowlevel.Task | None = self.watchers.pop(reader, None) or self.unindexed.pop(reader, None)
        return task

    def wake(self, reader: LiveReader, error: Exception | None = None) -> None:
        """Wake the task of a sleeping reader. An error is raised there, and so affects nobody else."""
        if (task := self.end_sleep(reader)) is not None:
            trio.lowlevel.reschedule(task, outcome.Value(None) if error is None else outcome.Error(error))

    def request_reports(self, reader: LiveReader, scan: FilteredScan) -> None:
        self._report_queue[reader] = scan
        self.wants_reports = not self._is_reporting
        if scan.has_skipped:
            self.schedule_reports()

    def schedule_reports(self) -> None:
        self.wants_reports = False
        if self._report_queue and not self._is_reporting:
            self._is_reporting = True
            self._tasks.start_soon(run_contained, "watch", self._report, self.partition)

    async def _report(self) -> None:
        try:
            while any(map(self._has_skipped, self._report_queue)):
                await trio.sleep_until(self._reported_at + REPORT_SECONDS)
                self._reported_at = trio.current_time()
                self._send_reports()
        finally:
            self._is_reporting = False
            self.wants_reports = bool(self._report_queue)

    def _send_reports(self) -> None:
        queue = self._report_queue
        for reader in list(islice(filter(self._has_skipped, queue), MAX_REPORTS)):
            if (scan := queue.pop(reader, None)) is not None and scan.report_at_once(reader.outlet):
                queue[reader] = scan  # at the end
            else:
                self.wake(reader)

    def _has_skipped(self, reader: LiveReader) -> bool:
        reader.advance_to_shared()
        return self._report_queue[reader].has_skipped
