"""Decides which parts of a requested period a read may lack.

Every source of messages describes a partition as an `Inventory`: the offsets that it lacks, and marks that
relate offsets to times. Only `find_uncovered` turns that into periods, for all readers.

| source | its inventory comes from |
|---|---|
| a leader | `broker/partitions/reading/inventory.py` |
| a data directory | `tables/directory_inventory.py` |
| a backup file | `backup/file_inventory.py` |
| backups in object storage | `backup/objects/history.py` |

Nobody records the times of missing messages. An uncovered period therefore extends to the nearest marks, and
it may have had no messages at all. Offsets that compaction, expiry or an erasure has emptied are not missing.
The exception is the history in a bucket, which keeps messages beyond their expiry if a backup has read them.

Invariant: a period counts as covered only if the marks prove that no missing offset belongs to it.

Tests: tests/protocol/test_coverage.py, tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

import enum
import logging
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field, replace
from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple

from liftbridge.util.formatting import time_as_text

if TYPE_CHECKING:
    from liftbridge.proto import cluster_pb2

EARLIEST = -(1 << 63)
LATEST = (1 << 63) - 1
ALL_OFFSETS = range(LATEST)

# Programs that read messages configure this logger.
logger = logging.getLogger("liftbridge.client")


class Cause(enum.Enum):
    """Why messages are missing. Programs see the name in lower case, and people the value."""

    REMOVED = "older messages have been removed, for example by retention or a purge"
    LOST = "messages were lost to a damaged disk, or removed before a mirror or a backup had copied them"
    UNCLEAN_ELECTION = "an unclean election or a recovery may have lost messages"
    UNCOMMITTED = "its messages are not committed yet; see `liftbridge cluster status`"
    MIRROR_LAGS = "the stream is a mirror, and had not copied these messages yet"
    NOT_IN_DIRECTORY = (
        "the directory is a copy, or its server is stopped or behind, so it may lack later messages; read "
        "them from a running server"
    )
    NOT_KEPT = "the kept backups do not reach back that far"
    BETWEEN_BACKUPS = "retention or a purge has removed messages between two backups"
    EXPIRED = "messages expired before a backup could copy them"
    OVERTAKEN = "retention or a purge has removed messages while the backup was reading"
    NOT_BACKED_UP = "its messages were stored or committed later than the backup"
    NOT_READ = "the last backup lacks the stream, or could not read the partition"
    MISSED_DELETIONS = (
        "compaction has removed deletions between two backups, so only the later one is used; read the "
        "earlier one by its number for the values that were deleted or replaced since"
    )
    TRUNCATED = (
        "the partition has lost its newest messages, and others may have their offsets; read an earlier "
        "backup by its number for the lost ones"
    )
    RECREATED = "the stream was recreated then; end the read earlier to get the messages of its predecessor"
    UNKNOWN = "the servers could not be asked whether messages are missing"

    @property
    def label(self) -> str:
        return self.name.lower()

    @classmethod
    def of(cls, label: str) -> Cause:
        """Return the cause with a label. One that a later release has added counts as a loss."""
        return cls.__members__.get(label.upper(), cls.LOST)


# A period without a start begins with the oldest message. These concern it only if it ends before that one.
# It does not ask for expired messages either, unless they may still have existed at its end.
_BEFORE_THE_OLDEST = (Cause.REMOVED, Cause.NOT_KEPT, Cause.RECREATED, Cause.EXPIRED)
# A period without an end ends with the source. With these, the read ends earlier than that.
_CUT_SHORT = (Cause.NOT_READ, Cause.UNCOMMITTED)


@dataclass(frozen=True, slots=True)
class UncoveredPeriod:
    """A part of the requested period in which the messages of a partition may be missing."""

    stream: str
    partition: int
    since: int
    """The start, in ns since the epoch."""
    until: int
    """The end, in ns since the epoch."""
    reason: str
    """Why messages may be missing, for people."""
    cause: str = ""
    """The same for programs, such as `removed` or `lost`. Later versions may add names."""


@dataclass(frozen=True)
class Period:
    """The times that a read asks for, in ns since the epoch. Both are inclusive."""

    since: int = EARLIEST
    until: int = LATEST

    @property
    def has_start(self) -> bool:
        return self.since != EARLIEST

    @property
    def has_end(self) -> bool:
        return self.until != LATEST

    @property
    def is_bounded(self) -> bool:
        """Whether the read names a time at all. Otherwise it asks for whatever the source has."""
        return self.has_start or self.has_end


class TimeMark(NamedTuple):
    """The fact that messages below an offset are not newer than a time, and all others are not older."""

    offset: int
    time: int


def marks_of_message(offset: int, timestamp: int) -> list[TimeMark]:
    return [TimeMark(offset, timestamp), TimeMark(offset + 1, timestamp)]


class MissingOffsets(NamedTuple):
    """Offsets whose messages a source lacks."""

    cause: Cause
    offsets: range


class ReplacedMessages(NamedTuple):
    """Messages between two times that may be missing, although other messages have taken their offsets."""

    cause: Cause
    after: int = EARLIEST
    before: int = LATEST


@dataclass
class Inventory:
    """What a source knows about one partition.

    Attributes:
        end: the offset from which on the source has no messages.
        beyond_end: why there may be messages from `end` on, or None if the source is the end of the stream.
    """

    stream: str
    partition: int
    end: int = 0
    beyond_end: Cause | None = None
    missing: list[MissingOffsets] = field(default_factory=list)
    marks: list[TimeMark] = field(default_factory=list)
    replaced: list[ReplacedMessages] = field(default_factory=list)

    @classmethod
    def decode(cls, stream: str, message: cluster_pb2.PartitionInventory) -> Inventory:
        """Return the inventory that a leader has reported, for a reader that waits for commits."""
        return cls(
            stream,
            message.partition,
            message.next,
            Cause.MIRROR_LAGS if message.is_mirror else None,
            [MissingOffsets(Cause.of(each.cause), range(each.first, each.next)) for each in message.missing],
            [TimeMark(each.offset, each.time) for each in message.marks],
            [ReplacedMessages(Cause.of(each.cause), each.after, each.before) for each in message.replaced],
        )

    def encode_into(self, message: cluster_pb2.PartitionInventory) -> None:
        message.partition = self.partition
        message.next = self.end
        message.is_mirror = self.beyond_end is Cause.MIRROR_LAGS
        for cause, offsets in self.missing:
            message.missing.add(cause=cause.label, first=offsets.start, next=offsets.stop)
        for offset, time in self.marks:
            message.marks.add(offset=offset, time=time)
        for cause, after, before in self.replaced:
            message.replaced.add(cause=cause.label, after=after, before=before)


def find_uncovered(
    inventory: Inventory, period: Period, offsets: range = ALL_OFFSETS
) -> list[UncoveredPeriod]:
    """Return the parts of a period in which a read of `offsets` may lack messages, oldest first."""
    if not period.is_bounded:
        return []
    missing = list(inventory.missing)
    if inventory.beyond_end is not None and (period.has_end or inventory.beyond_end in _CUT_SHORT):
        missing.append(MissingOffsets(inventory.beyond_end, range(inventory.end, LATEST)))
    timeline = _Timeline(inventory.marks)
    spans = [
        (cause, *timeline.around(asked))
        for cause, lacked in missing
        if (asked := range(max(lacked.start, offsets.start), min(lacked.stop, offsets.stop)))
    ]
    first_time, last_time = timeline.around(offsets)
    spans += (
        each
        for each in inventory.replaced
        if (offsets.start <= 0 or each.before >= first_time) and each.after <= last_time
    )
    return [
        UncoveredPeriod(
            inventory.stream,
            inventory.partition,
            max(after, period.since),
            min(before, period.until),
            cause.value,
            cause.label,
        )
        for cause, after, before in sorted(spans, key=lambda span: span[1:])
        if after < period.until and before > period.since
        if period.has_start or cause not in _BEFORE_THE_OLDEST or before > period.until
    ]


class _Timeline:
    """The marks of a partition, arranged for searches by offset."""

    def __init__(self, marks: Iterable[TimeMark]) -> None:
        ordered = sorted(marks)
        times = [mark.time for mark in ordered]
        self._offsets = [mark.offset for mark in ordered]
        self._newest_up_to = list(accumulate(times, max, initial=EARLIEST))
        self._oldest_from = list(accumulate(reversed(times), min, initial=LATEST))[::-1]

    def around(self, offsets: range) -> tuple[int, int]:
        """Return the times between which the messages at some offsets were stored."""
        after = self._newest_up_to[bisect_right(self._offsets, offsets.start)]
        before = self._oldest_from[bisect_left(self._offsets, offsets.stop)]
        return min(after, before), max(after, before)  # marks contradict each other if a clock was set back


def by_partition(
    periods: Iterable[UncoveredPeriod],
) -> defaultdict[tuple[str, int], tuple[UncoveredPeriod, ...]]:
    """Group periods by their stream and partition."""
    grouped = defaultdict[tuple[str, int], tuple[UncoveredPeriod, ...]](tuple)
    for period in periods:
        grouped[period.stream, period.partition] += (period,)
    return grouped


def describe_uncovered(periods: Iterable[UncoveredPeriod]) -> Iterator[tuple[str, list[UncoveredPeriod]]]:
    """Yield sentences for people, each with its periods. Those that overlap for one reason share one."""
    groups: list[tuple[UncoveredPeriod, list[UncoveredPeriod]]] = []
    for period in sorted(periods, key=lambda each: (each.stream, each.reason, each.since)):
        if groups and _overlaps(groups[-1][0], period):
            merged, members = groups[-1]
            groups[-1] = replace(merged, until=max(merged.until, period.until)), members
        else:
            groups.append((period, []))
        groups[-1][1].append(period)
    for merged, members in sorted(groups, key=lambda group: (group[0].stream, group[0].since)):
        since = "the beginning" if merged.since == EARLIEST else time_as_text(merged.since or 1)
        until = "the end" if merged.until == LATEST else time_as_text(merged.until)
        verb = "may not be" if merged.cause == Cause.UNKNOWN.label else "is not"
        where = f"{_partitions_text({each.partition for each in members})} of stream {merged.stream!r}"
        yield f"the period from {since} to {until} {verb} covered in {where}: {merged.reason}", members


def _overlaps(earlier: UncoveredPeriod, later: UncoveredPeriod) -> bool:
    return (earlier.stream, earlier.reason) == (later.stream, later.reason) and later.since <= earlier.until


def _partitions_text(partitions: set[int]) -> str:
    numbers = sorted(partitions)
    if len(numbers) == 1:
        return f"partition {numbers[0]}"
    if len(numbers) > 2 and numbers[-1] - numbers[0] == len(numbers) - 1:
        return f"partitions {numbers[0]} to {numbers[-1]}"
    return f"partitions {', '.join(map(str, numbers))}"


def log_uncovered(periods: Iterable[UncoveredPeriod]) -> None:
    """Log warnings whose records also have the periods as dictionaries, in the attribute `uncovered`."""
    for text, described in describe_uncovered(periods):
        logger.warning("%s", text, extra={"uncovered": list(map(asdict, described))})
