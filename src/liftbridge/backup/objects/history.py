"""Merges the manifests of successive backups into one, which has the messages of a period.

Each offset is taken from the oldest backup that has it, because retention, purges and compaction only remove
messages. A later backup replaces what it can still read if the partition has lost its newest messages, if it
cannot list all erasures, or if an older object is missing from the storage. Settings and consumer state come
from the last complete backup before the end of the period. This module does no I/O.

Invariants:
- A stream's history holds backups of only one stream of that name: the last one created before the end.
- The last offsets of a partition's objects ascend. Objects may overlap, and a reader skips what it has had.
- An erasure that any added backup lists applies to all messages, including those of much older backups.
- Offsets that no backup has read are reported as uncovered periods.

Tests: tests/cli/transfer/test_backup_history.py.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import dropwhile, takewhile
from operator import attrgetter

from liftbridge.backup.coverage import BACKUP_ENDS
from liftbridge.backup.objects.manifest import BackupManifest
from liftbridge.core.metadata.erasures import KEPT, keys_at
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.coverage import EARLIEST, LATEST, Period, UncoveredPeriod
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX

_NOT_KEPT = "the kept backups do not reach back that far"
_BETWEEN_BACKUPS = "retention or a purge has removed messages between two backups"
_NOT_READ = "the later backups lack the stream, or could not read the partition"
_MISSED_DELETIONS = (
    "compaction has removed deletions between two backups, so only the later one is used; read the earlier "
    "one by its number for the values that were deleted or replaced since"
)
_TRUNCATED = (
    "the partition has lost its newest messages, and others may have their offsets; read an earlier backup "
    "by its number for the lost ones"
)
_MIRROR_LAGS = "the stream is a mirror, and had not copied these messages at its last backup"
_RECREATED = "the stream was recreated then; end the read earlier to get the messages of its predecessor"

_first_offset = attrgetter("first_offset")
_last_offset = attrgetter("last_offset")

IsStored = Callable[[backup_pb2.StoredObject], bool]
"""Tells whether an object exists in the storage."""


class _ErasureHistory:
    """The erasures of a partition. They are counted, and each backup lists the latest ones."""

    def __init__(self, count: int) -> None:
        self.offsets: set[int] = set()
        self.keys: set[bytes] = set()
        self.latest = backup_pb2.Erasures()
        self.has_unlisted = False
        self._listed = count  # the number of erasures up to which the lists were followed
        self._applied = count  # the number of erasures at the last backup that could read the partition
        self._has_skipped = False  # whether some were in no list since that backup

    def continues_with(self, listed: backup_pb2.Erasures, count: int) -> bool:
        """Return whether a list has all further erasures of a partition that has had `count` of them."""
        end = max(self._listed, listed.forgotten + len(listed.offsets))
        is_complete = count == self._applied or count <= end
        return is_complete and listed.forgotten <= self._listed and not self._has_skipped

    def add(self, listed: backup_pb2.Erasures, count: int | None) -> bool:
        """Add the list of a backup. `count` is None if the backup could not read the partition.

        Returns whether this backup's objects must replace the older ones, because only they omit all erased
        messages.
        """
        replaces = count is not None and not self.continues_with(listed, count)
        self._has_skipped |= listed.forgotten > self._listed
        self.has_unlisted |= self._has_skipped
        self._listed = max(self._listed, listed.forgotten + len(listed.offsets))
        self.offsets.update(listed.offsets)
        self.keys.update(keys_at(listed.keys, listed.offsets))
        if listed.offsets:
            self.latest = listed
        if count is not None:
            self._applied = count
            self._has_skipped = False
        return replaces


class _PartitionHistory:
    """The objects of one partition in all backups so far.

    Attributes:
        stored: the merged entry. Its `next_offset` is -1 until a backup could read the partition.
        end: the offset up to which backups have read the partition.
        read_at: when the last backup was made that could read all of it.
        mirror_time: the time up to which it had all messages then. `LATEST` unless it was a mirror.
        replaced_from: the lowest offset from which on no message with an unlisted erasure is left.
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
        self.erasures = _ErasureHistory(first.erasures)
        self.end = 0
        self.read_at = EARLIEST
        self.mirror_time = LATEST
        self.replaced_from = 0
        self._is_stored = is_stored
        self._lost: list[range] = []  # the offsets of objects that the storage lacks
        self._missing: list[tuple[range, int]] = []  # offsets that no backup has, and when that was found
        self._discarded: list[tuple[str, int, int]] = []  # what later backups have replaced, as in `gaps`

    def add(
        self,
        manifest: BackupManifest,
        new: backup_pb2.StoredPartition,
        erased: backup_pb2.Erasures,
        *,
        only_erasures: bool,
    ) -> None:
        """Add the partition's entry in the next backup."""
        stored = self.stored
        replaces = self.erasures.add(erased, new.erasures if new.next_offset >= 0 else None)
        if replaces:
            self.replaced_from = new.first_offset
        if only_erasures and not (replaces and new.first_offset < self.end):
            return
        if new.missed_deletions != stored.missed_deletions and stored.objects:
            after = stored.objects[0].first_time - 1
            self._discarded.append((_MISSED_DELETIONS, after, manifest.summary.created))
            self._end_before(0)
        elif new.truncations != stored.truncations:
            self._truncate(new, new.objects[0].first_offset if new.objects else manifest.end_of(new))
        elif replaces:
            self._end_before(new.first_offset)
        elif lost := [offsets for offsets in self._lost if offsets.stop > new.first_offset]:
            self._end_before(max(lost[0].start, new.first_offset))
        stored.truncations = new.truncations
        stored.missed_deletions = new.missed_deletions
        stored.compacted |= new.compacted
        self._append(manifest, new)

    def _truncate(self, new: backup_pb2.StoredPartition, first_read: int) -> None:
        """Make room for the objects of the backup after a truncation, and record which ones they replace."""
        first = max(new.first_offset, first_read)
        reused = {each.name for each in new.objects}
        overlapping = (each for each in self.stored.objects if each.last_offset >= first)
        if replaced := [each for each in overlapping if each.name not in reused]:
            self._discarded.append((_TRUNCATED, replaced[0].first_time - 1, replaced[-1].newest_time + 1))
        self._end_before(first)

    def _append(self, manifest: BackupManifest, new: backup_pb2.StoredPartition) -> None:
        stored = self.stored
        for first, next_offset in [(0, new.first_offset), *((gap.first, gap.next) for gap in new.overtaken)]:
            if missing := range(max(first, self.end), next_offset):
                self._missing.append((missing, manifest.summary.created))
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
        if manifest.is_whole(new):
            self.read_at = manifest.summary.created
            newest = stored.objects[-1].newest_time if stored.objects else EARLIEST
            self.mirror_time = max(new.mirror_time, newest) if new.mirror_time else LATEST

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
        self._missing = [(missing, time) for missing, time in self._missing if missing.start < offset]

    def gaps(self) -> Iterator[tuple[str, int, int]]:
        """Yield each reason why messages are missing, with the times between which they were stored."""
        objects = self.stored.objects
        for missing, found_at in self._missing:
            after, before = EARLIEST, found_at
            if index := bisect_left(objects, missing.start, key=_first_offset):
                previous = objects[index - 1]
                after = previous.newest_time if previous.last_offset < missing.start else previous.first_time
            if (index := bisect_left(objects, missing.stop, key=_last_offset)) < len(objects):
                following = objects[index]
                begins_after = following.first_offset >= missing.stop
                before = min(before, following.first_time if begins_after else following.newest_time)
            yield _NOT_KEPT if after == EARLIEST else _BETWEEN_BACKUPS, after, before
        yield from self._discarded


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

    def add(self, manifest: BackupManifest, is_stored: IsStored, *, only_erasures: bool = False) -> None:
        erased = _erasures_in(manifest, self.name)
        for number, new in manifest.partitions.get(self.name, {}).items():
            if number not in self.partitions and not only_erasures:
                self.partitions[number] = _PartitionHistory(new, is_stored)
            if number in self.partitions:
                listed = erased.get(number, backup_pb2.Erasures())
                self.partitions[number].add(manifest, new, listed, only_erasures=only_erasures)

    def has_all_erasures_with(self, manifest: BackupManifest) -> bool:
        if not self.is_in(manifest):
            return self.has_ended
        erased = _erasures_in(manifest, self.name)
        entries = manifest.partitions.get(self.name, {})
        return all(
            number in entries
            and entries[number].next_offset >= 0
            and partition.erasures.continues_with(
                erased.get(number, backup_pb2.Erasures()), entries[number].erasures
            )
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
            erasures = partition.erasures
            if erasures.offsets:
                merged.erased[name, number] = backup_pb2.Erasures(
                    offsets=sorted(erasures.offsets), keys=erasures.keys
                )
                item = backup_pb2.State(partition=number, erasures=erasures.latest)
                merged.state[name].append(backup_pb2.Block(states={"stream": name, "items": [item]}))


class BackupHistory:
    """The streams in successive backups.

    Call `add` for the backups up to the first complete one after the period, and for further ones while
    `has_lagging_mirror`. Then call `add_erasures` for the rest, always from the oldest to the newest.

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

    def has_lagging_mirror(self) -> bool:
        """Return whether a mirror had not reached the end of the period, so that later backups have more."""
        partitions = (each for stream in self._requested() for each in stream.partitions.values())
        return self._period.has_end and any(each.mirror_time < self._period.until for each in partitions)

    def has_all_erasures_with(self, manifest: BackupManifest) -> bool:
        """Return whether a later backup lists all further erasures, so that none before it is needed."""
        return all(stream.has_all_erasures_with(manifest) for stream in self._requested())

    def add_erasures(self, manifest: BackupManifest) -> None:
        for stream in self._requested():
            stream.has_ended = not stream.is_in(manifest)
            if not stream.has_ended:
                stream.add(manifest, self._is_stored, only_erasures=True)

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

    def uncovered(self) -> Iterator[UncoveredPeriod]:
        """Yield the parts of the period in which the requested streams may lack messages."""
        period = self._period
        newest = self._summary.created
        for stream in self._requested():
            for number, partition in stream.partitions.items():
                gaps = list(partition.gaps())
                if stream.has_predecessor:
                    gaps.append((_RECREATED, EARLIEST, stream.created))
                if partition.read_at < newest:
                    gaps.append((_NOT_READ, partition.read_at, newest))
                if period.has_end:
                    gaps.append((BACKUP_ENDS, newest, period.until))
                    if partition.mirror_time < partition.read_at:
                        gaps.append((_MIRROR_LAGS, partition.mirror_time, partition.read_at))
                for reason, after, before in gaps:
                    yield from period.uncovered(stream.name, number, reason, after=after, before=before)

    def warnings(self) -> Iterator[str]:
        """Yield what a reader should know besides the uncovered periods."""
        for stream in self._requested():
            if self._period.has_start and any(each.stored.compacted for each in stream.partitions.values()):
                yield (
                    f"stream {stream.name!r} is compacted, so its history lacks the values that compaction "
                    "has removed before a backup read them"
                )
            for number, partition in stream.partitions.items():
                objects = objects_in(partition.stored.objects, self._period)
                if not objects or not partition.erasures.has_unlisted:
                    continue
                if max(objects[0].first_offset, partition.stored.first_offset) < partition.replaced_from:
                    yield (
                        f"partition {number} of stream {stream.name!r} had more than {KEPT} erasures between "
                        f"two backups, so erased messages may appear before offset {partition.replaced_from}"
                    )


def _erasures_in(manifest: BackupManifest, name: str) -> dict[int, backup_pb2.Erasures]:
    items = (item for block in manifest.state.get(name, ()) for item in block.states.items)
    return {item.partition: item.erasures for item in items if item.HasField("erasures")}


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
