"""The parsers of a `Consume` call: batches that another server relays, and the requests of the client.

Checked: valid batches are cut into messages with the same records, within the limits; other bytes raise
ValueError or pass as they are; what is sent at once continues the partition; a request counts as a commit
only if it is nothing else for protobuf.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace

from fuzz_targets.script import Script, written
from fuzz_targets.strict_protobuf import parse
from liftbridge.native._replication import BatchCutter, PartitionFeedBase, ResponseQueueBase
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse, Record, RecordBatch
from liftbridge.protocol.group_window import WorkWindow
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, PREFIX_SIZE, message_frame

INSTRUMENTED = ()
MAX_LENGTH = 1024
WORDS = (b"\0\0\0\0\2", b"\x10\1", b"\x6a\2\x08\1", b"\x6a\0", b"\x0a\0", b"\x1a\0", b"\xff" * 9 + b"\1")

BATCHES, RAW_BATCHES, COMMITS = range(3)
HEADER = ConsumeResponse(stream="s", partition=1)


def seeds() -> Iterator[bytes]:
    yield written(BATCHES, 2, 40, 0, 2, 0, b"a", 1, b"", 0, 9, 3, 1, b"b" * 50, 200, b"c", 1, b"d")
    yield written(BATCHES, 9, 200, 0, 2, 5, b"a", 1, b"b", 1, 1, b"c")
    yield written(RAW_BATCHES, 1, 9, 0, 1, b"\x6a\2\x08\1\x6a\0", 1, b"\x08\5", 0, b"\0\0\0\0\2\x6a\0")
    yield written(COMMITS, 5, 1, b"\x10\1", 1, b"\x10\3", 1, b"\x10\4\x1a\0", 1, b"\x10\5")
    yield written(COMMITS, 2, 0, b"\0\0\0\0\2\x10\2", 1, b"\x10\3")


def run(data: bytes) -> None:
    script = Script(data)
    kind = script.number() % 3
    if kind == COMMITS:
        check_commits(script.number() % 200, raw_frames(script))
        return
    max_records, max_bytes, last = script.number() + 1, script.number() * 4, script.number() - 2
    if kind == BATCHES:
        batches = list(valid_batches(script))
        check_cutting(batches, max_records, max_bytes)
        check_sending(batches, max_records, max_bytes, last)
    else:
        check_raw_batches(raw_frames(script), max_records, max_bytes, last)


def raw_frames(script: Script) -> bytes:
    """Return messages that have either a correct prefix or none."""
    frames = b""
    while script:
        frames += message_frame(script.string()) if script.number() % 2 else script.string()
    return frames


def valid_batches(script: Script) -> Iterator[RecordBatch]:
    """Yield what a subscription sends: batches of records, and notices without any."""
    offset = -1
    while script:
        batch = RecordBatch()
        for _ in range(script.number() % 5):
            offset += 1 + script.number() ** 5
            batch.records.add(offset=offset, value=script.string())
        yield batch if batch.records else RecordBatch(offset=script.number())


def frames_of(*messages: RecordBatch | ConsumeRequest) -> bytes:
    return b"".join(message_frame(message.SerializeToString()) for message in messages)


def body_of(message: bytes) -> bytes:
    assert message == message_frame(message[PREFIX_SIZE:])
    return message[PREFIX_SIZE:]


def contents(batches: list[RecordBatch]) -> list[Record | RecordBatch]:
    return [each for batch in batches for each in batch.records or [batch]]


class Tenure(enum.Enum):
    GRANTED = enum.auto()
    REVOKED = enum.auto()


class Position:
    handled = -1


class Call:
    """The native half of a call with one partition, and a connection that takes every response."""

    responding = True
    compressor = None

    def __init__(self, max_records: int = 1000, max_bytes: int = 1000) -> None:
        self.sent: list[bytes] = []
        self.member = SimpleNamespace(lease_end=1.0)
        self.owned = SimpleNamespace(tenure=Tenure.GRANTED, position=Position())
        window = WorkWindow(fixed_records=max_records)
        event = SimpleNamespace(is_set=False, set=lambda: None)
        self.ledger = ResponseQueueBase(self, self.member, window, 1, float, event, event)
        self.sender = PartitionFeedBase(
            self.ledger, self.owned, Tenure.GRANTED, HEADER.SerializeToString(), max_bytes, event
        )
        self.sender._last = -1

    def send_at_once(self, frame: bytes) -> bool:
        self.sent.append(body_of(frame))
        return True


def check_cutting(batches: list[RecordBatch], max_records: int, max_bytes: int) -> list[RecordBatch]:
    frames, cutter, taken = frames_of(*batches), BatchCutter(), []
    largest = max((batch.ByteSize() for batch in batches), default=0)
    while cutter.position < len(frames):
        taken.append(batch := parse(RecordBatch, body_of(cutter.take(frames, max_records, max_bytes))))
        assert cutter.count == len(batch.records) <= max_records
        assert batch.ByteSize() <= max(max_bytes, largest)
        if records := batch.records:
            assert (cutter.first_offset, cutter.last_offset) == (records[0].offset, records[-1].offset)
    assert contents(taken) == contents(batches)
    return taken


def check_sending(batches: list[RecordBatch], max_records: int, max_bytes: int, last: int) -> bool:
    call, frames = Call(max_records, max_bytes), frames_of(*batches)
    call.sender._last = last
    records = [record for batch in batches for record in batch.records]
    fits = 0 < len(records) <= max_records and (len(batches) == 1 or len(frames) <= max_bytes)
    is_sent = call.sender.send_at_once(frames)
    assert is_sent == (fits and all(batch.records for batch in batches) and records[0].offset > last)
    expected = ConsumeResponse(id=1, stream=HEADER.stream, partition=HEADER.partition, records=records)
    assert [parse(ConsumeResponse, each) for each in call.sent] == [expected] * is_sent
    assert call.sender._last == (records[-1].offset if is_sent else last)
    assert call.ledger.records == len(records) * is_sent
    return is_sent


def check_raw_batches(frames: bytes, max_records: int, max_bytes: int, last: int) -> None:
    cutter = BatchCutter()
    with suppress(ValueError):
        while True:
            before = cutter.position
            body = body_of(cutter.take(frames, max_records, max_bytes))
            assert before < cutter.position <= len(frames) and len(body) <= cutter.position - before
            assert cutter.count <= max_records
    call = Call(max_records, max_bytes)
    call.sender._last = last
    is_sent = False
    with suppress(ValueError):
        is_sent = call.sender.send_at_once(frames)
    assert len(call.sent) == is_sent and (is_sent or call.sender._last == last)


def check_commits(responses: int, frames: bytes) -> int:
    """Return how many bytes were taken by a call whose response with each id has that offset."""
    call = Call()
    for number in range(1, responses + 1):
        call.ledger.send(b"", EMPTY_MESSAGE, 1)
        call.ledger.advance(call.owned.position, number)
    size = 0
    with suppress(ValueError):  # the reader of the call passes only whole, uncompressed messages
        size = call.ledger.take_commits(frames)
    committed, position = 0, 0
    while position < size:
        end = position + PREFIX_SIZE + int.from_bytes(frames[position + 1 : position + PREFIX_SIZE], "big")
        request = parse(ConsumeRequest, body_of(frames[position:end]))
        assert request == ConsumeRequest(commit=request.commit) and request.commit <= responses
        committed, position = max(committed, request.commit), end
    assert position == size
    assert call.ledger.records == responses - committed
    assert call.owned.position.handled == (committed or -1)
    return size
