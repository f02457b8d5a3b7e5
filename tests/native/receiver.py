"""A partition that is reduced to its sink and its log, and the NATS messages that it exchanges."""

import uuid

from callers import publish_envelope

from liftbridge._log import BatchBuilder, DeduplicationState
from liftbridge.log import Log, LogOptions
from liftbridge.native._wire import NatsParser, PartitionSink, decode_ack_envelope, message_prefix
from liftbridge.proto import api_pb2

NOW = 1_790_000_000_000_000_000


class Receiver:
    """A partition reduced to its sink and its log."""

    def __init__(self, directory, **options):
        self.log = Log.open(directory, stream_id=uuid.uuid4(), partition=0, options=LogOptions())
        settings = {
            "stream": b"orders",
            "base_subject": b"foo",
            "builder": BatchBuilder(),
            "next_offset": 0,
            "last_timestamp": 0,
            "max_message_bytes": 1 << 20,
            "batch_max_messages": 1024,
            "check_offsets": False,
        }
        self.sink = PartitionSink(self, **(settings | options))
        self.parser = NatsParser(chunk=4096)
        self.parser.attach(1, self.sink)
        self.control = []

    def on_messages(self):
        if self.sink.records.builder.count:
            self.log.writer.append(self.sink.records.builder)
            self.sink.appended(self.log.next_offset)

    def receive(self, data, now=NOW):
        self.parser.feed(data)
        while True:
            step = self.parser.parse(now)
            if isinstance(step, bytes):
                self.control.append(step)
                continue
            for owner in self.parser.take_touched():
                owner.on_messages()
            if step is None:
                return

    def messages(self):
        return read_all(self.log)

    def acks(self):
        """Every ack there is to send, as (inbox, Ack)."""
        sent = self.sink.acks.refusals()
        sent += self.sink.acks.leader.release(self.log.next_offset, NOW + 5)
        sent += self.sink.acks.commit.release(self.log.next_offset, NOW + 5)
        return published_acks(sent)


def read_all(log):
    messages = []
    offset = 0
    while offset < log.next_offset:
        data, offset = log.reader.read_frames(offset, log.next_offset, message_prefix(b"orders", 0))
        position = 0
        while position < len(data):
            assert data[position] == 0
            length = int.from_bytes(data[position + 1 : position + 5], "big")
            messages.append(api_pb2.Message.FromString(data[position + 5 : position + 5 + length]))
            position += 5 + length
    return messages


def published_acks(data):
    acks = []
    while data:
        line, _, rest = data.partition(b"\r\n")
        verb, inbox, size = line.split(b" ")
        assert verb == b"PUB"
        payload, data = rest[: int(size)], rest[int(size) :]
        assert data[:2] == b"\r\n"
        data = data[2:]
        acks.append((inbox.decode(), api_pb2.Ack.FromString(decode_ack_envelope(payload))))
    return acks


def msg(payload, subject=b"foo", reply=b"", sid=1):
    line = b" ".join(part for part in (b"MSG", subject, b"%d" % sid, reply, b"%d" % len(payload)) if part)
    return line + b"\r\n" + payload + b"\r\n"


def envelope(**fields):
    return publish_envelope(api_pb2.Message(**fields).SerializeToString())


SECOND = 10**9
WINDOW = 120 * SECOND


def known(window=WINDOW, max_bytes=1 << 20):
    ids = DeduplicationState()
    ids.configure(window, max_bytes)
    return ids


IN_DOUBT = "its producer is not known any more; the message may have been stored or not"


def publish(receiver, producer, number, *, value=b"v", now=NOW, stream="orders", **fields):
    """Publish a numbered message. Return its offset, or why it was refused."""
    message = envelope(value=value, producer=producer, number=number, stream=stream, ackInbox="in", **fields)
    receiver.receive(msg(message), now)
    ((_, ack),) = receiver.acks()
    if ack.ackError:
        return ack.reason or api_pb2.Ack.Error.Name(ack.ackError)
    assert not ack.duplicate  # for ids only
    return ack.offset
