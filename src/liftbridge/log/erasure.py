"""Erasure: removes single records from the files of a log. Their offsets stay empty.

Each segment that contains such a record is rewritten without it, as in compaction, and replaces the old file
(`segment_swap.py`). The active segment is sealed first. An encrypted segment gets a new data key.

The file `erased` in the log's directory stores how many erasures this replica has completed. It has the
format described in `notes.py`, with the magic "LBERASED". If it is lost, none count as complete.

The records of an erased key are found by a scan of the log. The note `erased-keys`, with the magic
"LBERKEYS", has a digest of the keys for which that is done, so that a restart does not repeat the scan.

Invariants:

- An offset counts as erased only if no file has its record, also after a power failure.
- A damaged segment is not rewritten, because its lost records would then look deliberately removed.
- After a crash, each segment has all of the records to erase, or none of them.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, takewhile
from pathlib import Path

from liftbridge._log import CorruptBatchError, ErasedKeys, offsets_of_erased, xxh64
from liftbridge.log.compaction import CompactionRun, LogCompactor
from liftbridge.log.keys import LogKeyIndex
from liftbridge.log.maintenance import MaintenanceLock, RemovedSegments
from liftbridge.log.notes import read_number, write_number
from liftbridge.log.reader import LogReader
from liftbridge.log.set_aside import SetAsideCopies, damaged_files
from liftbridge.log.state import LogState, SegmentSnapshot
from liftbridge.log.throttle import DiskBandwidthThrottle
from liftbridge.log.writer import LogWriter
from liftbridge.util.durable_files import sync_directory

_NOTE_NAME = "erased"
_MAGIC = b"LBERASED"
_KEYS_NOTE_NAME = "erased-keys"
_KEYS_MAGIC = b"LBERKEYS"
# Releases before 0.9.0 have at most this many keys, and digest them as text. Their notes stay valid.
_MAX_KEYS_AS_TEXT = 2000


@dataclass
class ErasureResult:
    """The result of an erasure. Offsets beyond the end of the log are in none of the lists.

    Attributes:
        gone: the offsets whose records are in no file.
        removed: the subset of `gone` that this erasure removed.
        damaged: the offsets whose segments have to be repaired first.
        has_damaged_keys: whether such a segment could not be searched for the erased keys.
    """

    gone: list[int] = field(default_factory=list)
    removed: list[int] = field(default_factory=list)
    damaged: list[int] = field(default_factory=list)
    has_damaged_keys: bool = False


def erase_records(
    log: LogState, reader: LogReader, offsets: Sequence[int], compaction: Callable[[int], CompactionRun]
) -> ErasureResult:
    """Erase the records at `offsets`. No other code may replace or remove segments meanwhile. Blocks.

    `compaction(offset)` seals the segment that contains the offset, and returns the `CompactionRun` with
    which to rewrite it. Raises the errors of `CompactionRun`.
    """
    done = ErasureResult()
    present: list[int] = []
    end = log.segments.active.next_offset
    for offset in sorted(each for each in set(offsets) if each < end):
        try:
            (present if reader.has(offset) else done.gone).append(offset)
        except CorruptBatchError:  # noqa: PERF203 (continue with the other offsets)
            done.damaged.append(offset)
    if not present:
        return done
    run = compaction(present[-1])
    for sealed, group in groupby(present, log.segments.holder):
        assert sealed is not None, "the segment of the highest offset was sealed"
        inside = list(group)
        try:
            intact = not sealed.open().holes
            if intact:
                run.erase(sealed, inside, time.time_ns())
        except CorruptBatchError:
            intact = False
        (done.removed if intact else done.damaged).extend(inside)
    done.gone += done.removed
    return done


def unerased_keys(log: LogState, end: int) -> ErasedKeys | None:
    """Return the keys that are erased up to an offset below `end`, unless no file has them. Blocks."""
    keys = log.erased_keys.below(end)
    if not keys or read_number(log.directory / _KEYS_NOTE_NAME, _KEYS_MAGIC) == _digest(keys):
        return None
    return keys


def last_doubtful(offsets: Sequence[int], keys: ErasedKeys | None, end: int) -> int:
    """Return the offset up to which messages that were set aside may be erased ones. Nobody searches those.

    A key that had a message in the log can be there at any offset. For other keys, later copies are spared,
    because erasing any key would otherwise delete those of all partitions. The operator is told of them.
    """
    if keys is None:
        return max(offsets, default=-1)
    return max([keys.last, *offsets]) if set(offsets).isdisjoint(_last_offsets(keys)) else end


def _last_offsets(keys: ErasedKeys) -> Sequence[int]:
    return keys.numbers[::3]


def erase_keys(log: LogState, keys: ErasedKeys, compaction: Callable[[int], CompactionRun]) -> ErasureResult:
    """Erase the records of these keys, like `erase_records`. `damaged` gets the first offsets of segments."""
    done = ErasureResult()
    run = compaction(keys.last)
    for sealed in takewhile(lambda each: each.base_offset <= keys.last, run.sealed):
        try:
            run.spend(sealed.size)
            if offsets := offsets_of_erased(sealed.open(), keys):
                run.erase(sealed, offsets, time.time_ns())
                done.removed += offsets
        except (CorruptBatchError, FileNotFoundError):  # noqa: PERF203 (continue with the other segments)
            done.damaged.append(sealed.base_offset)
    if not done.damaged:
        write_number(log.directory / _KEYS_NOTE_NAME, _KEYS_MAGIC, _digest(keys))
    return done


def forget_erased_keys(directory: Path) -> None:
    """Have the log scanned again, before it gets old records from another replica. Raises OSError."""
    if (note := directory / _KEYS_NOTE_NAME).exists():
        note.unlink()
        sync_directory(directory)


def _digest(keys: ErasedKeys) -> int:
    is_short = len(keys) <= _MAX_KEYS_AS_TEXT
    return xxh64(repr(keys.entries).encode() if is_short else keys.numbers.tobytes()) >> 1


def sealed_early(log: LogState, segments: SegmentSnapshot) -> int:
    """Return how many of the newest sealed segments were sealed early, only to erase records in them.

    Retention keeps these segments. Otherwise erasing one message could remove all other messages of a stream
    with a low retention limit.
    """
    erased = log.erased
    keys = log.erased_keys
    size = segments.active.end
    count = 0
    for sealed in reversed(segments.sealed):
        size += sealed.size
        has_erased = bisect_left(erased, sealed.base_offset) < bisect_left(erased, sealed.next_offset)
        if not has_erased and keys.last >= sealed.base_offset:
            has_erased = any(sealed.base_offset <= last < sealed.next_offset for last in _last_offsets(keys))
        if not has_erased or size > log.options.segment_bytes:
            break
        count += 1
    return count


def read_completed(directory: Path) -> int:
    """Return how many erasures are complete in the log in a directory. Raises OSError."""
    return read_number(directory / _NOTE_NAME, _MAGIC) or 0


def write_completed(directory: Path, count: int) -> None:
    """Durably store the number of completed erasures. Raises OSError."""
    write_number(directory / _NOTE_NAME, _MAGIC, count)


class LogEraser:
    """Removes erased records, and those that the cluster has given up, from the files of a log."""

    __slots__ = ("_compactor", "_copies", "_key_index", "_lock", "_reader", "_removed", "_state", "_writer")

    def __init__(
        self,
        state: LogState,
        writer: LogWriter,
        reader: LogReader,
        lock: MaintenanceLock,
        removed: RemovedSegments,
        key_index: LogKeyIndex,
        copies: SetAsideCopies,
        compactor: LogCompactor,
    ) -> None:
        self._state = state
        self._writer = writer
        self._reader = reader
        self._lock = lock
        self._removed = removed
        self._key_index = key_index
        self._copies = copies
        self._compactor = compactor

    def erase(self, offsets: Sequence[int], throttle: DiskBandwidthThrottle) -> ErasureResult:
        """Remove the records at these offsets from the files, durably. The offsets stay empty.

        The keys that the log hides are removed too. Offsets without a record cost a short read. Raises the
        errors of `LogCompactor.compact`. After an error, some of the records may already be erased.
        """
        state = self._state
        with self._lock.preempting_compaction():
            state.check_usable()
            self._removed.delete()
            end = state.segments.active.next_offset
            keys = unerased_keys(state, end)
            last = last_doubtful(offsets, keys, end)
            for path, first in damaged_files(state.directory).items():
                if first <= last:
                    path.unlink()
            # This also makes those deletions durable, and the ones of an interrupted retention.
            self._copies.drop_due(time.time_ns(), last + 1)
            of_keys = ErasureResult()
            if keys is not None:
                of_keys = erase_keys(state, keys, partial(self._compactor.rewriting, throttle))
            done = self._erase([offset for offset in offsets if offset < end], throttle)
            if state.shared.write_ahead is not None:  # it keeps records that retention or compaction removed
                state.shared.write_ahead.erase((state.stream_id, state.partition))
            if of_keys.damaged:
                done.gone = [offset for offset in done.gone if offset < of_keys.damaged[0]]
            return ErasureResult(
                done.gone,
                of_keys.removed + done.removed,
                of_keys.damaged + done.damaged,
                bool(of_keys.damaged),
            )

    def give_up(self, first: int, next_offset: int, throttle: DiskBandwidthThrottle) -> list[Path]:
        """Remove the records of a range that the cluster has given up, and return where they are set aside.

        Raises CorruptBatchError while one of their segments is damaged, and the errors of `erase`.
        """
        state = self._state
        kept = list[Path]()
        with self._lock.preempting_compaction():
            while first < min(next_offset, state.segments.active.next_offset):
                offsets, first = self._reader.offsets_in(first, next_offset)
                if not offsets:
                    continue
                self._writer.seal(offsets[0])
                sealed = state.segments.holder(offsets[0])
                assert sealed is not None, "it was just sealed"
                for damaged in self._reader.damage_at(offsets[0]):
                    raise CorruptBatchError(
                        damaged.path,
                        damaged.position,
                        damaged.reason,
                        damaged.first_offset,
                        damaged.next_offset,
                    )
                kept.append(self._copies.keep(sealed.base_offset, [sealed.path]))
                self._erase(offsets, throttle)
        return kept

    def _erase(self, offsets: Sequence[int], throttle: DiskBandwidthThrottle) -> ErasureResult:
        done = erase_records(self._state, self._reader, offsets, partial(self._compactor.rewriting, throttle))
        self._key_index.update(everything=bool(done.removed))
        return done
