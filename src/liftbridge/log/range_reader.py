"""Reading a range of offsets for another replica, in whose log it is damaged.

The range comes in pieces. A piece has all that this log has of its offsets, or says that they are damaged
here as well, so that the other replica can ask somebody else for exactly these.

Invariant: offsets count as removed only if retention or compaction has removed their records here.
"""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge._log import CorruptBatchError, ReceivedBatches
from liftbridge.log.log import Log

_MAX_EPOCH = (1 << 64) - 1


@dataclass(frozen=True)
class Piece:
    """The offsets from `first` on and below `next_offset`.

    `batches` are for `ReceivedBatches`. They are empty if all records were removed, or if `damaged` says that
    the offsets are damaged here.
    """

    first: int
    next_offset: int
    batches: bytes = b""
    damaged: bool = False


def read_range(log: Log, first: int, following: int, max_bytes: int) -> list[Piece]:
    """Return the offsets from `first` on and below `following`, or the beginning of them. Blocks.

    All batches without records at `first` and at `following` are included.

    Arguments:
        following: at most the end of the log.
        max_bytes: the maximum size of all batches. The first one may be larger.

    Raises OSError, LogError.
    """
    assert following <= log.next_offset, (following, log)
    pieces: list[Piece] = []
    place, epoch, size = first, 0, 0
    while size < max_bytes and (place < following or not pieces):
        try:
            payload, _ = log.reader.read_batches(place, epoch, max_bytes - size)
        except CorruptBatchError:
            end = _end_of_damage(log, place, following)
            if end == place and epoch < _MAX_EPOCH:
                epoch = _MAX_EPOCH  # skip the damaged batches without records at this offset
                continue
            piece = Piece(place, end if end > place else following, damaged=True)
        else:
            piece, epoch = _within(payload, place, following, epoch)
        pieces.append(piece)
        size += len(piece.batches)
        if piece.next_offset == place:
            break  # there is nothing but batches without records
        place = piece.next_offset
    return pieces


def _end_of_damage(log: Log, offset: int, following: int) -> int:
    for damage in log.reader.damage_at(offset):
        if damage.first_offset <= offset <= damage.next_offset:
            return min(damage.next_offset, following)
    return offset  # it was repaired meanwhile


def _within(payload: bytes, first: int, following: int, last: int) -> tuple[Piece, int]:
    """Return the part of some batches in a range, and the epoch of its last batch, otherwise `last`."""
    batches = ReceivedBatches(payload, first)
    start = end = 0
    place = first
    for number, (_, next_offset, epoch, size) in enumerate(batches):
        base = batches.base_offset(number)
        if base > following or (base == following and next_offset > base):
            return Piece(first, following, payload[start:end]), last
        if base < first or next_offset > following:
            if batches.records(number):
                # A batch cannot be split. Another replica may have its records in other batches.
                return Piece(
                    first, place if place > first else following, payload[start:end], place == first
                ), last
            if next_offset > following:
                return Piece(first, following, payload[start:end]), last
            start = end + size  # a gap that begins before the range
        end += size
        place, last = next_offset, epoch
    return Piece(first, place if batches.number else following, payload[start:end]), last
