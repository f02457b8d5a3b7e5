"""Decides which messages in a bucket are erased. Every read and restore of a bucket goes through it.

An erasure is applied when objects are read, because `redaction.py` may not have removed its bytes yet. Each
backup adds the erasures of its streams (`core/metadata/erasures.py`) to those of the backup before, and
stores the sum in its manifest. A reader therefore needs only the newest manifest, whichever backups it reads.
Manifests of older versions lack the sum, and are added up on the way.

| erased | hides |
|---|---|
| an offset | that offset in all backups of the stream |
| a key | its messages in the partition, up to the erasure's offset |
| a key | also those up to the erasure's time that the stream no longer has in its other partitions |
| a key | also those up to the erasure's time in earlier streams of that name, and before a truncation |
| a message that a restore had brought | the one with its offset and timestamp in those earlier streams |
| an offset or a key | also the dead letters of those messages, which the cluster may no longer have had |

Invariants:
- An erasure stays in the bucket for as long as a backup that it concerns, even if its stream is deleted.
- Unless a partition was truncated, no clock decides about a message that it still has.

Tests: tests/cli/transfer/test_bucket_erasures.py, tests/cli/transfer/test_erasure_everywhere.py.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import starmap
from operator import itemgetter

from liftbridge._log import ErasedKeys
from liftbridge.backup.file_format import BackupFileError
from liftbridge.backup.objects.manifest import BackupManifest, decode_messages, numbers, summary
from liftbridge.backup.objects.prefetch import prefetched
from liftbridge.backup.objects.store import ObjectMissingError, ObjectStore
from liftbridge.core.metadata.erasures import ERASED_KEY, INHERITED, WHOLE_KEY, keys_at
from liftbridge.core.offset_ranges import OffsetRanges, joined, without
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.dead_letters import origin_of
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.stream_state.kinds import erased_since
from liftbridge.stream_state.messages import offset_of

_PREFETCHED_MANIFESTS = 3
_ENTRIES_PER_BLOCK = 100_000

_Entries = set[tuple[int, ...]]


@dataclass
class _PartitionErasures:
    """The erasures of one partition. The attributes are those of `ErasedInPartition` in backup.proto."""

    count: int = 0
    offsets: OffsetRanges = ()
    keys: _Entries = field(default_factory=set)
    inherited: _Entries = field(default_factory=set)
    unknown_below: int = 0
    first_offset: int = 0
    truncations: int = 0
    latest: backup_pb2.Erasures = field(default_factory=backup_pb2.Erasures)

    def add_stored(self, stored: backup_pb2.ErasedInPartition) -> None:
        self.count = max(self.count, stored.count)
        self.unknown_below = max(self.unknown_below, stored.unknown_below)
        self.first_offset = max(self.first_offset, stored.first_offset)
        self.truncations = max(self.truncations, stored.truncations)
        self.offsets += tuple((each.first, each.next) for each in stored.offsets)
        self.keys.update(WHOLE_KEY.iter_unpack(stored.keys))
        self.inherited.update(INHERITED.iter_unpack(stored.inherited))
        if stored.HasField("latest"):
            self.latest = stored.latest

    def add_state(self, items: Sequence[backup_pb2.State]) -> bool:
        """Add the partition's state in a backup. Return whether it has every erasure since the last one."""
        # All are added, because a cluster that has returned to an old disk image uses their numbers again.
        offsets, _ = erased_since(items, 0)
        self.offsets = joined((*self.offsets, *((offset, offset + 1) for offset in offsets)))
        for item in items:
            self.keys.update(WHOLE_KEY.iter_unpack(item.erasure_history.keys))
            self.inherited.update(INHERITED.iter_unpack(item.erasure_history.inherited))
            if item.HasField("erasures"):
                listed = self.latest = item.erasures
                self.keys.update((*ERASED_KEY.unpack(key), 0) for key in keys_at(listed.keys, listed.offsets))
        return erased_since(items, self.count)[1]

    def stored(self, number: int) -> Iterator[backup_pb2.ErasedInPartition]:
        if self == _PartitionErasures():
            return
        yield backup_pb2.ErasedInPartition(
            partition=number,
            count=self.count,
            unknown_below=self.unknown_below,
            first_offset=self.first_offset,
            truncations=self.truncations,
            latest=self.latest,
        )
        keys, inherited = sorted(self.keys), sorted(self.inherited)
        for start in range(0, max(len(self.offsets), len(keys), len(inherited)), _ENTRIES_PER_BLOCK):
            part = slice(start, start + _ENTRIES_PER_BLOCK)
            yield backup_pb2.ErasedInPartition(
                partition=number,
                offsets=[{"first": first, "next": end} for first, end in self.offsets[part]],
                keys=b"".join(starmap(WHOLE_KEY.pack, keys[part])),
                inherited=b"".join(starmap(INHERITED.pack, inherited[part])),
            )


@dataclass
class _StreamErasures:
    last_backup: int = 0
    partitions: defaultdict[int, _PartitionErasures] = field(
        default_factory=lambda: defaultdict(_PartitionErasures)
    )
    _times: ErasedKeys | None = None

    def times(self) -> ErasedKeys:
        """Return the erased keys of all partitions, with times in place of offsets. The result is kept."""
        if self._times is None:
            # Each partition has its own time for a key, and the latest covers the others.
            latest = dict[tuple[int, ...], int]()
            for partition in self.partitions.values():
                for key in partition.keys:
                    latest[key[1:3]] = max(key[3], latest.get(key[1:3], 0))
            self._times = ErasedKeys((time, *hashes) for hashes, time in latest.items() if time > 0)
        return self._times


def _overlaps(offsets: OffsetRanges, first: int, last: int) -> bool:
    index = bisect_right(offsets, first, key=itemgetter(1))
    return index < len(offsets) and offsets[index][0] <= last


class _ErasedJobFilter:
    """The erasures of all streams of one name, by creation time, as they apply to their dead letters."""

    def __init__(self, streams: Mapping[int, _StreamErasures]) -> None:
        self._streams = streams
        self._created = sorted(streams)
        self._keys = [times for each in streams.values() if (times := each.times())]
        partitions = [item for each in streams.values() for item in each.partitions.items()]
        self._inherited = {(number, *message) for number, each in partitions for message in each.inherited}
        self.is_empty = not self._keys and not any(each.offsets for _, each in partitions)

    def is_erased(self, letter: api_pb2.Message) -> bool:
        job = origin_of(letter.headers)
        if min(job) < 0:
            return False
        if job in self._inherited or any(keys.covers(letter.key, job.timestamp) for keys in self._keys):
            return True
        # A job belongs to the last stream that was created before it.
        index = bisect_right(self._created, job.timestamp)
        erased = self._streams[self._created[index - 1]].partitions.get(job.partition) if index else None
        return erased is not None and _overlaps(erased.offsets, job.offset, job.offset)


class ErasedMessageFilter:
    """The table above for one partition.

    `successors` are the later streams of the same name, and `sources` those whose dead letters it may have.
    """

    def __init__(
        self,
        stream: _StreamErasures,
        partition: backup_pb2.StoredPartition,
        successors: Sequence[_StreamErasures],
        sources: Mapping[int, _StreamErasures],
    ) -> None:
        self._jobs = _ErasedJobFilter(sources)
        number = partition.partition
        own = stream.partitions.get(number, _PartitionErasures())
        self._offsets = own.offsets
        self._first_offset = own.first_offset
        self._keys = ErasedKeys(key[:3] for key in own.keys)
        # Where the partition has its own record of an erasure, that is exact.
        exact = {key[1:3] for key in own.keys if key[3]}
        self._removed_keys = ErasedKeys(key for key in stream.times().entries if key[1:] not in exact)
        later = [*successors, stream] if partition.truncations < own.truncations else successors
        self._later_keys = [times for each in later if (times := each.times())]
        self._inherited = {
            message
            for each in successors
            if number in each.partitions
            for message in each.partitions[number].inherited
        }

    def is_erased(self, message: api_pb2.Message) -> bool:
        key, offset, time = message.key, message.offset, message.timestamp
        return (
            _overlaps(self._offsets, offset, offset)
            or (offset, time) in self._inherited
            or self._keys.covers(key, offset)
            or (offset < self._first_offset and self._removed_keys.covers(key, time))
            or any(keys.covers(key, time) for keys in self._later_keys)
            or (not self._jobs.is_empty and self._jobs.is_erased(message))
        )

    def may_concern(self, stored: backup_pb2.StoredObject) -> bool:
        """Return whether an object may have an erased message, so that its messages must be parsed."""
        return (
            bool(self._later_keys or self._inherited)
            or stored.first_offset <= self._keys.last
            or (stored.first_offset < self._first_offset and bool(self._removed_keys))
            or _overlaps(self._offsets, stored.first_offset, stored.last_offset)
            or not self._jobs.is_empty
        )


class BucketErasures:
    """The erasures that the backups in a bucket have recorded. Methods may block, and raise BackupError."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        # By name and creation time. Streams of one name are in the order in which they were backed up.
        self._streams: defaultdict[str, dict[int, _StreamErasures]] = defaultdict(dict)

    @classmethod
    def load(
        cls, store: ObjectStore, tell: Callable[[str], None], known: BackupManifest, oldest: int = 0
    ) -> BucketErasures:
        """Read the erasures that concern the backups from number `oldest` on. `known` saves a download."""

        def read(number: int) -> BackupManifest | None:
            try:
                return known if number == known.summary.number else BackupManifest.load(store, number)
            except ObjectMissingError:
                return None  # a concurrent `backup --keep` has just deleted it
            except BackupFileError as error:
                tell(f"erasures that only backup {number} has recorded are not applied: {error}")
                return None

        erasures = cls(store)
        later: list[int] = []
        for number in reversed([each for each in numbers(store) if each >= oldest]):
            if later and not _may_have_sum(store, number):
                later.append(number)
            elif (manifest := read(number)) is None:
                continue
            elif manifest.summary.has_all_erasures:
                erasures._add_sum(manifest.erased)
                break
            else:
                later.append(number)
        for each in filter(None, prefetched(read, reversed(later), _PREFETCHED_MANIFESTS)):
            erasures._add_backup(each)
        return erasures

    # -- adding up

    def _add_sum(self, erased: Iterable[backup_pb2.ErasedInStream]) -> None:
        for stored in erased:
            stream = self._streams[stored.stream].setdefault(stored.created, _StreamErasures())
            stream.last_backup = stored.last_backup
            for partition in stored.partitions:
                stream.partitions[partition.partition].add_stored(partition)

    def _add_backup(self, manifest: BackupManifest) -> None:
        for name, description in manifest.streams.items():
            stream = self._streams[name].setdefault(description.created, _StreamErasures())
            has_older_backups = stream.last_backup > 0
            stream.last_backup = manifest.summary.number
            items = defaultdict[int, list[backup_pb2.State]](list)
            for block in manifest.state.get(name, ()):
                for item in filter(_is_about_erasures, block.states.items):
                    items[item.partition].append(item)
            entries = manifest.partitions.get(name, {})
            for number in {*items, *entries}:
                erased = stream.partitions[number]
                is_complete = erased.add_state(items[number])
                count = erased.latest.forgotten + len(erased.latest.offsets)
                if (entry := entries.get(number)) is not None:
                    erased.first_offset = entry.first_offset
                    erased.truncations = entry.truncations
                    if not description.has_all_state and entry.erasures > erased.count:
                        is_complete, count = False, entry.erasures  # these servers export none
                if has_older_backups and not is_complete:
                    if entry is None or not manifest.is_whole(entry):
                        continue  # a later backup will show what is gone
                    erased.offsets = joined((*erased.offsets, *self._absent_offsets(entry)))
                    erased.unknown_below = max(erased.unknown_below, entry.first_offset)
                erased.count = max(erased.count, count)

    def _absent_offsets(self, entry: backup_pb2.StoredPartition) -> OffsetRanges:
        """Return the offsets without a message in a backup, which include those that an old server forgot."""
        present = [(gap.first, gap.next) for gap in entry.overtaken]
        for stored in entry.objects:
            present += self._offsets_in(stored)
        return without([(entry.first_offset, entry.next_offset)], present)

    def _offsets_in(self, stored: backup_pb2.StoredObject) -> Iterable[tuple[int, int]]:
        whole = [(stored.first_offset, stored.last_offset + 1)]
        if stored.messages == stored.last_offset + 1 - stored.first_offset:
            return whole
        try:
            blocks = decode_messages(self._store, stored, self._store.get(stored.name))
        except (ObjectMissingError, BackupFileError):
            return whole  # older backups may have the only copy, and a read of this object reports its loss
        offsets = (offset_of(message) for block in blocks for message in block.messages.messages)
        return joined((offset, offset + 1) for offset in offsets)

    def record_in(self, manifest: BackupManifest) -> None:
        """Add the erasures of a new backup, and put the sum into its manifest."""
        self._add_backup(manifest)
        oldest = min(numbers(self._store), default=0)
        for name, streams in self._streams.items():
            for created, stream in streams.items():
                if stream.last_backup < oldest:
                    continue
                parts = [[part] for number, each in stream.partitions.items() for part in each.stored(number)]
                manifest.erased += (
                    backup_pb2.ErasedInStream(
                        stream=name, created=created, last_backup=stream.last_backup, partitions=part
                    )
                    for part in parts or [[]]
                )
        manifest.summary.has_all_erasures = True

    # -- for redaction

    @property
    def has_any(self) -> bool:
        return any(
            partition.offsets or partition.keys or partition.inherited
            for streams in self._streams.values()
            for stream in streams.values()
            for partition in stream.partitions.values()
        )

    def except_for(self, erased: Iterable[backup_pb2.ErasedInStream]) -> BucketErasures:
        """Return the erasures that an earlier sum lacks."""
        earlier = BucketErasures(self._store)
        earlier._add_sum(erased)
        new = BucketErasures(self._store)
        for name, streams in self._streams.items():
            for created, stream in streams.items():
                known = earlier._streams[name].get(created, _StreamErasures()).partitions
                added = new._streams[name][created] = _StreamErasures(stream.last_backup)
                for number, each in stream.partitions.items():
                    added.partitions[number] = replace(
                        each,
                        offsets=without(each.offsets, known[number].offsets),
                        keys=each.keys - known[number].keys,
                        inherited=each.inherited - known[number].inherited,
                    )
        return new

    def filter_of_upload(self, number: int, content: backup_pb2.Messages) -> ErasedMessageFilter:
        """Return the filter for messages that an attempt at a backup has sent, and that no manifest lists."""
        streams = self._streams[content.stream]
        created = next((created for created, each in streams.items() if each.last_backup >= number), 0)
        description = backup_pb2.Stream(name=content.stream, created=created)
        return self.filter(description, backup_pb2.StoredPartition(partition=content.partition))

    # -- reading

    def _stream(self, description: backup_pb2.Stream) -> _StreamErasures:
        return self._streams[description.name].get(description.created, _StreamErasures())

    def filter(
        self, description: backup_pb2.Stream, partition: backup_pb2.StoredPartition
    ) -> ErasedMessageFilter:
        streams = self._streams[description.name]
        known = description.created in streams
        successors = list(streams.values())[list(streams).index(description.created) + 1 if known else 0 :]
        source = description.name.removesuffix(DEAD_LETTER_SUFFIX)
        sources = self._streams.get(source, {}) if source != description.name else {}
        return ErasedMessageFilter(self._stream(description), partition, successors, sources)

    def state(self, description: backup_pb2.Stream) -> Iterator[backup_pb2.Block]:
        """Yield the latest erasures as state, so that a restored stream's dead letters bring nothing back."""
        # An older backup lacks the partitions that were added since, and has no dead letters of theirs.
        partitions = api_pb2.CreateStreamRequest.FromString(description.definition).partitions
        for number, erased in self._stream(description).partitions.items():
            if number < partitions and erased.latest.offsets:
                item = backup_pb2.State(partition=number, erasures=erased.latest)
                yield backup_pb2.Block(states={"stream": description.name, "items": [item]})

    def unknown_below(self, description: backup_pb2.Stream, partition: int) -> int:
        """Return the offset below which servers before version 0.9 have forgotten erasures too early."""
        return self._stream(description).partitions.get(partition, _PartitionErasures()).unknown_below


def _is_about_erasures(item: backup_pb2.State) -> bool:
    return item.WhichOneof("kind") in ("erasures", "erasure_history")


def _may_have_sum(store: ObjectStore, number: int) -> bool:
    try:
        return summary(store, number).has_all_erasures
    except (ObjectMissingError, BackupFileError):
        return True  # the attempt to load it handles that
