"""A partition recognizes the NATS copies of its own messages by their marks, and stores those of others."""

import struct

from receiver import Receiver, envelope, msg

from liftbridge.native._wire import copy_mark
from liftbridge.proto import api_pb2

OWN, OTHER = copy_mark(bytes(16), 0), copy_mark(bytes(16), 1)


def copy(mark, offset, value):
    return msg(mark + struct.pack("<2QI", 7, offset, 10) + api_pb2.Message(value=value).SerializeToString())


def test_own_copy_is_dropped_and_counted(tmp_path):
    receiver = Receiver(tmp_path, mark=OWN)
    receiver.receive(copy(OWN, 0, b"a") + copy(OTHER, 0, b"b") + copy(OWN, 1, b"c"))
    assert [each.value for each in receiver.messages()] == [b"b"]
    assert (receiver.sink.counts.messages_received, receiver.sink.counts.copies_dropped) == (1, 2)


def test_mark_does_not_count_for_the_limit_of_the_stream(tmp_path):
    receiver = Receiver(tmp_path, mark=OWN, max_message_bytes=len(envelope(value=b"a")))
    receiver.receive(copy(OTHER, 0, b"a") + copy(OTHER, 1, b"ab"))
    assert [each.value for each in receiver.messages()] == [b"a"]
