"""Unusual encodings on each way into a log, compared with what the protobuf library makes of them.

Our parsers accept nothing that the library refuses. The library reads each stored message back with the
content that it finds in the input, and the parser of the `log` commands agrees.
"""

from __future__ import annotations

import os
import random
import struct
import time
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace

from google.protobuf import descriptor_pb2, message_factory
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from fuzz_targets import ingest, publish
from fuzz_targets.encodings import NOT_UTF8, Encoder, field
from fuzz_targets.memory import scratch
from fuzz_targets.script import Script
from fuzz_targets.strict_protobuf import parse
from liftbridge._log import BatchBuilder, GoServerLogParser, LogSegment, crc32c, read_frames_backwards
from liftbridge.broker.partitions.appended_copies import copies_of
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.log import layout
from liftbridge.native import _wire as wire
from liftbridge.proto import api_pb2, queue_pb2
from liftbridge.protocol.names import ADDED_HEADERS

INSTRUMENTED = ("fuzz_targets.encodings",)
MAX_LENGTH = 512
WORDS = (
    *NOT_UTF8,
    b"\x8a\x80\x80\x80\x80\0",
    b"\x0b\x0c",
    b"\x4a\6\n\1h\x12\1v",
    b"Nats-TTL",
    b"Nats-Msg-Id",
)

LIMIT = 1 << 20
DESTINATION = field(3, b"s") + b"\x20\0"  # overrides the stream and the partition of a request
CALL_KINDS = {
    "PublishRequest": wire.PublishCallKind.STREAM_CALL,
    "PublishBatchRequest": wire.PublishCallKind.BATCH_CALL,
    "AppendRequest": wire.PublishCallKind.APPEND_CALL,
}
Content = tuple[bytes, bytes, dict[str, bytes]]  # key, value, headers


def _without_maps() -> dict[str, type]:
    """Return the API's types with lists of entries for maps. In a map, this library drops an entry that has
    an unknown field, whereas the server and other libraries drop only the field."""
    file = descriptor_pb2.FileDescriptorProto.FromString(api_pb2.DESCRIPTOR.serialized_pb)
    for message in file.message_type:
        for nested in message.nested_type:
            nested.ClearField("options")
    return message_factory.GetMessages([file])


TYPES = _without_maps()


def decoded(kind: str, data: bytes):
    try:
        return parse(TYPES[f"proto.{kind}"], data)
    except DecodeError:
        return None


def user_headers(pairs) -> dict[str, bytes]:
    return {name: value for name, value in pairs if name not in ADDED_HEADERS}


def content_of(key: bytes, message) -> Content:
    return key, message.value, user_headers((entry.key, entry.value) for entry in message.headers)


def contents_of(request) -> list[Content]:
    if hasattr(request, "messages"):
        return [content_of(each.key, each) for each in request.messages]
    if getattr(request, "events", None) or not hasattr(request, "value"):
        return [content_of(request.key, each) for each in request.events]
    return [content_of(request.key, request)]


def segment_with(builder: BatchBuilder) -> LogSegment:
    path = scratch() / "roundtrip"
    segment = LogSegment(os.open(path, os.O_RDWR | os.O_CREAT), path, 0)
    segment.append(builder, 0)
    return segment


def read_back(builder: BatchBuilder) -> list[Content]:
    """Write a batch to a file, and return what all its readers find."""
    if not builder.count:
        return []
    segment = segment_with(builder)
    frames, _ = segment.read_frames(0, builder.count, b"", now=1)
    batch, _ = segment.read_frames(0, builder.count, LIMIT, now=1)
    reverse, _ = read_frames_backwards(segment, builder.count, 0, b"", now=1)
    stored = segment.read(layout.FIRST_POSITION, builder.size)
    records = list(layout.parse_records(layout.parse_batch_header(stored), stored[80:]))
    contents = [(each.key or b"", each.value or b"", user_headers(each.headers)) for each in records]
    assert all((each.value is None) == bool(each.key and not each.value) for each in records), "tombstones"
    for messages in (
        list(messages_in(frames)),
        list(messages_in(reverse))[::-1],
        api_pb2.RecordBatch.FromString(batch[5:]).records,
        queue_pb2.WorkResponse.FromString(wire.jobs_in(frames)[0]).jobs,
    ):
        assert [(each.key, each.value, user_headers(each.headers.items())) for each in messages] == contents
    assert not any(len(UnknownFieldSet(each)) for each in messages_in(frames))
    return contents


class Leader(wire.LaneSupervisorBase):
    """The partition of a keyed stream and a publish call, connected by a lane or as if by NATS."""

    def __init__(
        self, kind: wire.PublishCallKind = wire.PublishCallKind.STREAM_CALL, *, direct: bool = False
    ) -> None:
        owner = SimpleNamespace(admits=lambda: True, on_messages=lambda: None, answered=lambda: None)
        self.upstream = publish.upstream(LIMIT)
        self.sink = owner.sink = wire.PartitionSink(
            owner, stream=b"s", base_subject=b"s", builder=BatchBuilder(), next_offset=0, last_timestamp=0,
            max_message_bytes=LIMIT, batch_max_messages=LIMIT, check_offsets=False,
            mark=wire.copy_mark(bytes(16), 0),
        )  # fmt: skip
        self.sink.set_keyed(
            None, partition=0, partitions=1, keyed=True, subjects=[], key_tokens=0, tombstones=True
        )
        routes = self.routes = wire.RouteTable()
        route = wire.StreamRoute(b"s", b"s", 1, False, keyed=True)
        routes.put(route)
        router = wire.AckRouter(b"ack")
        self.lanes = router.lanes
        self.call = router.open(owner, routes, self.upstream, kind)
        self.appender = route.appenders[0] = wire.PartAppender(
            wire.ReadCycle(), owner, lambda callback: callback(True)
        )
        self.receiver = wire.PartReceiver(routes, self.lanes)
        self.writer: wire.FrameWriter = self.receiver
        if direct:
            self.lanes.supervisor = self

    def locate(self, lane: wire.PublishLane) -> None:
        lane.writer = self.writer
        lane.via_nats = False
        lane.is_numbered = True

    def deliver(self, payload: bytes, subjects: bytes = b"s 1", headers: bytes = b"") -> None:
        parser = wire.NatsParser(chunk=4096)
        parser.attach(1, self.sink)
        line = b"HMSG %b %d" % (subjects, len(headers)) if headers else b"MSG " + subjects
        parser.feed(b"%b %d\r\n%b\r\n" % (line, len(headers + payload), headers + payload))
        assert parser.dispatch_messages(time.time_ns()) is None

    def relay(self) -> None:
        """Do the work of NATS: deliver all that was sent."""
        sent = self.upstream.take()
        while sent:
            line, _, rest = sent.partition(b"\r\n")
            size = int(line.split()[-1])
            assert ingest.envelope_of(rest[:size]) is not None
            self.deliver(rest[:size])
            sent = rest[size + 2 :]


def by_envelope(script: Script) -> list[Content]:
    data = field(10, b"inbox") + Encoder(script).message(api_pb2.Message.DESCRIPTOR)
    payload = b"\xb9\x0e\x43\xb4\x00\x08\x00\x00" + data
    leader = Leader()
    leader.deliver(payload)
    stored = read_back(leader.sink.records.builder)
    message = decoded("Message", data)
    if message is None:
        assert stored == [(b"", payload, {})]
    elif not leader.sink.counts.messages_refused:
        assert stored == contents_of(message)
        if message.ackInbox == "inbox":
            assert bool(leader.sink.acks) == (message.ackPolicy in ingest.POLICIES)
    return stored


def by_plain_message(script: Script) -> list[Content]:
    encoder = Encoder(script)
    subject, reply, name, header = (ingest.token(encoder.text()).replace(b":", b"") or b"s" for _ in range(4))
    value = b"plain" + encoder.text()
    leader = Leader()
    leader.sink.acks.json_name = b'"s"' * (script.number() % 2)
    leader.deliver(value, subject + b" 1 " + reply, b"NATS/1.0\r\n%b: %b\r\n\r\n" % (name, header))
    stored = read_back(leader.sink.records.builder)
    text = name.decode(errors="replace")
    if not leader.sink.counts.messages_refused and not name.lower().startswith(b"nats-"):
        assert stored == [(b"", value, user_headers([(text, header)] if text.encode() == name else []))]
    return stored


def by_request(kind: str, script: Script, *, direct: bool, unary: bool = False) -> list[Content]:
    data = field(1, b"k") + Encoder(script).message(getattr(api_pb2, kind).DESCRIPTOR) + DESTINATION
    leader = Leader(CALL_KINDS[kind], direct=direct)
    is_accepted = (
        leader.call.offer(data) if unary else not publish.feed(leader.call, publish.frame(data), b"")
    )
    request = decoded(kind, data)
    assert is_accepted == (request is not None)
    leader.relay()
    stored = read_back(leader.sink.records.builder)
    # Valid protobuf may still be refused. The targets `publish` and `batches` check that.
    expected = iter(contents_of(request) if is_accepted else ())
    assert all(each in expected for each in stored)
    return stored


def by_copy(script: Script) -> list[Content]:
    """As restores and mirrors store messages."""
    data = Encoder(script).message(api_pb2.Message.DESCRIPTOR)
    expected = decoded("Message", data)
    builder = BatchBuilder()
    try:
        copies_of([data])  # the appended fields must not complete a truncated message
    except ValueError as error:
        if "must ascend" not in str(error):
            assert expected is None
            return []
    position = api_pb2.Message(offset=1, timestamp=ingest.NOW).SerializeToString()
    copies_of([data + position]).fill(builder, 0, LIMIT)
    stored = read_back(builder)
    assert expected is None or stored == [content_of(expected.key, expected)]
    return stored


def by_copied_batch(script: Script) -> list[Content]:
    """As mirrors store the batches of their source, in which an append may be incomplete."""
    encoder = Encoder(script)
    data = b""
    for offset in range(script.number() % 5):
        position = api_pb2.Record(offset=offset + 1, timestamp=ingest.NOW).SerializeToString()
        data += field(13, encoder.message(api_pb2.Record.DESCRIPTOR) + position)
    data += encoder.message(api_pb2.RecordBatch.DESCRIPTOR)
    expected = decoded("RecordBatch", data)
    messages = copies_of()
    try:
        messages.add_batch(data)
    except ValueError as error:
        assert expected is None or "must ascend" in str(error)
        return []
    stored: list[Content] = []
    held = messages.split_incomplete()
    for some in (messages, held):
        index = 0
        while index < len(some):
            builder = BatchBuilder()
            try:
                some.fill(builder, index, script.number())
            except ValueError as error:
                assert "timestamp" in str(error)
                return stored
            index += builder.count
            stored += read_back(builder)
    assert expected is None or stored == [content_of(each.key, each) for each in expected.records]
    return stored


def by_import(script: Script) -> list[Content]:
    encoder = Encoder(script)
    headers = [(encoder.text(), encoder.text()) for _ in range(script.number() % 4)]
    body = struct.pack(">BBii1sH", 1, 0, -1, 1, b"v", len(headers))
    for name, value in headers:
        body += struct.pack(">H", len(name)) + name + struct.pack(">I", len(value)) + value
    builder = BatchBuilder()
    start = struct.pack(">qqQII", 0, ingest.NOW, 0, 4 + len(body), crc32c(body))
    GoServerLogParser().take(builder, start + body, 0, 0, LIMIT)
    stored = read_back(builder)
    expected = user_headers((name.decode(errors="replace"), value) for name, value in headers)
    assert stored == [(b"", b"v", expected)]
    return stored


def by_older_release(script: Script) -> list[Content]:
    """Releases up to 0.6.0 stored an entry unchanged if it was valid apart from the padding of varints."""
    kind = api_pb2.Message.HeadersEntry.DESCRIPTOR
    subject, reply, key = (b"x" * (0, 1, 200)[script.number() % 3] for _ in range(3))
    rest = script.rest()
    encoders = [Encoder(Script(rest), padding=padding, noise=False) for padding in (True, False)]
    padded, shortest = (b"".join(field(9, each.message(kind, 1)) for _ in range(2)) for each in encoders)
    expected = decoded("Message", field(3, b"v") + shortest)
    if expected is None:
        return []
    builder = BatchBuilder()
    for headers in (b"", padded, b""):
        builder.add_record(
            key=key or None, value=b"v", timestamp=1, subject=subject, reply=reply, headers=headers
        )
    stored = read_back(builder)
    assert stored == [(key, b"v", {}), content_of(key, expected), (key, b"v", {})]
    return stored


WAYS = {
    "envelope": by_envelope,
    "plain": by_plain_message,
    "copy": by_copy,
    "import": by_import,
    "older-release": by_older_release,
} | {
    f"{method}-{path}": partial(by_request, kind, direct=path == "direct", unary=method == "Publish")
    for method, kind in (
        ("Publish", "PublishRequest"),
        ("PublishAsync", "PublishRequest"),
        ("PublishBatches", "PublishBatchRequest"),
        ("Append", "AppendRequest"),
    )
    for path in ("direct", "nats")
}
WAYS["copied-batch"] = by_copied_batch  # inputs of the corpus choose a way by its position


def seeds() -> Iterator[bytes]:
    rng = random.Random(0)
    for way in range(len(WAYS)):
        for _ in range(5):
            yield bytes([way]) + rng.randbytes(200)


def run(data: bytes) -> None:
    script = Script(data)
    list(WAYS.values())[script.number() % len(WAYS)](script)
