"""The records that the messages of a mirror or a restore become."""

from __future__ import annotations

import os

import pytest

from liftbridge._log import BatchBuilder, LogSegment
from liftbridge.broker.partitions.appended_copies import copies_of
from liftbridge.log import layout
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key

SECOND = 10**9


def encoded(offset, **fields):
    return api_pb2.Message(offset=offset, timestamp=SECOND, **fields).SerializeToString()


def stored(tmp_path, messages, *, linked=False):
    """Return the records of one batch as a subscriber gets them, and as they are in the file."""
    builder = BatchBuilder()
    builder.linked = linked
    messages.fill(builder, 0, 1 << 20)
    segment = LogSegment(os.open(tmp_path / "segment", os.O_RDWR | os.O_CREAT), tmp_path / "segment", 0)
    segment.append(builder, 0)
    frames, _ = segment.read_frames(0, builder.count, 1 << 20, now=1)
    batch = segment.read(layout.FIRST_POSITION, builder.size)
    records = list(layout.parse_records(layout.parse_batch_header(batch), batch[80:]))
    return list(api_pb2.RecordBatch.FromString(frames[5:]).records), records


@pytest.mark.parametrize("in_batch", [False, True])
def test_messages_and_batches_become_the_same_records(tmp_path, in_batch):
    fields = [
        {"key": b"k", "value": b"v", "subject": "größe", "replySubject": "r", "continued": True},
        {"key": b"tombstone", "headers": {"a": b"1", "ä": b""}},
        {},
    ]
    records = [api_pb2.Record(offset=n, timestamp=SECOND, **each) for n, each in enumerate(fields)]
    messages = copies_of()
    if in_batch:
        messages.add_batch(api_pb2.RecordBatch(records=records).SerializeToString())
    else:
        added = api_pb2.Message(stream="s", partition=3, headers={"subject": b"s", "reply": b"r" * 200})
        messages.add_messages(each.SerializeToString() + added.SerializeToString() for each in records)
    read, in_file = stored(tmp_path, messages, linked=True)
    assert read == records
    assert [each.value is None for each in in_file] == [False, True, False]


def test_each_message_expires_by_its_own_header(tmp_path):
    headers = [{"Nats-TTL": b"5"}, {"nats-ttl": b"5"}, {"Nats-TTL": b"1m"}, {}, {"Nats-TTL": b"never"}]
    _, in_file = stored(tmp_path, copies_of(encoded(n, headers=each) for n, each in enumerate(headers)))
    assert [each.expiry or 0 for each in in_file] == [6 * SECOND, 6 * SECOND, 61 * SECOND, 0, 0]


def test_batch_ends_at_a_gap_or_when_it_is_full_but_not_within_an_append():
    messages = copies_of(encoded(n, value=bytes(100), continued=n in (1, 2)) for n in (0, 1, 2, 3, 4, 6))
    counts = []
    for first, max_bytes in (0, 1), (1, 1), (3, 1 << 20):
        messages.fill(builder := BatchBuilder(), first, max_bytes)
        counts.append(builder.count)
    assert counts == [1, 3, 2]
    assert [messages.index_of(offset) for offset in (0, 5, 6, 7)] == [0, 5, 5, 6]


def test_incomplete_append_is_completed_by_later_messages():
    messages = copies_of([encoded(0), encoded(1, continued=True), encoded(2, continued=True)])
    held = messages.split_incomplete()
    assert (len(messages), messages.size, held.offset(0)) == (1, len(encoded(0)), 1)
    held.add_messages([encoded(3)])
    assert (len(held.split_incomplete()), len(held), held.has_appends) == (0, 3, True)


def test_key_of_another_partition_is_found():
    messages = copies_of([encoded(0, key=b"k"), encoded(1)])
    own = partition_of_key(b"k", 2)
    assert not messages.has_misplaced_key(0, own, 2)
    assert messages.has_misplaced_key(0, 1 - own, 2)
    assert not messages.has_misplaced_key(1, 1 - own, 2)


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (encoded(1), "must ascend"),
        (encoded(-1), "must ascend"),
        (encoded(2, value=b"cut")[:-8], "malformed"),
        (encoded(2) + b"\x0b", "malformed"),  # a group without an end
        (encoded(2) + b"\x4a\x02\x0a\x05", "headers is malformed"),
        (encoded(2) + b"\x3a\x01\xff", "UTF-8"),
        (encoded(2) + b"\x4a\x03\x0a\x01\xff", "UTF-8"),
    ],
)
def test_invalid_message_is_refused(message, text):
    with pytest.raises(ValueError, match=text):
        copies_of([encoded(1), message])
