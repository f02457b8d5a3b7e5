"""Cuts the responses of a subscription to the size that a member needs, without decoding their records."""

from __future__ import annotations

from typing import NamedTuple

from liftbridge.native._table import outline_records, size_of_records
from liftbridge.proto import api_pb2
from liftbridge.protocol.group_member import BATCH_BYTES
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE
from liftbridge.protocol.record_batches import RECORDS_TAG


class EncodedRecords(NamedTuple):
    """The field `records` of one response, in pieces."""

    pieces: list[memoryview]
    record_count: int
    first_offset: int
    last_offset: int


class BatchCutter:
    """A position in whole, length-prefixed `RecordBatch` messages.

    Each call gets the same bytes again, so that the server's budget can drop them in between.
    """

    def __init__(self) -> None:
        self.position = 0
        self._message_end = 0

    def take(self, frames: memoryview, max_records: int) -> EncodedRecords | api_pb2.RecordBatch:
        """Return the next records, possibly of several messages, or else the next message without any."""
        if not self._are_records_next(frames):
            start = self.position + PREFIX_SIZE
            self.position = self._message_end = start + PREFIX.unpack_from(frames, self.position)[1]
            return api_pb2.RecordBatch.FromString(bytes(frames[start : self.position]))
        pieces: list[memoryview] = []
        offsets: list[int] = []
        total = 0
        limit = self.position + BATCH_BYTES
        while total < max_records and self._are_records_next(frames):
            if self.position == self._message_end:
                end = self.position + PREFIX_SIZE + PREFIX.unpack_from(frames, self.position)[1]
                if pieces and end > limit:
                    break
                self.position += PREFIX_SIZE
                self._message_end = end
            rest = frames[self.position : self._message_end]
            piece = rest[: size_of_records(rest, max_records - total)]
            count, first, last = outline_records(piece)
            pieces.append(piece)
            offsets += first["offset"], last["offset"]
            total += count
            self.position += len(piece)
        return EncodedRecords(pieces, total, offsets[0], offsets[-1])

    def _are_records_next(self, frames: memoryview) -> bool:
        # After an empty message, this byte is the zero with which the next prefix begins.
        tag = self.position + PREFIX_SIZE
        return self.position < self._message_end or frames[tag : tag + 1] == RECORDS_TAG
