"""The state of a subscription with a filter: its reads, and the reports of its position.

A subscription without a filter is slowed down by its client. One with a filter may read for minutes and send
nothing. So its reads are short, and all such subscriptions take turns: one pass of the event loop has one
read, however many there are. A filter with many comparisons reads in a worker thread instead.

The position also moves over messages that are left out. A client that sets `reportSkipped` gets it in a
report: an empty message, and a message with `skipped`, `offset` and `timestamp`.

Invariants:
- A report follows all messages up to its offset.
- What is left out is reported after `REPORT_SECONDS` or `REPORT_OFFSETS`, before a gap, and before the end.

Tests: tests/system/server/test_server_filters.py.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

import trio

from liftbridge._log import RecordFilter
from liftbridge.broker.partitions.frame_cache import Read
from liftbridge.client._subscribe.filters import CONFIRMED, Filter
from liftbridge.log import LogOptions
from liftbridge.log.search import Search
from liftbridge.native._wire import TrafficMeter
from liftbridge.net.rpc import StatusCode, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, message_frame

REPORT_SECONDS = 1.0
REPORT_OFFSETS = 65_536
# With more comparisons for each message, one large batch could hold the event loop for many milliseconds.
_MAX_LOOP_COMPARISONS = 16
# A read of so few offsets needs no turn, so subscribers at the end of a log do not wait for each other.
_FEW_OFFSETS = 64
_DISK_THREADS = 8  # scans leave the other worker threads to the rest of the server

_Turns = tuple[trio.Lock, trio.CapacityLimiter, trio.CapacityLimiter]
_turns: trio.lowlevel.RunVar[_Turns] = trio.lowlevel.RunVar("turns of scans")


def _shared_turns() -> _Turns:
    """Return what all scans share: the event loop, a thread for slow filters, and threads for the disk."""
    try:
        return _turns.get()
    except LookupError:
        _turns.set((trio.Lock(), trio.CapacityLimiter(1), trio.CapacityLimiter(_DISK_THREADS)))
        return _turns.get()


def scan_of(request: api_pb2.SubscribeRequest, options: LogOptions, partitions: int) -> Scan | None:
    """Return the scan for a request, or None if it has no filter. Raises RpcFailedError."""
    if not (request.subjects or request.keys or request.headers or request.headerNames or request.newestOnly):
        return None
    if request.newestOnly and not request.reverse:
        raise rpc_error(StatusCode.INVALID_ARGUMENT, "newestOnly searches from the end; set reverse, too")
    try:
        wanted = Filter.of_request(request)
    except ValueError as error:
        raise rpc_error(StatusCode.INVALID_ARGUMENT, str(error)) from error
    partition = request.partition if partitions > 1 else None
    scan = Scan(wanted, partition, reports=request.reportSkipped, newest_only=request.newestOnly)
    if request.newestOnly:
        # The answer must be the same before and after compaction: an older value must not come back.
        by_key = options.compact and bool(wanted.keys) and b"" not in wanted.keys
        scan.only.keep_newest(expired_deletes=by_key, tombstone_deletes=by_key and options.tombstones)
    return scan


class Scan:
    """One subscription with a filter.

    Attributes:
        only: the filter for reads of the log.
        search: reads the log with it.
        slow: whether its reads must not run in the event loop.
        newest_only: whether it ends at the first message that passes.
    """

    CONFIRMATION = ((CONFIRMED, "1"),)
    """The metadata of the response."""

    def __init__(
        self, wanted: Filter, partition: int | None = None, *, reports: bool, newest_only: bool = False
    ) -> None:
        self.only = RecordFilter(*wanted.encoded(partition))
        self.search = Search(self.only, skips=bool(wanted.subjects or wanted.keys))
        self.slow = self.only.comparisons > _MAX_LOOP_COMPARISONS
        self.newest_only = newest_only
        self._reports = reports
        self._skipped = 0
        self._offset = self._timestamp = 0
        self._reported = trio.current_time()

    async def read(self, read: Callable[..., Read], offsets: int) -> Read:
        """Run a read of the log when its turn has come. It covers `offsets` at most. Raises its errors."""
        turn, thread, disk = _shared_turns()
        self.only.reset()  # the log may return without using it
        if self.slow:
            return await trio.to_thread.run_sync(read, limiter=thread)
        try:
            if offsets <= _FEW_OFFSETS:
                await trio.lowlevel.checkpoint()
                return read(nowait=True)
            async with turn:
                return read(nowait=True)
        except BlockingIOError:
            return await trio.to_thread.run_sync(read, limiter=disk)

    def note(self, offset: int, following: int, size: int, sent: TrafficMeter) -> None:
        """Count the last read. It began at `offset`, continues at `following`, and has `size` bytes."""
        if size:
            sent.add(self.only.passed, size, time.monotonic())
        if self._reports and following != offset:
            self._skipped += abs(following - offset) - self.only.passed
            self._offset = following - 1 if following > offset else following + 1
            self._timestamp = self.only.timestamp

    @property
    def deadline(self) -> float:
        """When the next report is due, on Trio's clock. Infinite while there is nothing to report."""
        if not self._skipped:
            return math.inf
        return self._reported if self._skipped >= REPORT_OFFSETS else self._reported + REPORT_SECONDS

    def report(self) -> bytes:
        """Return the frames of a report, or none if nothing was left out since the last one."""
        if not self._skipped:
            return b""
        report = api_pb2.Message(offset=self._offset, timestamp=self._timestamp, skipped=self._skipped)
        self._skipped, self._reported = 0, trio.current_time()
        return EMPTY_MESSAGE + message_frame(report.SerializeToString())
