"""Merges the manifests of successive backups into one, which has the messages of a period.

Each offset is taken from the oldest backup that has it, because retention, purges and compaction only remove
messages. A later backup replaces what it can still read if the partition has lost its newest messages, or if
an older object is missing from the storage. Settings and consumer state come from the last complete backup
before the end of the period. The objects may have erased messages (`erasures.py`). This module does no I/O.

Invariants:
- A stream's history holds backups of only one stream of that name: the last one created before the end.
- The last offsets of a partition's objects ascend. Objects may overlap, and a reader skips what it has had.
- A partition takes messages from later backups until its marks prove that it has reached the end of the
  period. The times of backups choose only the settings and the consumer state.
- The inventories list all offsets that no backup has read. `protocol/coverage.py` turns them into periods.

Tests: tests/cli/transfer/test_backup_history.py, tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import dropwhile, takewhile
from operator import attrgetter

from liftbridge.backup.file_inventory import recorded_inventories
from liftbridge.backup.objects.manifest import BackupManifest
from liftbridge.core.offset_ranges import without
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.coverage import (
    EARLIEST,
    Cause,
    Inventory,
    MissingOffsets,
    Period,
    ReplacedMessages,
    TimeMark,
)
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX

_last_offset = attrgetter("last_offset")

IsStored = Callable[[backup_pb2.StoredObject], bool]
"""Tells whether an object exists in the storage."""


class _PartitionHistory:
    """The objects of one partition in all backups so far.

    Attributes:
        stored: the merged entry. Its `next_offset` is -1 until a backup could read the partition.
        end: the offset up to which backups have read the partition.
        is_current: whether the last backup that was added could read all of it.
    """

    def __init__(self, first: backup_pb2.StoredPartition, is_stored: IsStored) -> None:
        self.stored = backup_pb2.StoredPartition(
            stream=first.stream,
            partition=first.partition,
            first_offset=first.first_offset,
            next_offset=-1,
            truncations=first.truncations,
            missed_deletions=first.missed_deletions,
        )
        self.end = 0
        self.is_current = False
        self._is_stored = is_stored
        self._lost: list[range] = []  # the offsets of objects that the storage lacks
        self._missing: list[MissingOffsets] = []  # offsets that were gone before a backup read them
        self._given_up: set[tuple[int, int]] = set()
        self._replaced: dict[tuple[Cause, int], ReplacedMessages] = {}
        self._marks: set[TimeMark] = set()  # besides those of the objects
        self._assumed_end: TimeMark | None = None  # the end and the time of a backup without an inventory
        self._is_mirror = False

    def has_reached(self, time: int) -> bool:
        """Return whether it is proven that later backups have no further message up to a time."""
        objects = self.stored.objects
        return bool(objects and objects[-1].newest_time > time) or any(
            mark.time >= time for mark in self._marks
        )

    def needs(self, new: backup_pb2.StoredPartition, until: int) -> bool:
        """Return whether an entry in a backup after the period may add messages up to its end."""
        if self.has_reached(until):
            return False
        # An entry that replaces messages is not used on the mere chance that an older release missed some.
        is_assumed_complete = self._assumed_end is not None and self._assumed_end.time >= until
        return not (is_assumed_complete and self._is_rewritten_in(new))

    def is_unchanged_in(self, new: backup_pb2.StoredPartition) -> bool:
        return new.next_offset == self.end and not self._is_rewritten_in(new)

    def _is_rewritten_in(self, new: backup_pb2.StoredPartition) -> bool:
        stored = self.stored
        return (new.truncations, new.missed_deletions) != (stored.truncations, stored.missed_deletions)

    def add(
        self, manifest: BackupManifest, new: backup_pb2.StoredPartition, recorded: Inventory | None
    ) -> None:
        """Add the partition's entry in the next backup, and the inventory that this has `recorded`."""
        stored = self.stored
        if new.missed_deletions != stored.missed_deletions and stored.objects:
            after = stored.objects[0].first_time - 1
            self._record_replaced(ReplacedMessages(Cause.MISSED_DELETIONS, after, manifest.summary.created))
            self._end_before(0)
        elif new.truncations != stored.truncations:
            self._truncate(new, new.objects[0].first_offset if new.objects else manifest.end_of(new))
        elif lost := [offsets for offsets in self._lost if offsets.stop > new.first_offset]:
            self._end_before(max(lost[0].start, new.first_offset))
        stored.truncations = new.truncations
        stored.missed_deletions = new.missed_deletions
        stored.compacted |= new.compacted
        self._append(manifest, new)
        self._add_evidence(manifest, new, recorded)

    def _record_replaced(self, replaced: ReplacedMessages) -> None:
        self._replaced[replaced.cause, replaced.after] = replaced

    def _truncate(self, new: backup_pb2.StoredPartition, first_read: int) -> None:
        """Make room for the objects of the backup after a truncation, and record which ones they replace."""
        first = max(new.first_offset, first_read)
        reused = {each.name for each in new.objects}
        overlapping = (each for each in self.stored.objects if each.last_offset >= first)
        if replaced := [each for each in overlapping if each.name not in reused]:
            after, before = replaced[0].first_time - 1, replaced[-1].newest_time + 1
            self._record_replaced(ReplacedMessages(Cause.TRUNCATED, after, before))
        self._end_before(first)

    def _append(self, manifest: BackupManifest, new: backup_pb2.StoredPartition) -> None:
        stored = self.stored
        for first, next_offset in [(0, new.first_offset), *((gap.first, gap.next) for gap in new.overtaken)]:
            if missing := range(max(first, self.end), next_offset):
                cause = Cause.BETWEEN_BACKUPS if missing.start else Cause.NOT_KEPT
                self._missing.append(MissingOffsets(cause, missing))
        for expired in new.expired:
            if missing := range(max(expired.first, self.end), expired.next):
                self._missing.append(MissingOffsets(Cause.EXPIRED, missing))
        if not stored.objects:
            stored.first_offset = new.first_offset
        last = stored.objects[-1].last_offset if stored.objects else -1
        for added in new.objects[bisect_right(new.objects, last, key=_last_offset) :]:
            stored.objects.append(added)
            if not self._is_stored(added):
                self._lost.append(range(added.first_offset, added.last_offset + 1))
        self.end = max(self.end, manifest.end_of(new))
        if new.next_offset >= 0:
            stored.next_offset = max(self.end, new.next_offset)
        self.is_current = manifest.is_whole(new)

    def _add_evidence(
        self, manifest: BackupManifest, new: backup_pb2.StoredPartition, recorded: Inventory | None
    ) -> None:
        """Add what a backup knows about lost offsets, and about the times up to which it is complete."""
        if recorded is not None:
            self._marks.update(mark for mark in recorded.marks if mark.offset <= self.end)
            lost = (offsets for cause, offsets in recorded.missing if cause is Cause.LOST)
            self._given_up.update((offsets.start, offsets.stop) for offsets in lost)
            for replaced in recorded.replaced:
                self._record_replaced(replaced)
        if not self.is_current:
            return
        self._is_mirror = bool(new.mirror_time)
        self._assumed_end = None
        if self._is_mirror:
            newest = self.stored.objects[-1].newest_time if self.stored.objects else EARLIEST
            if max(new.mirror_time, newest) > 1:
                self._marks.add(TimeMark(self.end, max(new.mirror_time, newest)))
        elif recorded is None:
            self._assumed_end = TimeMark(self.end, manifest.summary.created)

    def _end_before(self, offset: int) -> None:
        """Leave out the messages from an offset on."""
        objects = self.stored.objects
        del objects[bisect_left(objects, offset, key=_last_offset) + 1 :]
        if objects and objects[-1].last_offset >= offset:
            is_needed = objects[-1].first_offset < offset and (
                len(objects) == 1 or objects[-2].last_offset < offset - 1
            )
            if is_needed:
                objects[-1].last_offset = offset - 1
            else:
                del objects[-1]
        self.end = min(self.end, offset)
        self._lost = [range(lost.start, min(lost.stop, offset)) for lost in self._lost if lost.start < offset]
        self._missing = [missing for missing in self._missing if missing.offsets.start < offset]
        self._marks = {mark for mark in self._marks if mark.offset <= offset}

    def inventory(self) -> Inventory:
        stored = self.stored
        beyond_end = Cause.MIRROR_LAGS if self._is_mirror else Cause.NOT_BACKED_UP
        inventory = Inventory(
            stored.stream,
            stored.partition,
            self.end,
            beyond_end if self.is_current else Cause.NOT_READ,
            list(self._missing),
            list(self._marks),
            list(self._replaced.values()),
        )
        if self._assumed_end is not None and self._assumed_end.offset <= self.end:
            inventory.marks.append(self._assumed_end)
        saved = []  # a backup may have read messages before the cluster lost them
        for each in stored.objects:
            end = each.last_offset + 1
            inventory.marks += TimeMark(each.first_offset, each.first_time), TimeMark(end, each.newest_time)
            if each.messages >= end - each.first_offset:
                saved.append((each.first_offset, end))
        inventory.missing += (
            MissingOffsets(Cause.LOST, range(*lost)) for lost in without(self._given_up, saved)
        )
        return inventory


class _StreamHistory:
    """The backups of one stream.

    Attributes:
        source: the backup that supplies its settings and consumer state.
        has_ended: whether the last backup that was added lacks it.
    """

    def __init__(self, name: str, first: BackupManifest, *, has_predecessor: bool) -> None:
        self.name = name
        self.source = first
        self.created = first.streams[name].created
        self.has_predecessor = has_predecessor
        self.has_ended = False
        self.partitions: dict[int, _PartitionHistory] = {}

    def is_in(self, manifest: BackupManifest) -> bool:
        stream = manifest.streams.get(self.name)
        is_deleted = any(gap.deleted and gap.stream == self.name for gap in manifest.gaps)
        return stream is not None and stream.created == self.created and not is_deleted

    def add(self, manifest: BackupManifest, is_stored: IsStored, until: int | None = None) -> None:
        """Add a backup. With `until`, partitions that are complete up to that time ignore it."""
        recorded = recorded_inventories(manifest.streams[self.name])
        for number, new in manifest.partitions.get(self.name, {}).items():
            if number not in self.partitions and until is None:
                self.partitions[number] = _PartitionHistory(new, is_stored)
            partition = self.partitions.get(number)
            if partition is not None and (until is None or partition.needs(new, until)):
                partition.add(manifest, new, recorded.get(number))

    def has_all_messages_with(self, manifest: BackupManifest, until: int) -> bool:
        """Return whether the backups before a later one have no message up to a time that this one lacks."""
        if not self.is_in(manifest):
            return self.has_ended
        entries = manifest.partitions.get(self.name, {})
        return all(
            partition.has_reached(until) or (number in entries and partition.is_unchanged_in(entries[number]))
            for number, partition in self.partitions.items()
        )

    def add_to(self, merged: BackupManifest) -> None:
        name = self.name
        stream = merged.streams[name] = self.source.streams[name]
        definition = api_pb2.CreateStreamRequest.FromString(stream.definition)
        definition.partitions = max(definition.partitions, max(self.partitions, default=0) + 1)
        stream.definition = definition.SerializeToString()
        merged.state[name] = list(self.source.state.get(name, ()))
        merged.partitions[name] = {}
        merged.gaps += [gap for gap in self.source.gaps if gap.stream == name]
        for number, partition in sorted(self.partitions.items()):
            merged.partitions[name][number] = partition.stored


class BackupHistory:
    """The streams in successive backups.

    Call `add` for the backups up to the first complete one after the period, and then `add_later` for the
    rest, always from the oldest to the newest.

    Arguments:
        names: the streams that the reader asks for. They are kept even if they were deleted during the
            period. If this is empty, the reader asks for all streams that existed at its end.
    """

    def __init__(self, period: Period, names: Collection[str], is_stored: IsStored) -> None:
        self._period = period
        self._names = names
        self._is_stored = is_stored
        self._streams: dict[str, _StreamHistory] = {}
        self._current: set[str] = set()
        self._summary = backup_pb2.Summary()

    def add(self, manifest: BackupManifest) -> None:
        is_base = manifest.summary.complete and manifest.summary.created <= self._period.until
        self._summary = manifest.summary
        if is_base:
            self._current.clear()
        for known in self._streams.values():
            for partition in known.partitions.values():
                partition.is_current = False
        for name in sorted(manifest.streams):  # a stream precedes its dead letters
            stream = self._streams.get(name)
            if stream is None or stream.created != manifest.streams[name].created:
                if not self._has_existed(name, manifest, is_successor=stream is not None):
                    continue
                stream = _StreamHistory(name, manifest, has_predecessor=stream is not None)
                self._streams[name] = stream
                self._current.add(name)
            elif not stream.is_in(manifest):
                continue
            elif is_base or (manifest.summary.complete and not stream.source.summary.complete):
                stream.source = manifest
                self._current.add(name)
            stream.add(manifest, self._is_stored)

    def _has_existed(self, name: str, manifest: BackupManifest, *, is_successor: bool) -> bool:
        """Return whether a stream that no earlier backup has belongs to the period."""
        until = self._period.until
        if manifest.streams[name].created <= until:
            return True
        if is_successor:
            return False
        # A restored stream has messages from before its creation.
        partitions = manifest.partitions.get(name, {}).values()
        if any(each.objects[0].first_time <= until for each in partitions if each.objects):
            return True
        # Queues that come from this backup refer to its dead letters.
        parent = self._streams.get(name.removesuffix(DEAD_LETTER_SUFFIX))
        return parent is not None and parent.source is manifest

    def may_skip_to(self, manifest: BackupManifest) -> bool:
        """Return whether the backups before a later one add no messages of the period."""
        return all(stream.has_all_messages_with(manifest, self._period.until) for stream in self._requested())

    def add_later(self, manifest: BackupManifest) -> None:
        """Add those messages of the period from a later backup that earlier ones could not read."""
        for stream in self._requested():
            stream.has_ended = not stream.is_in(manifest)
            if not stream.has_ended:
                stream.add(manifest, self._is_stored, self._period.until)

    def _requested(self) -> Iterator[_StreamHistory]:
        for name, stream in self._streams.items():
            if is_or_follows(name, self._names) if self._names else name in self._current:
                yield stream

    def merged(self) -> BackupManifest:
        """Return a manifest of the streams. Its objects may also have messages outside the period."""
        merged = BackupManifest(summary=self._summary)
        for name, stream in sorted(self._streams.items()):
            if name in self._current or is_or_follows(name, self._names):
                stream.add_to(merged)
        merged.header = backup_pb2.Header(streams=list(merged.streams))
        return merged

    def inventories(self) -> Iterator[Inventory]:
        """Yield the inventory of each partition of the requested streams."""
        for stream in self._requested():
            definition = api_pb2.CreateStreamRequest.FromString(stream.source.streams[stream.name].definition)
            for number in sorted({*stream.partitions, *range(definition.partitions)}):
                partition = stream.partitions.get(number)
                unread = Inventory(stream.name, number, beyond_end=Cause.NOT_READ)
                inventory = unread if partition is None else partition.inventory()
                if stream.has_predecessor:
                    inventory.replaced.append(ReplacedMessages(Cause.RECREATED, before=stream.created))
                yield inventory

    def warnings(self) -> Iterator[str]:
        """Yield what a reader should know besides the uncovered periods."""
        for stream in self._requested():
            if self._period.has_start and any(each.stored.compacted for each in stream.partitions.values()):
                yield (
                    f"stream {stream.name!r} is compacted, so its history lacks the values that compaction "
                    "has removed before a backup read them"
                )


def is_or_follows(name: str, streams: Collection[str]) -> bool:
    """Return whether a stream is one of `streams`, or may be the dead-letter stream of one."""
    parent = name.removesuffix(DEAD_LETTER_SUFFIX)
    return name in streams or (parent != name and is_or_follows(parent, streams))


def objects_in(
    objects: Iterable[backup_pb2.StoredObject], period: Period
) -> Sequence[backup_pb2.StoredObject]:
    """Return those of a partition's objects that a read of a period needs.

    Like a subscription, the read begins at the first message that is not older than the period, and ends
    before the first that is newer.
    """
    before_end = takewhile(lambda each: each.first_time <= period.until, objects)
    return list(dropwhile(lambda each: each.newest_time < period.since, before_end))
