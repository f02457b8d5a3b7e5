"""Reads streams for a backup in object storage, and uploads the messages that the previous backup lacks.

Usually a partition has only grown. The previous backup's objects are then reused, except those whose messages
were all removed by retention or a purge, and reading starts after them. To confirm this case, it is enough to
compare the last message in those objects with the partition.

Otherwise the whole partition is read and compared with the old objects, and those that differ are sent again:
- The partition is compacted. A tombstone may have been written and compacted away since the last backup, and
  the old objects would bring its key back.
- Messages were erased in the partition.
- The partition has lost its newest messages, and other messages may have reused their offsets.
- An old object is missing from the storage.

If messages have expired, the comparison starts at the first object that contains an expired one.

Invariants:
- Objects of another stream with the same name are never used.
- Memory holds `UPLOAD_BYTES` of objects that are being sent, the one that is being filled, and a few numbers
  for each of the others.

Tests: tests/cli/transfer/test_object_backups.py.
"""

from __future__ import annotations

import time
import zlib
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import takewhile

import trio

from liftbridge import client as lc
from liftbridge.backup.export import Advance, StreamExporter
from liftbridge.backup.file_inventory import recorded_inventories
from liftbridge.backup.objects.expiry import ExpiredOffsetFinder
from liftbridge.backup.objects.manifest import (
    BackupManifest,
    data_name,
    encode_messages,
)
from liftbridge.backup.objects.store import MAX_CONCURRENT_REQUESTS, ListedObject, ObjectStore
from liftbridge.backup.read_ahead import Write
from liftbridge.backup.reporting import BackupReporter
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.stream_state.kinds import erased_since
from liftbridge.stream_state.messages import (
    checksum_of,
    decode_stored,
    expiry_of,
    offset_of,
    stored_form,
)
from liftbridge.util.formatting import counted
from liftbridge.util.wakeup import Wakeup

OBJECT_BYTES = 16 << 20
"""The target size of an object before compression. The block that reaches this size is the last one."""
UPLOAD_BYTES = 4 * OBJECT_BYTES


class ObjectUploader:
    """A bounded pool of concurrent uploads, which skips objects that are already in the bucket (`listed`).

    `messages` counts the messages that were actually uploaded.
    """

    def __init__(
        self, store: ObjectStore, number: int, listed: Mapping[str, ListedObject], tasks: trio.Nursery
    ) -> None:
        self.messages = 0
        self._store = store
        self._number = number
        self._listed = listed
        self._tasks = tasks
        self._threads = trio.CapacityLimiter(MAX_CONCURRENT_REQUESTS)
        self._uploads = 0
        self._bytes = 0
        self._finished = Wakeup()

    async def start(self, stored: backup_pb2.StoredObject, blocks: list[backup_pb2.Block], size: int) -> None:
        """Start uploading an object with `size` bytes of messages. `stored` gets its name when that ends."""
        while self._uploads >= MAX_CONCURRENT_REQUESTS or self._bytes >= UPLOAD_BYTES:
            await self._finished.wait()
        self._uploads += 1
        self._bytes += size
        self._tasks.start_soon(self._upload, stored, blocks, size)

    async def _upload(
        self, stored: backup_pb2.StoredObject, blocks: list[backup_pb2.Block], size: int
    ) -> None:
        stored.name, stored.bytes, sent = await trio.to_thread.run_sync(
            self._send, blocks, abandon_on_cancel=True, limiter=self._threads
        )
        self.messages += stored.messages if sent else 0
        self._uploads -= 1
        self._bytes -= size
        self._finished.wake()

    def _send(self, blocks: list[backup_pb2.Block]) -> tuple[str, int, bool]:
        data = encode_messages(blocks)
        blocks.clear()
        name = data_name(self._number, data)
        missing = name not in self._listed or self._listed[name].size != len(data)
        if missing:
            self._store.put(name, data)
        return name, len(data), missing


class _PartitionBackupChunker:
    """A splitter of a partition's messages into objects.

    It cuts where the previous backup did, so that unchanged objects can be reused.
    """

    def __init__(
        self,
        partition: backup_pb2.StoredPartition,
        old: Iterable[backup_pb2.StoredObject],
        uploads: ObjectUploader,
        expired: ExpiredOffsetFinder,
    ) -> None:
        self.expired = expired
        self._partition = partition
        self._old = deque(old)
        self._uploads = uploads
        self._begin()

    def _begin(self) -> None:
        self._object = backup_pb2.StoredObject()
        self._blocks: list[backup_pb2.Block] = []
        self._size = 0

    async def add(self, block: backup_pb2.Block) -> None:
        messages = list(block.messages.messages)
        while messages:
            count = len(messages)
            if self._old:
                old = self._old[0]
                before = bisect_right(messages, old.first_offset - 1, key=offset_of)
                count = before or bisect_right(messages, old.last_offset, key=offset_of)
                if not before and self._blocks and self._object.first_offset < old.first_offset:
                    await self.cut()
            if count:
                self._append(messages[:count], block)
            else:
                await self.cut()
                self._old.popleft()
            messages = messages[count:]
            # While the previous backup's objects are being compared, cut where they end and allow twice the
            # target size. Block boundaries differ between backups, so the normal limit could split an
            # unchanged object and prevent its reuse.
            if self._size >= OBJECT_BYTES * (2 if self._old else 1):
                await self.cut()

    def _append(self, messages: Sequence[bytes], block: backup_pb2.Block) -> None:
        """Add some or all messages of a block to the object."""
        stored = self._object
        parsed = list(map(api_pb2.Message.FromString, messages))
        self.expired.add(parsed)
        if not self._blocks:
            stored.first_offset = parsed[0].offset
            stored.first_time = stored.newest_time = parsed[0].timestamp
        stored.newest_time = max(stored.newest_time, *[each.timestamp for each in parsed])
        stored.last_offset = parsed[-1].offset
        stored.last_checksum = zlib.crc32(messages[-1])
        stored.expires = min(filter(None, [stored.expires, *map(expiry_of, messages)]), default=0)
        stored.messages += len(messages)
        stored.checksum = checksum_of(messages, stored.checksum)
        if len(messages) < len(block.messages.messages):
            name = self._partition.stream
            number = self._partition.partition
            block = backup_pb2.Block(messages={"stream": name, "partition": number, "messages": messages})
        self._blocks.append(block)
        self._size += sum(map(len, messages))

    async def cut(self) -> None:
        """Finish the current object, and upload it unless the previous backup has an equal one."""
        self.expired.record()
        if not self._blocks:
            return
        new = self._object
        blocks = self._blocks
        size = self._size
        self._begin()
        if self._old and _content(self._old[0]) == _content(new):
            self._partition.objects.append(self._old[0])
            self._partition.objects[-1].expires = new.expires  # manifests of older versions lack this field
        else:
            self._partition.objects.append(new)
            await self._uploads.start(self._partition.objects[-1], blocks, size)

    async def finish(self, next_offset: int) -> None:
        """Cut the last object, and record that the partition was read up to an offset."""
        await self.cut()
        self._partition.next_offset = next_offset


def _content(stored: backup_pb2.StoredObject) -> tuple[int, ...]:
    return stored.first_offset, stored.last_offset, stored.messages, stored.checksum, stored.last_checksum


class IncrementalBackup(StreamExporter):
    """An export that uploads new objects and fills in `manifest`, except for its summary.

    `base` is the previous backup, which may be empty. `usable` lists the objects that can be reused.

    Attributes:
        missed: for each stream, the number of offsets that were removed after the previous backup, before
            this one could read them.
        expired: for each stream, the number of messages that had expired before any backup read them.
    """

    def __init__(
        self,
        client: lc.Client,
        names: Sequence[str],
        base: BackupManifest,
        usable: Mapping[str, ListedObject],
        uploads: ObjectUploader,
        reporter: BackupReporter,
        *,
        plain_text: bool,
        access: bytes,
    ) -> None:
        super().__init__(client, names, self._take, reporter, plain_text=plain_text, access=access)
        self.manifest = BackupManifest()
        self.missed = Counter[str]()
        self.expired = Counter[str]()
        self._base = base
        self._usable = usable
        self._uploads = uploads
        self._chunkers: dict[tuple[str, int], _PartitionBackupChunker] = {}
        self._compacted: dict[str, bool] = {}

    async def run(self) -> None:
        await super().run()
        # Keep the old objects of unreadable partitions, so that the next backup can continue from them.
        for name in self.manifest.streams:
            for number, old in self._old_partitions(name).items():
                if number not in self.manifest.partitions.get(name, ()):
                    kept = self._new_partition(name, number, old.first_offset, old)
                    kept.compacted = old.compacted
                    kept.erasures = old.erasures
                    kept.knows_expiry = old.knows_expiry
                    kept.expired.extend(old.expired)
                    # End before a lost object, because the next backup continues after the last one.
                    kept.objects.extend(takewhile(self._is_usable, old.objects))
        # The entries were added in the order in which the leaders answered.
        self.manifest.partitions = {
            name: dict(sorted(partitions.items()))
            for name, partitions in sorted(self.manifest.partitions.items())
        }
        for name, count in sorted(self.missed.items()):
            self._reporter.note(
                f"retention or a purge has removed {counted(count, 'message')} of stream {name} since backup "
                f"{self._base.summary.number}, so no backup has them; to keep all, back up more often or "
                "raise the retention"
            )
        for name, count in sorted((+self.expired).items()):
            self._reporter.note(
                f"{counted(count, 'message')} of stream {name} expired before a backup could copy them; to "
                "keep all, back up more often or give them a longer time to live"
            )

    def _record_overtaken(self, gap: lc.Gap) -> None:
        self.manifest.partitions[gap.stream][gap.partition].overtaken.add(first=gap.first, next=gap.next)
        self._count_missed(gap.stream, gap.partition, gap.first, gap.next)

    def _count_missed(self, name: str, number: int, first: int, next_offset: int) -> None:
        """Count those of some removed offsets that the previous backup lacks, if it has the stream."""
        if partitions := self._old_partitions(name):
            end = self._base.end_of(partitions[number]) if number in partitions else 0
            if count := len(range(max(first, end), next_offset)):
                self.missed[name] += count

    async def _take(self, block: backup_pb2.Block) -> None:
        if block.HasField("messages"):
            del block.messages.removed[:]  # the manifest has them
            await self._chunkers[block.messages.stream, block.messages.partition].add(block)
        elif block.HasField("partition_end"):
            end = block.partition_end
            chunker = self._chunkers.pop((end.stream, end.partition))
            gap = self.gaps.get(end.stream)
            if gap is None or not (gap.deleted or end.partition in gap.partitions):
                chunker.expired.skip_to(end.next_offset)
            await chunker.finish(end.next_offset)
            self.expired[end.stream] += chunker.expired.missed
        else:
            self.manifest.add(block)

    async def _contents(self) -> dict[tuple[str, int], lc.PartitionContents]:
        contents = await super()._contents()
        for name, stream in (await self._client.cluster.streams()).items():
            self._compacted[name] = stream.settings is None or stream.settings.compact_enabled is not False
        return contents

    def _old_partitions(self, name: str) -> Mapping[int, backup_pb2.StoredPartition]:
        old = self._base.streams.get(name)
        same = old is not None and old.created == self._created[name]
        return self._base.partitions.get(name, {}) if same else {}

    def _is_usable(self, stored: backup_pb2.StoredObject) -> bool:
        return stored.name in self._usable and self._usable[stored.name].size == stored.bytes

    def _new_partition(
        self, name: str, number: int, first: int, old: backup_pb2.StoredPartition
    ) -> backup_pb2.StoredPartition:
        new = backup_pb2.StoredPartition(
            stream=name,
            partition=number,
            first_offset=first,
            next_offset=-1,
            truncations=old.truncations,
            missed_deletions=old.missed_deletions,
        )
        self.manifest.partitions.setdefault(name, {})[number] = new
        return new

    def _expected_bytes(self, name: str, number: int, found: lc.PartitionContents) -> int:
        whole = super()._expected_bytes(name, number, found)
        old = self._old_partitions(name).get(number)
        if old is None or not found.stored or not self._reusable(name, found, old):
            return whole
        return whole * min(max(0, found.next_offset - old.next_offset), found.stored) // found.stored

    def _reusable(
        self, name: str, found: lc.PartitionContents, old: backup_pb2.StoredPartition
    ) -> list[backup_pb2.StoredObject]:
        """Return the old objects whose messages need not be read again, unless the log was truncated."""
        objects = [each for each in old.objects if each.last_offset >= found.first_offset]
        changed = self._compacted.get(name, True) or old.compacted or (found.erasures or 0) != old.erasures
        grown = not changed and old.knows_expiry and found.first_offset >= old.first_offset
        if not grown or not all(map(self._is_usable, objects)):
            return []
        now = time.time_ns()
        return list(takewhile(lambda each: not 0 < each.expires <= now, objects))

    async def _write_partition(
        self, name: str, number: int, found: lc.PartitionContents, write: Write, advance: Advance
    ) -> None:
        old = self._old_partitions(name).get(number, backup_pb2.StoredPartition())
        objects = [each for each in old.objects if each.last_offset >= found.first_offset]
        usable = list(filter(self._is_usable, objects))
        try:
            truncated = bool(objects) and not await self._continues(name, number, found, objects[-1])
            missed = (
                bool(objects)
                and self._compacted.get(name, True)
                and await self._lacks_deletions(name, number, objects[-1], found.high_watermark)
            )
        except lc.NotFoundError:
            raise
        except lc.LiftbridgeError as error:
            await self._check_stream(name)
            self._record_unreadable(name, number, error)
            return
        if truncated:
            self._reporter.note(
                f"partition {number} of stream {name} has lost messages that the last backup has"
            )
        new = self._new_partition(name, number, found.first_offset, old)
        self._count_missed(name, number, 0, found.first_offset)
        new.truncations += truncated
        new.missed_deletions += missed
        new.compacted = self._compacted.get(name, True)
        new.erasures = found.erasures or 0
        new.mirror_time = 0 if found.mirror_time is None else max(found.mirror_time, 1)
        new.knows_expiry = True
        if not truncated and (kept := self._reusable(name, found, old)):
            new.objects.extend(kept)
            start = kept[-1].last_offset + 1
            usable = objects[len(kept) :]
            advance(start - found.first_offset)
            for each in old.expired:
                if offsets := range(max(each.first, found.first_offset), min(each.next, start)):
                    new.expired.add(first=offsets.start, next=offsets.stop)
            found = replace(found, first_offset=start)
        explained: Callable[[], Iterator[tuple[int, int]]] = partial(self._erased_or_lost, name, number)
        backed_up = self._base.end_of(old)
        if found.mirror_time is not None and not backed_up:
            # A mirror has no record of what its source had erased before the mirror could copy it.
            explained = partial(iter, [(0, found.high_watermark + 1)])
        expired = ExpiredOffsetFinder(new, found.first_offset, backed_up, explained)
        self._chunkers[name, number] = _PartitionBackupChunker(new, usable, self._uploads, expired)
        await super()._write_partition(name, number, found, write, advance)

    def _erased_or_lost(self, name: str, number: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges of offsets for which the servers have reported why they are empty."""
        state = (item for block in self.manifest.state.get(name, ()) for item in block.states.items)
        erased, _ = erased_since((item for item in state if item.partition == number), 0)
        yield from ((offset, offset + 1) for offset in erased)
        if inventory := recorded_inventories(self.manifest.streams[name]).get(number):
            yield from ((offsets.start, offsets.stop) for _, offsets in inventory.missing)

    async def _lacks_deletions(
        self, name: str, number: int, last: backup_pb2.StoredObject, high_watermark: int
    ) -> bool:
        """Return whether compaction has removed deletions that came after the previous backup."""
        start = last.last_offset + 1
        # The stop position "latest" would need the permission FetchPartitionMetadata.
        async with self._client.subscribe(
            name, number, start=start, stop=max(start, high_watermark), resume=True, keep_paused=True
        ) as messages:
            return messages.deletions_removed

    async def _continues(
        self, name: str, number: int, found: lc.PartitionContents, last: backup_pb2.StoredObject
    ) -> bool:
        """Return whether the partition still matches the previous backup, whose last object is `last`."""
        if last.last_offset > found.high_watermark:
            return False
        message = await self._message_at(name, number, last.last_offset)
        if message is None:
            return True
        parsed = decode_stored(message)
        if parsed.offset > last.last_offset:
            return True  # retention or a purge has just removed that message, so the read began after it
        if parsed.offset == last.last_offset:
            return zlib.crc32(stored_form(message)) == last.last_checksum
        # The last backed-up message has expired, or was erased or compacted, so we got one with a lower
        # offset. If its timestamp is later than all those in `last`, the log was truncated and rewritten.
        return parsed.timestamp <= last.newest_time

    async def _message_at(self, name: str, number: int, offset: int) -> bytes | None:
        """Return the message at an offset, or else the nearest one before it."""
        # Try the exact offset first: without a stop offset, the server sends a whole batch of older messages,
        # of which only the first is needed.
        for stop in (offset, None):
            async with self._client.subscribe(
                name, number, start=offset, stop=stop, reverse=True, resume=True, keep_paused=True
            ) as messages:
                if batch := await messages.encoded_batch():
                    return batch[0]
        return None
