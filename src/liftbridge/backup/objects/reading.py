"""Chooses a backup in object storage and reads it, for `liftbridge restore` and table exports.

By default, the newest complete backup is chosen. A point-in-time restore merges two backups. The last backup
before that time supplies the messages that were later deleted, purged or compacted. The first backup after
that time supplies the messages that were published between the two, and records which were erased between
them.

Invariants:
- Each object is checked against its manifest before one of its messages is used.
- A message that was erased before the later of two joined backups is not read from the earlier one.
- Memory holds the manifests and `PREFETCHED_OBJECTS` objects, besides the object in use.

Tests: tests/cli/transfer/test_object_backups.py.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future

from liftbridge._log import ErasedKeys
from liftbridge.backup.file_format import BackupFileError
from liftbridge.backup.objects.leases import StorageLease
from liftbridge.backup.objects.manifest import (
    DATA,
    BackupManifest,
    decode_messages,
    numbers,
    summary,
)
from liftbridge.backup.objects.store import ObjectMissingError, ObjectStore, ObjectStoreError, StorageAddress
from liftbridge.backup.reporting import BackupError, BackupFailureKind
from liftbridge.broker.stream_state.messages import checksum_of, offset_of
from liftbridge.core.metadata.erasures import ERASED_KEY, keys_at
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.util.formatting import time_as_text

PREFETCHED_OBJECTS = 3
_LIST = "`liftbridge restore {} --list` shows the backups"


class ObjectBackupReader:
    """A reader of the backups at a URL. Its methods block, and raise BackupError.

    `tell` is called with notes for the user.
    """

    def __init__(self, url: str, tell: Callable[[str], None]) -> None:
        self._address = StorageAddress.of(url)
        self.store = ObjectStore(self._address)
        self._tell = tell
        self._leases: list[StorageLease] = []

    def close(self) -> None:
        for lease in self._leases:
            lease.release()

    def summaries(self) -> Iterator[backup_pb2.Summary]:
        """Yield the summaries of all backups, newest first."""
        for number in reversed(numbers(self.store)):
            try:
                yield summary(self.store, number)
            except ObjectMissingError:  # noqa: PERF203
                continue  # a concurrent `backup --keep` has just deleted this backup
            except BackupFileError as error:
                self._tell(f"backup {number} is left out: {error}")

    def manifest(self, until: int | None, *, leased: bool = False) -> BackupManifest:
        """Return a manifest of the streams as of `until` (ns), which may also include newer messages.

        With `leased`, `backup --keep` does not delete the chosen backups until `close` is called.
        """
        chosen = [self._address.number] if self._address.number is not None else self._choose(until)
        if leased:
            self._lease(chosen)
        loaded = list(map(self._load, chosen))
        if until is None:
            return loaded[0]
        return _joined(loaded[0] if len(loaded) > 1 else BackupManifest(), loaded[-1], until)

    def _choose(self, until: int | None) -> list[int]:
        chosen: list[int] = []
        for each in self.summaries():
            if not each.complete:
                if not chosen:
                    self._tell(f"backup {each.number} is incomplete; {self.store}#{each.number} names it")
                continue
            if until is None:
                return [each.number]
            if each.created <= until:
                if not chosen:
                    self._tell(f"the newest backup is of {time_as_text(each.created)}, and ends there")
                return [each.number, *chosen]
            chosen = [each.number]
        if not chosen:
            raise BackupError(
                f"{self.store} has no complete backup; check the path", BackupFailureKind.NOT_FOUND
            )
        return chosen

    def _lease(self, chosen: Iterable[int]) -> None:
        try:
            for number in chosen:
                self._leases.append(StorageLease(self.store, "restore", number))
                self._leases[-1].take()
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

    def blocks(self, streams: Collection[str], until: int | None) -> Iterator[backup_pb2.Block]:
        """Yield the blocks of an equivalent backup file, with the messages of `streams` (all if empty).

        With `until`, objects that come after that time are skipped. The last object of a partition may still
        contain newer messages, which the caller has to filter out.
        """
        manifest = self.manifest(until, leased=True)
        objects_by_partition = [
            # Do not cut dead-letter streams at `until`: restored queues may refer to newer dead letters.
            (each, objects_until(each.objects, None if each.stream.endswith(DEAD_LETTER_SUFFIX) else until))
            for each in manifest.all_partitions()
            if not streams or _is_or_follows(each.stream, streams)
        ]
        objects = [each for _, some in objects_by_partition for each in some]
        listed = self.store.list(DATA)
        for each in objects:
            if each.name not in listed:
                raise self._lost(each)
        yield from manifest.beginning()
        contents = self._contents(objects)
        for partition, some in objects_by_partition:
            end = backup_pb2.PartitionEnd(
                stream=partition.stream, partition=partition.partition, next_offset=partition.next_offset
            )
            for blocks in _trimmed(manifest, partition, some, contents):
                for block in blocks:
                    end.messages += len(block.messages.messages)
                    end.checksum = checksum_of(block.messages.messages, end.checksum)
                    yield block
            if partition.next_offset >= 0:
                yield backup_pb2.Block(partition_end=end)
        yield backup_pb2.Block(end=backup_pb2.End(gaps=manifest.gaps))

    def contents(
        self,
        manifest: BackupManifest,
        partition: backup_pb2.StoredPartition,
        objects: Sequence[backup_pb2.StoredObject],
    ) -> Iterator[list[backup_pb2.Block]]:
        """Yield the blocks of each given object of a partition, limited to the messages in the backup."""
        return _trimmed(manifest, partition, objects, self._contents(objects))

    def _contents(self, objects: Iterable[backup_pb2.StoredObject]) -> Iterator[list[backup_pb2.Block]]:
        """Yield the blocks of each object, while prefetching the next objects."""
        coming: deque[Future[list[backup_pb2.Block]]] = deque()
        for each in objects:
            coming.append(Future())
            # Use daemon threads: a ThreadPoolExecutor would delay the exit after Ctrl-C until its downloads
            # finish.
            threading.Thread(target=self._fetch, args=(each, coming[-1]), daemon=True).start()
            if len(coming) > PREFETCHED_OBJECTS:
                yield coming.popleft().result()
        while coming:
            yield coming.popleft().result()

    def _fetch(self, stored: backup_pb2.StoredObject, result: Future[list[backup_pb2.Block]]) -> None:
        try:
            result.set_result(decode_messages(self.store, stored))
        except ObjectMissingError:
            result.set_exception(self._lost(stored))
        except BaseException as error:  # re-raised in the thread that waits for the result
            result.set_exception(error)

    def _lost(self, stored: backup_pb2.StoredObject) -> BackupError:
        return BackupError(
            f"{self.store}/{stored.name} is missing: `backup --keep` or a lifecycle rule has deleted it; use "
            f"another backup. {_LIST.format(self.store)}"
        )


def _is_or_follows(name: str, streams: Collection[str]) -> bool:
    """Return whether a stream is one of `streams`, or may be the dead-letter stream of one."""
    parent = name.removesuffix(DEAD_LETTER_SUFFIX)
    return name in streams or (parent != name and _is_or_follows(parent, streams))


def _trimmed(
    manifest: BackupManifest,
    partition: backup_pb2.StoredPartition,
    objects: Sequence[backup_pb2.StoredObject],
    contents: Iterator[list[backup_pb2.Block]],
) -> Iterator[list[backup_pb2.Block]]:
    """Yield the `contents` of `objects` without purged, erased or already yielded messages."""
    erased = manifest.erased.get((partition.stream, partition.partition), backup_pb2.Erasures())
    first = partition.first_offset
    keys = ErasedKeys(map(ERASED_KEY.unpack, keys_at(erased.keys, erased.offsets)))
    for each in objects:
        blocks = next(contents)
        gone = {offset for offset in erased.offsets if each.first_offset <= offset <= each.last_offset}
        for messages in (block.messages.messages for block in blocks):
            del messages[bisect_right(messages, each.last_offset, key=offset_of) :]
            del messages[: bisect_left(messages, first, key=offset_of)]
            if gone or erased.keys:
                parsed = zip(messages, map(api_pb2.Message.FromString, messages), strict=True)
                messages[:] = [
                    raw
                    for raw, one in parsed
                    if one.offset not in gone and not keys.covers(one.key, one.offset)
                ]
        first = max(first, each.last_offset + 1)
        yield [block for block in blocks if block.messages.messages]


def objects_until(
    objects: Sequence[backup_pb2.StoredObject], until: int | None
) -> Sequence[backup_pb2.StoredObject]:
    """Return the objects up to and including the first that has a message newer than `until`."""
    newer = (index for index, each in enumerate(objects) if until is not None and each.newest_time > until)
    return objects[: next(newer, len(objects)) + 1]


def _joined(before: BackupManifest, after: BackupManifest, until: int) -> BackupManifest:
    """Build a manifest of the streams at `until` from an earlier (possibly empty) and a later backup."""
    joined = BackupManifest(summary=after.summary)
    deleted = {gap.stream for gap in after.gaps if gap.deleted}
    latest = set[str]()  # the streams whose state is taken from the later backup
    for name in sorted({**before.streams, **after.streams}):
        old = before.streams.get(name)
        new = after.streams.get(name)
        if old is None:
            assert new is not None
            # Skip a stream that did not exist yet at `until`. Its creation time alone does not prove that,
            # because a restored stream has messages from before its creation.
            firsts = (each.objects[0] for each in after.partitions.get(name, {}).values() if each.objects)
            is_later = new.created > until and all(each.first_time > until for each in firsts)
            # Keep a dead-letter stream if its queues come from the later backup, since they refer to it.
            if is_later and name.removesuffix(DEAD_LETTER_SUFFIX) not in latest:
                continue
            source = after
        elif new is None or name in deleted:
            source = before
        else:
            source = after if old.created != new.created and new.created <= until else before
        joined.streams[name] = source.streams[name]
        joined.state[name] = list(source.state.get(name, []))
        latest.update([name] if source is after else [])
        joined.partitions[name] = source.partitions.get(name, {})
        joined.gaps += [gap for gap in source.gaps if gap.stream == name]
        if old is not None and new is not None and old.created == new.created and name not in deleted:
            _extend(joined, name, after)
    if not joined.streams:
        text = f"no backup has a stream as old as {time_as_text(until)}; choose a later time"
        raise BackupError(text, BackupFailureKind.NOT_FOUND)
    joined.header = backup_pb2.Header(streams=list(joined.streams))
    return joined


def _extend(joined: BackupManifest, name: str, after: BackupManifest) -> None:
    """Merge the newer messages and erasures of stream `name` from the later backup `after` into `joined`."""
    partitions = joined.partitions[name]
    for block in after.state.get(name, ()):
        for item in block.states.items:
            if item.HasField("erasures"):
                joined.erased[name, item.partition] = item.erasures
                joined.state[name].append(block)
    for new in after.partitions.get(name, {}).values():
        old = partitions.get(new.partition)
        if old is None or not old.objects or old.truncations != new.truncations:
            partitions[new.partition] = new
            continue
        if new.missed_deletions != old.missed_deletions:
            partitions[new.partition] = new
            reason = (
                "compaction has removed deletions between two backups, so only the later one is used; "
                "restore the earlier one by its number for the values that were deleted or replaced since"
            )
            joined.gaps.append(backup_pb2.Gap(stream=name, partitions=[new.partition], reason=reason))
            continue
        if new.first_offset > old.next_offset:
            reason = f"offsets {old.next_offset} to {new.first_offset - 1} were removed between two backups"
            joined.gaps.append(backup_pb2.Gap(stream=name, partitions=[new.partition], reason=reason))
        known = joined.erased.get((name, new.partition), backup_pb2.Erasures())
        if new.erasures != old.erasures and not (
            known.forgotten <= old.erasures and new.erasures <= known.forgotten + len(known.offsets)
        ):
            # The manifest does not list all erased offsets. The later backup has reread the partition and
            # omits the erased messages, so use its objects instead of the earlier ones.
            _end_before(old, new.first_offset)
        last = old.objects[-1].last_offset if old.objects else -1
        old.objects.extend(each for each in new.objects if each.last_offset > last)
        old.next_offset = max(old.next_offset, new.next_offset)
    definition = api_pb2.CreateStreamRequest.FromString(joined.streams[name].definition)
    definition.partitions = max(definition.partitions, len(partitions))
    joined.streams[name].definition = definition.SerializeToString()


def _end_before(partition: backup_pb2.StoredPartition, offset: int) -> None:
    """Leave out the messages of a partition from an offset on."""
    del partition.objects[bisect_left(partition.objects, offset, key=lambda each: each.first_offset) :]
    if partition.objects:
        partition.objects[-1].last_offset = min(partition.objects[-1].last_offset, offset - 1)
