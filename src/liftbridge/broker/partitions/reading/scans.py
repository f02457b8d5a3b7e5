"""The state of a subscription with a filter: its reads, and the reports of its position.

An unfiltered subscription is paced by its client, but a filtered one may read for minutes without sending
anything. Its reads are therefore short, and all filtered subscriptions together make only one read per event
loop iteration. A filter with many comparisons reads in a worker thread instead.

The position also advances over messages that the filter skips. A client that sets `reportSkipped` is sent
this position in a report: an empty message, and a message with `skipped`, `offset` and `timestamp`.

Invariants:
- A report follows all messages up to its offset.
- Skipped messages are reported after `REPORT_SECONDS` or `REPORT_OFFSETS`, before a gap, and before the end.
  Reports to many readers at the end of a partition may take longer (`live.py`).

Tests: tests/system/server/test_server_filters.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from liftbridge._log import RecordFilter
from liftbridge.broker.partitions.reading.frame_cache import Read
from liftbridge.broker.partitions.reading.read_limits import read_limits
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.log import LogOptions
from liftbridge.log.search import FilteredLogReader
from liftbridge.native._replication import REPORT_OFFSETS, FilteredScanBase
from liftbridge.net.poller import run_in_thread
from liftbridge.net.rpc import NonblockingResponseSender, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.filters import FILTER_CONFIRMED_HEADER, SubscriptionFilter
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, message_frame
from liftbridge.protocol.reasons import Reason

REPORT_SECONDS = 1.0
# A filter with more comparisons per message than this runs in a thread, because one large batch could block
# the event loop for many milliseconds.
_MAX_LOOP_COMPARISONS = 16
# Reads of at most this many offsets bypass the shared lock, so subscribers at the end of a log do not wait
# for each other.
_FEW_OFFSETS = 64


def scan_of(
    request: api_pb2.SubscribeRequest, options: LogOptions, stream: StreamRecord
) -> FilteredScan | None:
    """Return the scan for a request, or None if it has no filter. Raises RpcFailedError."""
    has_filter = request.subjects or request.keys or request.headers or request.headerNames
    has_placeholders = request.forCopy and options.compact
    if not (has_filter or request.newestOnly or has_placeholders):
        return None
    if request.newestOnly and not request.reverse:
        raise rpc_error(Reason.INVALID_ARGUMENT, "newestOnly searches from the end; set reverse, too")
    try:
        message_filter = SubscriptionFilter.of_request(request)
    except ValueError as error:
        raise rpc_error(Reason.INVALID_ARGUMENT, str(error)) from error
    partition = request.partition if len(stream.partitions) > 1 and not stream.shares_subjects else None
    scan = FilteredScan(
        message_filter, partition, reports=request.reportSkipped, newest_only=request.newestOnly
    )
    if request.newestOnly:
        # A lookup of a deleted key must not return an older value that compaction has yet to remove.
        by_key = options.compact and bool(message_filter.keys) and b"" not in message_filter.keys
        scan.only.keep_newest(expired_deletes=by_key, tombstone_deletes=by_key and options.tombstones)
    elif has_placeholders:
        scan.only.keep_placeholders()
        scan.is_indexable = False  # the index does not see expired messages
    return scan


class FilteredScan(FilteredScanBase):
    """The read state of one subscription that has a filter.

    The base class (`native/replication/delivery.pxi`) counts what each read has skipped.

    Attributes:
        only: the filter for reads of the log.
        search: reads the log with that filter.
        slow: whether its reads must not run in the event loop.
        is_indexable: whether it can wait for new messages as a watcher.
        reports: whether the client wants position reports.
        newest_only: whether it ends at the first message that matches the filter.
    """

    CONFIRMATION = ((FILTER_CONFIRMED_HEADER, "1"),)
    """The response metadata that confirms to the client that the filter is applied."""

    def __init__(
        self,
        message_filter: SubscriptionFilter,
        partition: int | None = None,
        *,
        reports: bool,
        newest_only: bool = False,
    ) -> None:
        self.only = RecordFilter(*message_filter.encoded(partition))
        self.search = FilteredLogReader(
            self.only, skips=bool(message_filter.subjects or message_filter.keys), keys=message_filter.keys
        )
        self.slow = self.only.comparisons > _MAX_LOOP_COMPARISONS
        self.is_indexable = bool(message_filter.subjects or message_filter.keys)
        self.newest_only = newest_only
        self.reports = reports
        self._reported = trio.current_time()

    async def read(self, read: Callable[..., Read], offsets: int) -> Read:
        """Run a log read of at most `offsets` offsets, sharing the event loop fairly with other scans."""
        limits = read_limits()
        self.only.reset()  # a read may return without using the filter, leaving stale counts
        if self.slow:
            return await run_in_thread(read, limiter=limits.slow_filters)
        try:
            if offsets <= _FEW_OFFSETS:
                await trio.lowlevel.checkpoint()
                return read(nowait=True)
            async with limits.event_loop:
                return read(nowait=True)
        except BlockingIOError:
            return await run_in_thread(read, limiter=limits.filtered_reads)

    @property
    def has_skipped(self) -> bool:
        """Whether there is something to report."""
        return self._skipped > 0

    @property
    def deadline(self) -> float:
        """When skipped messages must next be reported, on Trio's clock. Infinite if there are none."""
        if not self._skipped:
            return math.inf
        return self._reported if self._skipped >= REPORT_OFFSETS else self._reported + REPORT_SECONDS

    def report(self) -> bytes:
        """Return gRPC frames that tell the client how far the filter has read, or b"" if no messages were
        skipped since the last report."""
        if not self._skipped:
            return b""
        frames = self._encode_report()
        self._on_reported()
        return frames

    def report_at_once(self, outlet: NonblockingResponseSender) -> bool:
        """Send a report if the outlet takes it. Otherwise return False, and make the report due."""
        if is_sent := outlet.send_at_once(self._encode_report()):
            self._on_reported()
        else:
            self._reported = -math.inf
        return is_sent

    def _on_reported(self) -> None:
        self._skipped = 0
        self._reported = trio.current_time()

    def _encode_report(self) -> bytes:
        report = api_pb2.Message(offset=self._offset, timestamp=self._timestamp, skipped=self._skipped)
        return EMPTY_MESSAGE + message_frame(report.SerializeToString())
