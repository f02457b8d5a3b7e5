"""The periods in which a replica cannot prove that its partition has received and stored all NATS messages.

A subscription covers the time from its confirmation until the last answered PING was sent, because NATS
delivers all earlier messages before the PONG. Any other time is a gap, unless a complete standby fills it. A
gap is reported if the stream is known to get no-ack messages. Otherwise it is kept in the partition's record,
and reported when the first such message arrives.

Each intake has a `GapTracker` for its open gap. The server's `GapRecorder` keeps changes of the records
(`core/metadata/nats_gaps.py`) until the controller has committed them.

Invariants:
- An open gap is recorded when it ends, unless `discard` drops it.
- A partition's record is the one in the metadata, merged with the change that waits in the recorder.

Tests: tests/virtual/test_virtual_gaps.py.
"""

from __future__ import annotations

import logging
import math
import uuid
from itertools import islice

import trio

from liftbridge.broker.connections.gaps import DeliveryGap, DeliveryGapTracker
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.metadata.nats_gaps import NO_GAPS, Gap, GapRecord
from liftbridge.core.metadata.replica_operations import GapChange, RecordGapsOperation
from liftbridge.core.metadata.validation import RESERVED_NAMES
from liftbridge.core.replication.standby import MAX_SKEW
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.wakeup import Wakeup

# Messages and subscriptions need time to cross NATS, so a gap is this many ns wider at both ends.
GAP_MARGIN = 10**9
# With its default settings, NATS keeps a dead connection in its queue groups for up to this many ns.
DEAD_MEMBER_NS = 360 * 10**9
# If a leader keeps storing some messages during a gap, its successor could not detect the gap from the log.
# Such a gap is therefore recorded in advance, this many ns into the future.
RECORDED_AHEAD_NS = 60 * 10**9
CANNOT_WRITE = "its leader could not write"
LOST_NATS = "its leader had lost the connection to NATS"
NO_STANDBY = "no other replica was listening, or could be reached"
_EARLIER = "its leader was absent or could not store them, before the stream was known to get such messages"
MAX_CHANGES = 512  # in one operation
RETRY_DELAY = 0.5

logger = logging.getLogger("liftbridge.nats")


class GapTracker:
    """The open gap of one replica, and its access to the partition's record.

    Attributes:
        open: the gap that lasts until now, if any. Its `until_ns` is the earliest time at which it can end.
        ended_at: when the last gap was closed, on Trio's clock.
    """

    __slots__ = ("_is_shown", "_recorder", "_replica", "ended_at", "open")

    def __init__(self, replica: ReplicaLog, recorder: GapRecorder) -> None:
        self._replica = replica
        self._recorder = recorder
        self._is_shown = False
        self.open: Gap | None = None
        self.ended_at = -math.inf

    @property
    def record(self) -> GapRecord:
        return self._recorder.record_of(self._replica.stream, self._replica.metadata)

    @property
    def unreported(self) -> Gap | None:
        gap = self.record.unreported
        return None if gap is None else gap._replace(reason=_EARLIER)

    @property
    def is_hidden(self) -> bool:
        """Whether the log has grown during the open gap, so that a successor could not see where it began."""
        return self.open is not None and self._replica.log.last_timestamp > self.open.since_ns + GAP_MARGIN

    def begin(self, since_ns: int, reason: str, *, lasts_ns: int = 0) -> None:
        """Open a gap, or extend the open one. Internal streams get no messages from other programs."""
        stream = self._replica.stream
        now = self._replica.services.clock()
        if stream.name not in RESERVED_NAMES:
            gap = Gap(min(max(since_ns, stream.creation_ns), now), now + lasts_ns, reason)
            self.open = gap.extended(self.open)

    def discard(self) -> None:
        """Drop the open gap, because a standby has filled it or the next leader will detect it."""
        if self.open is not None:
            self.ended_at = trio.current_time()
        self.open = None
        self._is_shown = False

    def show(self) -> None:
        """Display the open gap, up to the present, in the status and the metrics."""
        if self.open is not None:
            self._show(self._until_now(self.open), is_new=not self._is_shown)
            self._is_shown = True

    def record_ahead(self, *, is_reported: bool) -> None:
        """Keep the open gap in the record while it lasts, in case this leader fails."""
        if self.open is None:
            return
        gap = self._until_now(self.open)
        record = self.record
        if not any(each is not None and each.contains(gap) for each in (record.reported, record.unreported)):
            gap = gap._replace(until_ns=gap.until_ns + RECORDED_AHEAD_NS)
            if is_reported:
                self._add(GapRecord(reported=gap))
            else:
                self.add_unreported(gap)

    def why_unheard(self) -> str:
        """Return why no standby could fill the open gap."""
        if self._replica.stream.group:
            cause = "NATS may not have given its share to other streams of the load-balance group"
            is_extended = self.open is not None and self.open.until_ns > self._replica.services.clock()
            return (
                f"{cause}; it needs up to six minutes to notice a dead connection" if is_extended else cause
            )
        if self._replica.metadata.readonly:
            return "it was made readonly meanwhile"
        return "it has only one replica" if len(self._replica.metadata.replicas) == 1 else NO_STANDBY

    def end(self, *, is_reported: bool, skips: bool = False, cause: str = "") -> None:
        """Record the open gap, if any. `cause` says why no standby has filled it.

        `skips` tells the standbys to forget what they hold, which could only be stored out of order. That
        includes earlier messages that NATS has delivered only to them, as over a broken route. They would
        have reported those after `MAX_SKEW`, so the gap then begins that much earlier.
        """
        if self.open is None:
            return
        if skips:
            self.begin(self.open.since_ns - int(MAX_SKEW * 1e9), self.open.reason)
        gap = self._until_now(self.open)
        if cause:
            gap = gap._replace(reason=f"{gap.reason}, and {cause}")
        if is_reported:
            self._report(gap, skips=skips, is_new=not self._is_shown)
        else:
            self.add_unreported(gap)
        self.discard()

    def report(self, since_ns: int, until_ns: int, reason: str) -> None:
        """Report a period in which no-ack messages are known to have been lost."""
        self._report(Gap(since_ns - GAP_MARGIN, until_ns, reason))

    def add_unreported(self, gap: Gap) -> None:
        self._add(GapRecord(unreported=gap._replace(reason="")))

    def report_unreported(self, *, skips: bool) -> None:
        """Report the record's unreported gap, now that the stream is known to get no-ack messages."""
        if (gap := self.unreported) is not None:
            self._report(gap, skips=skips)

    def show_recorded(self) -> None:
        """Display the last reported gap on this server too, because the one that reported it may be down."""
        if (gap := self._replica.metadata.gaps.reported) is not None:
            self._show(gap, is_new=False)

    async def wait_skips_committed(self) -> None:
        await self._recorder.wait_skips_committed(self._replica.stream, self._replica.metadata.id)

    def _until_now(self, gap: Gap) -> Gap:
        until = max(gap.until_ns, self._replica.services.clock() + GAP_MARGIN)
        return Gap(gap.since_ns - GAP_MARGIN, until, gap.reason)

    def _report(self, gap: Gap, *, skips: bool = False, is_new: bool = True) -> None:
        self._as_shown(gap).log()
        self._show(gap, is_new=is_new)
        self._add(GapRecord(reported=gap, skips=self.record.skips + 1 if skips else 0))

    def _show(self, gap: Gap, *, is_new: bool) -> None:
        self._recorder.tracker.show(self._as_shown(gap), is_new=is_new)

    def _as_shown(self, gap: Gap) -> DeliveryGap:
        """Cut off what was recorded ahead. Only a load-balance group is known to miss future messages."""
        replica = self._replica
        if not replica.stream.group and gap.since_ns < (now := replica.services.clock()):
            gap = gap._replace(until_ns=min(gap.until_ns, now + GAP_MARGIN))
        return DeliveryGap(gap, (replica.stream.name, replica.metadata.id))

    def _add(self, change: GapRecord) -> None:
        self._recorder.add(self._replica.stream, self._replica.metadata, change)


class GapRecorder:
    """The changes to gap records that this server has yet to commit. Call `run`.

    Attributes:
        tracker: shows reported gaps in the status and the metrics.
    """

    def __init__(self, controller: MetadataController, tracker: DeliveryGapTracker) -> None:
        self.tracker = tracker
        self._controller = controller
        self._pending: dict[uuid.UUID, dict[int, GapRecord]] = {}
        self._changed = Wakeup()
        self._committed = Wakeup()

    def record_of(self, stream: StreamRecord, partition: PartitionRecord) -> GapRecord:
        pending = self._pending.get(stream.stream_id, {}).get(partition.id)
        return partition.gaps if pending is None else partition.gaps.merged(pending)

    def add(self, stream: StreamRecord, partition: PartitionRecord, change: GapRecord) -> None:
        """Merge a change into the record of a partition."""
        record = self.record_of(stream, partition)
        if record.merged(change) == record:
            return
        pending = self._pending.setdefault(stream.stream_id, {})
        pending[partition.id] = pending.get(partition.id, NO_GAPS).merged(change)
        self._changed.set()

    def forget_stream(self, stream_id: uuid.UUID) -> None:
        self._pending.pop(stream_id, None)

    async def wait_skips_committed(self, stream: StreamRecord, partition_id: int) -> None:
        """Wait until the metadata records that the leader has skipped messages.

        A standby that is elected afterwards knows that it must not store them.
        """
        while self._pending.get(stream.stream_id, {}).get(partition_id, NO_GAPS).skips:
            await self._committed.wait()

    async def run(self) -> None:
        """Commit the changes, until cancelled."""
        while True:
            while not self._pending:
                await self._changed.wait()
            try:
                await self._commit_some()
            except MetadataError as error:
                logger.debug("gaps are not recorded yet: %s", error.text)
                await trio.sleep(RETRY_DELAY)

    async def _commit_some(self) -> None:
        waiting = (
            GapChange(stream_id, partition_id, record)
            for stream_id, records in self._pending.items()
            for partition_id, record in records.items()
        )
        changes = tuple(islice(waiting, MAX_CHANGES))
        await self._controller.propose(RecordGapsOperation(changes))
        for change in changes:
            records = self._pending.get(change.stream_id, {})
            if records.get(change.partition) is change.gaps:
                del records[change.partition]
            if not records:
                self.forget_stream(change.stream_id)
        self._committed.wake()
