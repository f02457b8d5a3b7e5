"""Chooses backups in object storage and reads them, for restores, tables and `subscribe --source`.

| start time | end time | backups |
|---|---|---|
| no | no | the newest complete one |
| no | yes | from the last complete one before the end to the first after it, and later ones as needed |
| yes | any | also all others back to the last complete one before the start |

Later backups supply messages of the period that were committed or mirrored late.

`history.py` merges their manifests. An address with a number names the only backup to read. Whichever are
read, the erasures of all backups apply (`erasures.py`).

Invariants:
- Each object is checked against its manifest before one of its messages is used.
- Memory holds a few manifests, the list of the period's objects, `PREFETCHED_OBJECTS` decoded objects besides
  the one in use, and `PREFETCHED_BYTES` of further ones as they are stored.

Tests: tests/cli/transfer/test_object_backups.py, tests/cli/transfer/test_backup_history.py.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import cached_property
from itertools import groupby, islice, takewhile
from typing import NamedTuple, TypeVar

from liftbridge.backup.file_format import BackupFileError
from liftbridge.backup.objects.erasures import BucketErasures
from liftbridge.backup.objects.history import BackupHistory, is_or_follows, objects_in
from liftbridge.backup.objects.leases import StorageLease
from liftbridge.backup.objects.manifest import (
    DATA,
    BackupManifest,
    decode_messages,
    numbers,
    summary,
)
from liftbridge.backup.objects.prefetch import PREFETCHED_SUMMARIES, prefetched, started
from liftbridge.backup.objects.store import (
    MAX_CONCURRENT_REQUESTS,
    ListedObject,
    ObjectMissingError,
    ObjectStore,
    ObjectStoreError,
    StorageAddress,
)
from liftbridge.backup.reporting import BackupError, BackupFailureKind
from liftbridge.core.metadata.erasures import KEPT
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.coverage import Cause, Inventory, Period, UncoveredPeriod, find_uncovered
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.stream_state.messages import checksum_of, offset_of
from liftbridge.util.formatting import time_as_text

PREFETCHED_OBJECTS = 3
PREFETCHED_BYTES = 16 << 20
_LIST = "`liftbridge restore {} --list` shows the backups"

_T = TypeVar("_T")


class _PlacedObject(NamedTuple):
    partition: backup_pb2.StoredPartition
    stored: backup_pb2.StoredObject


_FetchedObject = tuple[_PlacedObject, list[backup_pb2.Block]]


class _ChosenBackups(NamedTuple):
    """The numbers of backups, oldest first.

    Attributes:
        older: those that add older messages. One that cannot be read is left out.
        required: those that describe the end of the period.
        later: those that may have messages of the period that arrived late.
    """

    older: Sequence[int]
    required: Sequence[int]
    later: Sequence[int]


class ObjectBackupReader:
    """A reader of the backups at a URL. Its methods block, and raise BackupError.

    `tell` is called with notes for the user.
    """

    def __init__(self, url: str, tell: Callable[[str], None]) -> None:
        self._address = StorageAddress.of(url)
        self.store = ObjectStore(self._address)
        self._tell = tell
        self._lease: StorageLease | None = None
        self._erasures: BucketErasures | None = None  # `manifest` loads them

    def close(self) -> None:
        if self._lease is not None:
            self._lease.release()

    @cached_property
    def _listed(self) -> Mapping[str, ListedObject]:
        return self.store.list(DATA)

    def summaries(self, ahead: int = PREFETCHED_SUMMARIES) -> Iterator[backup_pb2.Summary]:
        """Yield the summaries of all backups, newest first."""
        newest_first = reversed(numbers(self.store))
        return filter(None, prefetched(lambda each: self._if_readable(summary, each), newest_first, ahead))

    def _if_readable(self, read: Callable[[ObjectStore, int], _T], number: int) -> _T | None:
        try:
            return read(self.store, number)
        except ObjectMissingError:
            return None  # a concurrent `backup --keep` has just deleted this backup
        except BackupFileError as error:
            self._tell(f"backup {number} is left out: {error}")
            return None

    def manifest(
        self, streams: Collection[str], period: Period, *, leased: bool = False
    ) -> tuple[BackupManifest, list[Inventory]]:
        """Return a manifest with the messages of a period, and the inventories of `streams` (all if empty).

        Its objects may also have other messages. With `leased`, `backup --keep` does not delete the chosen
        backups until `close` is called.
        """
        number = self._address.number
        chosen = self._choose(period) if number is None else _ChosenBackups([], [number], [])
        numbers_in_period = sorted([*chosen.older, *chosen.required])
        if leased:
            self._take_lease(numbers_in_period[0])
        if period == Period():
            only = self._load(chosen.required[0])
            self._erasures = BucketErasures.load(self.store, self._tell, only, chosen.required[0])
            self._warn_of_unknown_erasures(self._erasures, only, streams, period)
            return only, []

        def load(number: int) -> BackupManifest | None:
            is_required = number in chosen.required
            return self._load(number) if is_required else self._if_readable(BackupManifest.load, number)

        history = BackupHistory(period, streams, lambda each: not chosen.older or each.name in self._listed)
        for manifest in filter(None, prefetched(load, numbers_in_period, PREFETCHED_OBJECTS)):
            history.add(manifest)
        self._add_later(history, chosen.later)
        for text in history.warnings():
            self._tell(text)
        merged = history.merged()
        self._erasures = BucketErasures.load(self.store, self._tell, BackupManifest(), numbers_in_period[0])
        self._warn_of_unknown_erasures(self._erasures, merged, streams, period)
        if not merged.streams and period.has_end:
            text = f"no backup has a stream as old as {time_as_text(period.until)}; choose a later time"
            raise BackupError(text, BackupFailureKind.NOT_FOUND)
        if not period.has_end:
            self._tell(f"the backups end at {time_as_text(merged.summary.created)}")
        return merged, list(history.inventories())

    def _warn_of_unknown_erasures(
        self, erasures: BucketErasures, manifest: BackupManifest, streams: Collection[str], period: Period
    ) -> None:
        for each in manifest.all_partitions():
            end = erasures.unknown_below(manifest.streams[each.stream], each.partition)
            if end <= each.first_offset or (streams and not is_or_follows(each.stream, streams)):
                continue
            if any(stored.first_offset < end for stored in objects_in(each.objects, period)):
                self._tell(
                    f"partition {each.partition} of stream {each.stream!r} had more than {KEPT} erasures "
                    f"between two backups before the upgrade to 0.9, so erased messages may appear before "
                    f"offset {end}; erase them again, and make a backup"
                )

    def _choose(self, period: Period) -> _ChosenBackups:
        seen: list[int] = []
        required: list[int] = []
        has_base = False
        for each in self.summaries(PREFETCHED_SUMMARIES if period.has_start else 0):
            seen.append(each.number)
            if not each.complete:
                if not required:
                    self._tell(f"backup {each.number} is incomplete; {self.store}#{each.number} names it")
                continue
            if not has_base:
                has_base = each.created <= period.until
                required = [each.number, *required] if has_base else [each.number]
            if has_base and (not period.has_start or each.created <= period.since):
                break
        if not required:
            raise BackupError(
                f"{self.store} has no complete backup; check the path", BackupFailureKind.NOT_FOUND
            )
        others = sorted({*seen} - {*required})
        split = bisect_left(others, required[-1])
        return _ChosenBackups(others[:split], required, others[split:])

    def has_older_backups(self, manifest: BackupManifest) -> bool:
        """Return whether a read with a start time could use backups that are older than `manifest`."""
        return self._address.number is None and min(numbers(self.store), default=0) < manifest.summary.number

    def _add_later(
        self, history: BackupHistory, later: Sequence[int], newest: BackupManifest | None = None
    ) -> None:
        """Add later backups. The newest one usually has all that the period needs; otherwise bisect."""
        while newest is None and later:
            if (newest := self._if_readable(BackupManifest.load, later[-1])) is None:
                later = later[:-1]
        if newest is None:
            return
        if len(later) == 1 or history.may_skip_to(newest):
            history.add_later(newest)
            return
        middle = len(later) // 2
        self._add_later(history, later[:middle])
        self._add_later(history, later[middle:], newest)

    def _take_lease(self, oldest: int) -> None:
        self._lease = StorageLease(self.store, "restore", oldest)
        try:
            self._lease.take()
        except ObjectStoreError as error:
            if error.failure is not BackupFailureKind.DENIED:
                raise
            self._tell(
                f"without permission to write to {self.store}, `backup --keep` does not see this restore"
            )

    def _load(self, number: int) -> BackupManifest:
        try:
            return BackupManifest.load(self.store, number)
        except ObjectMissingError:
            text = f"{self.store} has no backup {number}; {_LIST.format(self.store)}"
            raise BackupError(text, BackupFailureKind.NOT_FOUND) from None

    def blocks(
        self, streams: Collection[str], period: Period, report: Callable[[list[UncoveredPeriod]], None]
    ) -> Iterator[backup_pb2.Block]:
        """Yield the blocks of an equivalent backup file, with the messages of `streams` (all if empty).

        The first and last object of a partition may contain messages outside the period, which the caller has
        to filter out. Before the first block, `report` gets the parts of the period that may lack messages.
        """
        manifest, inventories = self.manifest(streams, period, leased=True)
        report([each for inventory in inventories for each in find_uncovered(inventory, period)])
        missing = {(each.stream, each.partition): each.missing for each in inventories}
        objects_by_partition = [
            (each, objects_in(each.objects, _period_of(each, period)))
            for each in manifest.all_partitions()
            if not streams or is_or_follows(each.stream, streams)
        ]
        objects = [
            _PlacedObject(partition, each) for partition, some in objects_by_partition for each in some
        ]
        for _, each in objects:
            if each.name not in self._listed:
                raise self._lost(each)
        assert self._erasures is not None
        for name, description in manifest.streams.items():
            manifest.state.setdefault(name, []).extend(self._erasures.state(description))
        yield from manifest.beginning()
        fetched = self._fetched(objects)
        for partition, some in objects_by_partition:
            end = _end_of(partition, some, period)
            end.removed.extend(partition.overtaken)
            for cause, offsets in missing.get((partition.stream, partition.partition), ()):
                if cause is not Cause.EXPIRED:  # such a range also has the messages that did not expire
                    end.removed.add(first=offsets.start, next=offsets.stop)
            start = _start_of(partition, end.removed, _period_of(partition, period))
            end.removed.add(next=start)
            for blocks in self._trimmed(manifest, partition, islice(fetched, len(some))):
                for block in blocks:
                    if not end.messages:
                        block.messages.removed.add(next=start)
                    end.messages += len(block.messages.messages)
                    end.checksum = checksum_of(block.messages.messages, end.checksum)
                    yield block
            if end.next_offset >= 0:
                yield backup_pb2.Block(partition_end=end)
        yield backup_pb2.Block(end=backup_pb2.End(gaps=manifest.gaps))

    def contents(
        self,
        manifest: BackupManifest,
        objects_by_partition: Iterable[tuple[backup_pb2.StoredPartition, Sequence[backup_pb2.StoredObject]]],
        finished: Container[int],
    ) -> Iterator[tuple[int, list[backup_pb2.Block]]]:
        """Yield the partition and the blocks of each given object of a stream, as far as the backup has them.

        When the caller adds a partition to `finished`, its remaining objects are left out.
        """
        objects = (
            _PlacedObject(partition, each)
            for partition, some in objects_by_partition
            for each in some
            if partition.partition not in finished
        )
        for partition, fetched in groupby(self._fetched(objects), key=lambda each: each[0].partition):
            for blocks in self._trimmed(manifest, partition, fetched):
                yield partition.partition, blocks
                if partition.partition in finished:
                    break

    def _trimmed(
        self,
        manifest: BackupManifest,
        partition: backup_pb2.StoredPartition,
        fetched: Iterable[_FetchedObject],
    ) -> Iterator[list[backup_pb2.Block]]:
        """Yield the blocks of a partition's objects without purged, erased or already yielded messages."""
        assert self._erasures is not None, "the manifest is from this reader"
        erased = self._erasures.filter(manifest.streams[partition.stream], partition)
        first = partition.first_offset
        for (_, each), blocks in fetched:
            for messages in (block.messages.messages for block in blocks):
                del messages[bisect_right(messages, each.last_offset, key=offset_of) :]
                del messages[: bisect_left(messages, first, key=offset_of)]
                if erased.may_concern(each):
                    parse = api_pb2.Message.FromString
                    messages[:] = [raw for raw in messages if not erased.is_erased(parse(raw))]
            first = max(first, each.last_offset + 1)
            yield [block for block in blocks if block.messages.messages]

    def _fetched(self, objects: Iterable[_PlacedObject]) -> Iterator[_FetchedObject]:
        """Download many objects at a time, but decode few, since a small one may expand to the full size."""

        def decode(download: tuple[_PlacedObject, Future[bytes]]) -> _FetchedObject:
            placed, data = download
            try:
                return placed, decode_messages(self.store, placed.stored, data.result())
            except ObjectMissingError:
                raise self._lost(placed.stored) from None

        downloads = started(
            lambda each: self.store.get(each.stored.name),
            objects,
            MAX_CONCURRENT_REQUESTS,
            lambda each: each.stored.bytes,
            PREFETCHED_BYTES,
        )
        return prefetched(decode, downloads, PREFETCHED_OBJECTS)

    def _lost(self, stored: backup_pb2.StoredObject) -> BackupError:
        return BackupError(
            f"{self.store}/{stored.name} is missing: `backup --keep` or a lifecycle rule has deleted it, and "
            f"with it the messages from {time_as_text(stored.first_time)} to "
            f"{time_as_text(stored.newest_time)}; use another backup or period. {_LIST.format(self.store)}"
        )


def _period_of(partition: backup_pb2.StoredPartition, period: Period) -> Period:
    """Return the period to restore. Restored queues may refer to dead letters of any time."""
    return Period() if partition.stream.endswith(DEAD_LETTER_SUFFIX) else period


def _start_of(
    partition: backup_pb2.StoredPartition, removed: Iterable[backup_pb2.OffsetRange], period: Period
) -> int:
    """Return the start of a partition, which is after the last object that was left out as too old."""
    too_old = takewhile(lambda each: each.newest_time < period.since, partition.objects)
    ends = *(each.last_offset + 1 for each in too_old), *(each.next for each in removed if not each.first)
    return max([partition.first_offset, *ends])


def _end_of(
    partition: backup_pb2.StoredPartition, chosen: Iterable[backup_pb2.StoredObject], period: Period
) -> backup_pb2.PartitionEnd:
    """Return the end of a partition, which is before the first object that was left out as too new."""
    end = backup_pb2.PartitionEnd(
        stream=partition.stream, partition=partition.partition, next_offset=partition.next_offset
    )
    reached = max([partition.first_offset, *(each.last_offset + 1 for each in chosen)])
    for each in partition.objects:
        if each.first_time > period.until and each.last_offset >= reached:
            end.next_offset = max(reached, each.first_offset)
            end.cut = True
            break
    return end
