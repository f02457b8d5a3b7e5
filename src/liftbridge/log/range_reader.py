"""Reads a range of offsets for another replica that needs it to repair its damaged log, or verifies it.

The range is returned in pieces. Each piece either contains all batches that this log has for its offsets, or
marks those offsets as damaged here too, so that the other replica can request exactly those from a third one.

Invariant: an offset is reported as removed only if retention or compaction has removed its record from this
log, never because it is damaged.
"""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge._log import CorruptBatchError, ReceivedBatches
from liftbridge.log.log import Log

_MAX_EPOCH = (1 << 64) - 1


@dataclass(frozen=True)
class RepairDataChunk:
    """The content of a log for the offsets in [`first`, `next_offset`).

    `batches` is input for `ReceivedBatches`. It is empty if all records were removed, or if the range is
    `damaged` in this log.
    """

    first: int
    next_offset: int
    batches: bytes = b""
    damaged: bool = False


def read_range(log: Log, first: int, next_offset: int, max_bytes: int) -> list[RepairDataChunk]:
    """Return the pieces for the offsets in [`first`, `next_offset`), or for a prefix of that range. Blocks.

    Batches without records at `first` and at `next_offset` are included. The batches total at most
    `max_bytes`, except that the first may be larger. Raises OSError or LogError.
    """
    pieces: list[RepairDataChunk] = []
    place = first
    epoch = 0
    size = 0
    while size < max_bytes and (place < next_offset or not pieces):
        try:
            payload, _ = log.reader.read_batches(place, epoch, max_bytes - size)
        except CorruptBatchError:
            end = _end_of_damage(log, place, next_offset)
            if end == place and epoch < _MAX_EPOCH:
                epoch = _MAX_EPOCH  # only control batches are damaged at this offset, so skip them
                continue
            piece = RepairDataChunk(place, end if end > place else next_offset, damaged=True)
        else:
            piece, epoch = _within(payload, place, next_offset, epoch)
        size += len(piece.batches)
        if pieces and pieces[-1].first == place and not piece.damaged:
            # Compaction has left only control batches in the previous segment, and those cover no offsets.
            piece = RepairDataChunk(place, piece.next_offset, pieces.pop().batches + piece.batches)
        pieces.append(piece)
        place = piece.next_offset
    return pieces


def verify_range(log: Log, first: int, next_offset: int, max_bytes: int) -> tuple[int, list[tuple[int, int]]]:
    """Sync the log, and scan the segments of a range until their size exceeds `max_bytes`. Blocks.

    Returns the offset reached and the damaged ranges. Unlike a read, this notices the loss of a file that is
    still open. Raises OSError or LogError.
    """
    log.writer.sync()
    damaged = []
    place = first
    size = 0
    while size < max_bytes:
        segments = log.segments
        place = max(place, segments.start)
        if place >= min(next_offset, segments.active.next_offset):
            break
        segment = segments.holder(place) or segments.active
        end = segment.next_offset
        damage = log.reader.damage_at(place)
        if (log.segments.holder(place) or log.segments.active) is not segment:
            continue  # the scan may have covered other offsets
        if segment is segments.active:
            segment.path.stat()  # it was scanned through its open file
        for hole in damage:
            # A damaged header costs no message now, but may cost the segment when it is opened again.
            has_offsets = hole.first_offset < hole.next_offset
            damaged.append((hole.first_offset, hole.next_offset) if has_offsets else (place, end))
        size += segments.active.end if segment is segments.active else segment.size
        place = end
    return place, damaged


def _end_of_damage(log: Log, offset: int, next_offset: int) -> int:
    for damage in log.reader.damage_at(offset):
        if damage.first_offset <= offset <= damage.next_offset:
            return min(damage.next_offset, next_offset)
    return offset  # it was repaired meanwhile


def _within(payload: bytes, first: int, end_offset: int, last: int) -> tuple[RepairDataChunk, int]:
    """Return the piece of `payload` that lies in a range, and the epoch of its last batch (or `last`)."""
    batches = ReceivedBatches(payload, first)
    start = end = 0
    place = first
    for number, (_, next_offset, epoch, size) in enumerate(batches):
        base = batches.base_offset(number)
        if base > end_offset or (base == end_offset and next_offset > base):
            return RepairDataChunk(first, end_offset, payload[start:end]), last
        if base < first or next_offset > end_offset:
            if batches.records(number):
                # This batch crosses a boundary of the range and cannot be split, so this log cannot supply
                # its offsets. Another replica may have batched the same records differently.
                return RepairDataChunk(
                    first, place if place > first else end_offset, payload[start:end], place == first
                ), last
            if next_offset > end_offset:
                return RepairDataChunk(first, end_offset, payload[start:end]), last
            start = end + size  # skip a gap marker that begins before the range
        end += size
        place = next_offset
        last = epoch
    return RepairDataChunk(first, place if batches.number else end_offset, payload[start:end]), last
