"""Searches a log for the keys that an erasure concerns (`broker/erasure/answers.py`).

The searches include expired and purged messages, because the files still have them. They block.

Tests: tests/system/server/test_server_erasures.py, tests/virtual/test_virtual_deletions.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from liftbridge._log import RecordFilter, hashes_of_key
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.core.metadata.erasures import ERASED_KEY, INHERITED
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.placeholders import is_placeholder
from liftbridge.log import CorruptBatchError, Log
from liftbridge.log.search import FilteredLogReader
from liftbridge.proto import api_pb2


def erased_key(key: bytes, last_offset: int) -> bytes:
    """Return the entry of the metadata that erases the messages of a key up to an offset."""
    return ERASED_KEY.pack(last_offset, *hashes_of_key(key))


def removed_end(log: Log, metadata: PartitionRecord) -> int:
    """Return the offset from which on a log has every message that the partition has had. Does not block."""
    lost = (end for _, end in (*log.holes, *metadata.erasures.given_up))
    return max(log.start_offset, log.compacted_end, metadata.purged, metadata.deletions.clean, *lost)


def stored_messages(
    log: Log, key: bytes, offset: int, floor: int, *, linked: bool
) -> Iterator[api_pb2.Message]:
    """Yield the messages of a key from `offset` down to `floor`.

    With `linked`, the index of a keyed log is used, which leads to no purged message.
    """
    only = RecordFilter(keys=[key])
    only.keep_placeholders()
    search = FilteredLogReader(only, keys=[key] if linked else ())
    while offset >= max(floor, log.start_offset):
        frames, offset = search.read(log.reader, offset, floor, b"", reverse=True)
        yield from messages_in(frames)


def inherited_messages(log: Log, offsets: Iterable[int], created: int) -> bytes:
    """Return an `INHERITED` for each readable message at these offsets that is older than `created`."""
    anything = RecordFilter()
    anything.keep_placeholders()
    entries: list[bytes] = []
    for offset in (each for each in offsets if log.start_offset <= each < log.next_offset):
        with suppress(CorruptBatchError):
            for message in messages_in(log.reader.read_frames(offset, offset + 1, b"", only=anything)[0]):
                if message.timestamp >= created:
                    return b"".join(entries)  # the offsets ascend, so all further messages are newer too
                entries.append(INHERITED.pack(offset, message.timestamp))
    return b"".join(entries)


def emptied_keys(log: Log, offsets: Collection[int], committed: int) -> dict[bytes, int]:
    """Return the keys whose newest committed message is at one of these offsets, each with that offset."""
    anything = RecordFilter()
    last = dict[bytes, int]()
    anything.keep_placeholders()
    for offset in sorted(each for each in offsets if log.start_offset <= each <= committed):
        for message in messages_in(log.reader.read_frames(offset, offset + 1, b"", only=anything)[0]):
            last[message.key] = offset

    def is_superseded(key: bytes, offset: int) -> bool:
        newer = stored_messages(log, key, committed, offset + 1, linked=True)
        # Without compaction, an expired message hides nothing.
        return any(log.options.compact or not is_placeholder(each) for each in newer)

    return {key: offset for key, offset in last.items() if key and not is_superseded(key, offset)}


def erasure_refusal(log: Log, offsets: Collection[int], emptied: dict[bytes, int], floor: int) -> str:
    """Return why these offsets of a keyed log cannot be erased, or "".

    A key's newest message must not go while its history stays, because a writer that has read only an older
    message would meet its condition again.
    """
    erased = set(offsets)
    for key, offset in emptied.items():
        for older in stored_messages(log, key, offset, floor, linked=True):
            if older.offset not in erased and not is_placeholder(older):
                return (
                    f"offset {offset} is the newest message of its key, and the older one at offset "
                    f"{older.offset} would take its place; erase all messages of the key with `liftbridge "
                    "stream erase-key`, or append a newer one first"
                )
    return ""
