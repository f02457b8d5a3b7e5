"""Decides which messages of a partition are erased. Logs, mirrors and backups all follow this record.

An erasure is a fact about the stream, and is recorded whether or not a replica still has the message.

The metadata lists the erased offsets. Each replica hides the messages at these offsets and removes them from
its files, even if it receives them only later. To keep that work bounded, replicas forget the oldest erasures
once all have confirmed that they have completed them. These offsets then move to `earlier`, where a backup or
a mirror finds them however long it was away.

Erasures are counted, and each log stores how many it has completed. A log that has not completed all
forgotten erasures must be an outdated copy, and is replaced (`broker/partitions/maintenance/eraser.py`).

An erased message takes its id out of the log, so the metadata keeps hashes of the id. A publisher that
resends the message within the dedup window is then answered as for any duplicate, also after a restart or a
restore.

A key is erased up to an offset. Each replica compacts at its own pace, and backups keep what all replicas
have removed, so no list of offsets would cover its messages. The metadata keeps hashes of the key instead.
An entry of `keys` belongs to an erased offset, which is the form that old journals contain, and an entry of
`whole_keys` stands alone.

The metadata also lists the ranges of lost offsets that an operator has given up. A replica that lacks them
stops waiting for a copy, and one that returns with them removes them, so that all replicas stay equal.

Invariants:
- A partition remembers at least its latest `KEPT` erasures, and never more than `MAX_REMEMBERED`.
- An erasure is forgotten only if all current replicas have confirmed it.
- `earlier`, `whole_keys` and `inherited` only grow, by 8, 32 and 16 bytes for each entry. A further
  erasure runs no bytecode for each of these entries.
- `end` is above every offset up to which a key is erased, so no new message is taken for an erased one.
- A repeated operation changes nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable
from dataclasses import replace

from liftbridge.core.metadata.model import ErasedOffsetList, PartitionRecord, StreamRecord
from liftbridge.core.metadata.stream_operations import EraseMessagesOperation, GiveUpOffsetsOperation
from liftbridge.core.offset_ranges import joined
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason
from liftbridge.util.quantities import INT64_MAX

# Never change these limits: all versions must get the same result when they apply an operation.
KEPT = 1000  # erasures that a partition remembers even after all replicas have completed them
MAX_AT_ONCE = 1000  # offsets in one request
MAX_REMEMBERED = KEPT + MAX_AT_ONCE
MAX_GIVEN_UP = 1000  # ranges; the lowest ones are forgotten
# Once all `whole_keys` of a cluster have this size, a key is recorded only where it has a message. This is
# half of the largest snapshot that a server accepts, so that servers can still join the cluster.
MAX_WHOLE_KEYS_BYTES = 512 << 20
# The id of an erased message, as `DeduplicationState.id_at` returns it: offset, timestamp and two hashes.
ERASED_ID = struct.Struct("<qqQI")
# An erased key: the offset of its last erased message, and the two numbers of `hashes_of_key`.
ERASED_KEY = struct.Struct("<qQQ")
# The same, and the time of the erasure in ns. That is 0 if the key only followed its newest message. The
# offset is -1 if the partition never had the key, which a predecessor of the stream may have had.
WHOLE_KEY = struct.Struct("<qQQq")
_OFFSET_OF_KEY = struct.Struct("<q24x")
_BYTES_OF_KEY = struct.Struct(f"{WHOLE_KEY.size}s")
# For up to this many keys, searching the record for each is faster than unpacking all of its entries once.
_MAX_SEARCHED = 8
EARLIER_OFFSET = struct.Struct("<q")
# The offset and the timestamp of a restored message, by which the backups of its original recognize it.
INHERITED = struct.Struct("<qq")


def erased_keys(erasures: ErasedOffsetList, known: int = 0) -> bytes:
    """Return a `WHOLE_KEY` for each erased key of a partition, from which `ErasedKeys` is built.

    The first `known` bytes of `whole_keys` are left out.
    """
    return erasures.whole_keys[known:] + _without_times(erasures.keys)


def _without_times(keys: Iterable[bytes]) -> bytes:
    """Return a `WHOLE_KEY` for each `ERASED_KEY`."""
    return b"".join(key.ljust(WHOLE_KEY.size, b"\0") for key in keys)


def end_of_keys(whole_keys: bytes) -> int:
    """Return one more than the highest offset up to which one of these keys is erased."""
    last: int = max(_OFFSET_OF_KEY.iter_unpack(whole_keys), default=(-1,))[0]
    return last + 1


def unrecorded_keys(erasures: ErasedOffsetList, whole_keys: bytes) -> bytes:
    """Return those of `whole_keys` that a partition has not recorded yet, each once and in their order."""
    given = dict.fromkeys(_BYTES_OF_KEY.iter_unpack(whole_keys))
    if len(given) <= _MAX_SEARCHED:
        return b"".join(entry for (entry,) in given if not _has_entry(erasures.whole_keys, entry))
    recorded = set(given).intersection(_BYTES_OF_KEY.iter_unpack(erasures.whole_keys))
    return b"".join(entry[0] for entry in given if entry not in recorded)


def _has_entry(whole_keys: bytes, entry: bytes) -> bool:
    position = whole_keys.find(entry)
    while position > 0 and position % WHOLE_KEY.size:
        position = whole_keys.find(entry, position + 1)
    return position >= 0


def has_room_for_keys(streams: Iterable[StreamRecord]) -> bool:
    """Return whether a cluster may record a further key in partitions that have no message with it."""
    size = sum(len(each.erasures.whole_keys) for stream in streams for each in stream.partitions)
    return size < MAX_WHOLE_KEYS_BYTES


def revision(erasures: ErasedOffsetList) -> int:
    """Return a number that grows with each erasure."""
    return erasures.count + len(erasures.whole_keys) // WHOLE_KEY.size


def ids_at(ids: Iterable[bytes], offsets: Iterable[int]) -> tuple[bytes, ...]:
    """Return those of `ids` that belong to the offsets, at most one for each."""
    return _entries_at(ERASED_ID, ids, offsets)


def keys_at(keys: Iterable[bytes], offsets: Iterable[int]) -> tuple[bytes, ...]:
    """Return those of `keys` that belong to the offsets, at most one for each."""
    return _entries_at(ERASED_KEY, keys, offsets)


def _entries_at(layout: struct.Struct, entries: Iterable[bytes], offsets: Iterable[int]) -> tuple[bytes, ...]:
    by_offset = {layout.unpack(each)[0]: each for each in entries if len(each) == layout.size}
    return tuple(by_offset[offset] for offset in offsets if offset in by_offset)


def check_offsets(offsets: Collection[int]) -> None:
    """Raise INVALID_ARGUMENT unless an erase request has between 1 and `MAX_AT_ONCE` valid offsets."""
    if not 1 <= len(offsets) <= MAX_AT_ONCE:
        raise invalid(f"specify between 1 and {MAX_AT_ONCE} offsets at a time, not {len(offsets)}")
    for offset in offsets:
        if not 0 <= offset < INT64_MAX:
            raise invalid(f"{offset} is not the offset of a message")


def check_room(stream: StreamRecord, operation: EraseMessagesOperation) -> None:
    """Raise MetadataError if an erasure is invalid, or the partition has too many pending erasures."""
    if operation.offsets or not operation.whole_keys:
        check_offsets(operation.offsets)
    if len(operation.whole_keys) % WHOLE_KEY.size or not all(
        -1 <= last < INT64_MAX for last, *_ in WHOLE_KEY.iter_unpack(operation.whole_keys)
    ):
        raise invalid("the list of erased keys is malformed")
    partition = stream.partitions[operation.partition]
    if len(_divided_offsets(partition, operation)[1]) > MAX_REMEMBERED:
        raise MetadataError(
            Reason.RESOURCE_EXHAUSTED,
            f"nothing was erased: partition {partition.id} of stream {stream.name!r} can track at most "
            f"{MAX_REMEMBERED} erasures that some replica has not completed yet; start or remove the servers "
            "that `liftbridge cluster status` reports problems for",
        )


def with_erased(stream: StreamRecord, operation: EraseMessagesOperation) -> StreamRecord:
    """Return the stream with the operation's offsets recorded as erased. Call `check_room` first."""
    partition = stream.partitions[operation.partition]
    return stream.with_partition(partition._replace(erasures=_with_operation(partition, operation)))


def check_give_up(stream: StreamRecord, operation: GiveUpOffsetsOperation) -> None:
    """Raise MetadataError if the range is invalid, or the partition has had an election since."""
    if not 0 <= operation.first < operation.next_offset:
        raise invalid(f"{operation.first} to {operation.next_offset - 1} is not a range of offsets")
    if stream.partitions[operation.partition].leader_epoch != operation.leader_epoch:
        raise MetadataError(
            Reason.FAILED_PRECONDITION,
            f"partition {operation.partition} of stream {stream.name!r} has had an election since; try again",
        )


def with_given_up(stream: StreamRecord, operation: GiveUpOffsetsOperation) -> StreamRecord:
    """Return the stream with the operation's offsets recorded as given up. Call `check_give_up` first."""
    partition = stream.partitions[operation.partition]
    before = partition.erasures
    ranges = joined((*before.given_up, (operation.first, operation.next_offset)))[-MAX_GIVEN_UP:]
    erasures = replace(before, given_up=ranges, end=max(before.end, operation.next_offset))
    return stream.with_partition(partition._replace(erasures=erasures))


def _divided_offsets(
    partition: PartitionRecord, operation: EraseMessagesOperation
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the erased offsets that an operation drops from a partition's list, and the list after it."""
    before = partition.erasures
    offsets = tuple(dict.fromkeys((*before.offsets, *operation.offsets)))
    if offsets == before.offsets:
        return (), offsets
    # Old erasures may be forgotten only if every replica has confirmed them. A replica that was added after
    # the operation was proposed has not, so the operation's confirmation is then ignored.
    confirmed = operation.confirmed if set(partition.replicas) <= set(operation.confirmed_by) else 0
    count = max(0, min(len(offsets) - KEPT, min(confirmed, before.count) - before.forgotten))
    return offsets[:count], offsets[count:]


def _with_operation(partition: PartitionRecord, operation: EraseMessagesOperation) -> ErasedOffsetList:
    before = partition.erasures
    dropped, kept = _divided_offsets(partition, operation)
    if kept == before.offsets:
        return _with_whole_keys(before, operation.whole_keys)
    after = replace(
        before,
        offsets=kept,
        forgotten=before.forgotten + len(dropped),
        end=max(before.end, max(dropped + kept) + 1),
        ids=ids_at((*operation.ids, *before.ids), kept),
        keys=keys_at((*operation.keys, *before.keys), kept),
    )
    if not (operation.keeps_earlier or before.earlier):
        return _with_whole_keys(after, operation.whole_keys)
    after = replace(
        after,
        earlier=before.earlier + b"".join(map(EARLIER_OFFSET.pack, dropped)),
        inherited=before.inherited + (operation.inherited if operation.keeps_earlier else b""),
    )
    return _with_whole_keys(after, _without_times(keys_at(before.keys, dropped)) + operation.whole_keys)


def _with_whole_keys(erasures: ErasedOffsetList, whole_keys: bytes) -> ErasedOffsetList:
    if not (new := unrecorded_keys(erasures, whole_keys)):
        return erasures
    return replace(erasures, end=max(erasures.end, end_of_keys(new)), whole_keys=erasures.whole_keys + new)
