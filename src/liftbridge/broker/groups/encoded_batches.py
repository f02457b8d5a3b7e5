"""Record batches that the server passes on to a member without decoding the records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from liftbridge.client._groups.reader import BATCH_BYTES
from liftbridge.client._subscribe.responses import ReceivedBatch, Response
from liftbridge.proto import internal_pb2


class EncodedRecords(NamedTuple):
    """The field `records` of one response, in pieces."""

    pieces: list[bytes]
    record_count: int
    last_offset: int


def regrouped(batches: Iterable[Response], max_records: int) -> Iterator[EncodedRecords]:
    """Join small batches, and split those with more than `max_records`."""
    pieces: list[bytes] = []
    count = size = last_offset = 0
    for batch in _split(batches, max_records):
        if pieces and (count + batch.count > max_records or size + len(batch.data) > BATCH_BYTES):
            yield EncodedRecords(pieces, count, last_offset)
            pieces = []
            count = size = 0
        pieces.append(batch.data)
        count += batch.count
        size += len(batch.data)
        last_offset = batch.ends[-1].offset
    if pieces:
        yield EncodedRecords(pieces, count, last_offset)


def _split(batches: Iterable[Response], max_records: int) -> Iterator[ReceivedBatch]:
    for batch in batches:
        assert isinstance(batch, ReceivedBatch), "all servers of this feature level send batches"
        if batch.count <= max_records:
            yield batch
            continue
        records = internal_pb2.EncodedRecordBatch.FromString(bytes(batch.data)).records
        for first in range(0, batch.count, max_records):
            part = internal_pb2.EncodedRecordBatch(records=records[first : first + max_records])
            yield ReceivedBatch(part.SerializeToString(), "", 0)
