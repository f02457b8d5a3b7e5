"""Messages that are sent again, recognised by their id in the header `Nats-Msg-Id`."""

from __future__ import annotations

import random
import uuid

import pytest
from receiver import NOW, SECOND, WINDOW, Receiver, envelope, known, published_acks
from rounds import soak

from liftbridge._log import BatchBuilder
from liftbridge.log import Log, LogOptions
from liftbridge.proto import api_pb2


@pytest.fixture
def receiver(tmp_path):
    return Receiver(tmp_path / "log", deduplication=known())


def hmsg(value, *headers):
    """A NATS message with headers."""
    block = b"NATS/1.0\r\n" + b"".join(header + b"\r\n" for header in headers) + b"\r\n"
    return b"HMSG foo 1 %d %d\r\n%s%s\r\n" % (len(block), len(block) + len(value), block, value)


def publish(receiver, value, message_id, now=NOW, **fields):
    """Publish in an envelope, and return the ack."""
    message = envelope(value=value, headers={"Nats-Msg-Id": message_id}, ackInbox="in", **fields)
    receiver.receive(b"MSG foo 1 %d\r\n%s\r\n" % (len(message), message), now)
    ((_, ack),) = receiver.acks()
    return ack


def values(receiver):
    return [message.value for message in receiver.messages()]


def test_repeated_message_is_stored_once_and_acked_with_its_first_offset(receiver):
    acks = [publish(receiver, value, each) for value, each in ((b"a", b"1"), (b"b", b"2"), (b"again", b"1"))]
    assert values(receiver) == [b"a", b"b"]
    assert [(ack.offset, ack.duplicate, ack.ackError) for ack in acks] == [
        (0, False, api_pb2.Ack.OK),
        (1, False, api_pb2.Ack.OK),
        (0, True, api_pb2.Ack.OK),
    ]
    assert receiver.sink.counts.duplicates == 1


def test_first_of_two_ids_counts(receiver):
    receiver.receive(hmsg(b"a", b"Nats-Msg-Id: x", b"Other: 1", b"Nats-Msg-Id: y", b"Other: 2"))
    receiver.receive(hmsg(b"again", b"Nats-Msg-Id: x", b"Nats-Msg-Id: z") + hmsg(b"b", b"Nats-Msg-Id: y"))
    assert values(receiver) == [b"a", b"b"]
    headers = receiver.messages()[0].headers
    assert (headers["Nats-Msg-Id"], headers["Other"]) == (b"x", b"1, 2")


def test_ids_of_nats_messages_and_envelopes_are_the_same(receiver):
    receiver.receive(hmsg(b"a", b"Nats-Msg-Id: x") * 2)
    assert publish(receiver, b"again", b"x").duplicate
    assert values(receiver) == [b"a"]


@pytest.mark.parametrize(
    "header", [b"Nats-Msg-Id-2: x", b"X-Nats-Msg-Id: x", b"nats-msg-id: x", b"Nats-Msg-Id:", b"Nats-Msg-I: x"]
)
def test_other_headers_and_empty_ids_are_no_ids(receiver, header):
    receiver.receive(hmsg(b"a", header) * 2)
    assert values(receiver) == [b"a", b"a"]


def test_id_is_any_bytes(receiver):
    for message_id in (b"\xff\x00", b"\xff", b"\x00", b"x" * 5_000, b"x" * 4_999):
        assert not publish(receiver, b"first", message_id).duplicate
        assert publish(receiver, b"again", message_id).duplicate


def test_id_is_forgotten_after_its_window(receiver):
    publish(receiver, b"a", b"1")
    assert publish(receiver, b"b", b"1", NOW + WINDOW - 1).duplicate
    assert not publish(receiver, b"c", b"1", NOW + WINDOW).duplicate
    assert publish(receiver, b"d", b"1", NOW + 2 * WINDOW - 1).offset == 1
    assert values(receiver) == [b"a", b"c"]


def test_ids_do_not_matter_without_a_window(tmp_path):
    receiver = Receiver(tmp_path / "log", deduplication=known(0))
    assert [publish(receiver, b"a", b"1").duplicate for _ in range(2)] == [False, False]
    assert values(receiver) == [b"a", b"a"]


def test_ack_of_a_repetition_waits_for_the_commit_of_the_first_message(receiver):
    message = envelope(value=b"a", headers={"Nats-Msg-Id": b"1"}, ackInbox="in")
    receiver.receive(b"MSG foo 1 %d\r\n%s\r\n" % (len(message), message) * 2)
    assert len(published_acks(receiver.sink.acks.release(1, 0, NOW))) == 1  # of the stored one
    ((_, ack),) = published_acks(receiver.sink.acks.release(1, 1, NOW))
    assert ack.duplicate


def test_id_of_a_message_that_could_not_be_appended_is_free(receiver):
    receiver.on_messages = lambda: receiver.sink.refuse(NOW)
    assert publish(receiver, b"a", b"1").ackError
    del receiver.on_messages
    assert not publish(receiver, b"b", b"1").duplicate
    assert values(receiver) == [b"b"]


def test_ids_of_purged_messages_are_free(tmp_path):
    ids = known()
    receiver = Receiver(tmp_path / "log", deduplication=ids)
    for message_id in (b"1", b"2", b"3"):
        publish(receiver, b"a", message_id)
    ids.purge(2)
    assert not publish(receiver, b"b", b"1").duplicate
    assert publish(receiver, b"b", b"3").offset == 2
    assert values(receiver) == [b"a", b"a", b"a", b"b"]


def test_repetition_is_acked_whatever_offset_it_expects(tmp_path):
    receiver = Receiver(tmp_path / "log", deduplication=known(), check_offsets=True)
    assert publish(receiver, b"a", b"1", offset=0).offset == 0
    assert publish(receiver, b"a", b"1", offset=0).duplicate
    assert publish(receiver, b"b", b"2", offset=0).ackError == api_pb2.Ack.INCORRECT_OFFSET


def test_full_table_forgets_the_oldest_ids_first(tmp_path):
    ids = known(max_bytes=200_000)
    receiver = Receiver(tmp_path / "log", deduplication=ids)
    for number in range(10_000):
        receiver.receive(hmsg(b"a", b"Nats-Msg-Id: %d" % number))
    assert ids.size <= 250_000
    assert len(ids) + ids.dropped == 10_000
    assert publish(receiver, b"b", b"%d" % (10_000 - len(ids))).duplicate
    assert not publish(receiver, b"b", b"%d" % (9_999 - len(ids))).duplicate


@pytest.mark.parametrize("seed", range(5))
def test_merged_table_has_the_ids_of_both_in_the_order_of_their_offsets(seed):
    draw, own, other = random.Random(seed), known(), known()
    offsets = [set(draw.sample(range(3_000), draw.choice((0, 10, 2_000)))) for _ in (own, other)]
    for ids, each in zip((own, other), offsets, strict=True):
        for offset in sorted(each):
            builder = BatchBuilder()
            headers = api_pb2.Message(headers={"Nats-Msg-Id": b"%d" % offset}).SerializeToString()
            builder.add_record(value=b"v", timestamp=NOW, headers=headers)
            ids.learn_ids(builder, offset)
    own.merge_ids(other, 100, 2_900)
    expected = offsets[0] | (offsets[1] & set(range(100, 2_900)))
    assert {offset for offset in range(3_000) if own.id_at(offset)} == expected
    own.truncate(1_500)
    assert len(own) == sum(offset < 1_500 for offset in expected)


class Model:
    """What `DeduplicationState` promises: (id, offset, time) of the known messages."""

    def __init__(self):
        self.messages = []

    def offset(self, message_id, now):
        found = [offset for each, offset, at in self.messages if each == message_id and now - at < WINDOW]
        return found[-1] if found else None


@pytest.mark.soak
@pytest.mark.usefixtures("unsynced")
@pytest.mark.parametrize("seed", range(soak(1, 4)))
def test_table_agrees_with_a_list_through_truncations_and_restarts(tmp_path, seed):
    """Truncated messages free their ids. A start reads the rest from the log."""
    draw, model, now = random.Random(seed), Model(), NOW
    options = {"options": LogOptions(dedup_window_ns=WINDOW, segment_max_bytes=20_000), "partition": 0}
    options["stream_id"] = uuid.uuid4()
    log = Log.open(tmp_path / "x", **options)
    receiver = Receiver(tmp_path / "log", deduplication=log.deduplication)
    receiver.log = log
    for _ in range(3_000):
        now += draw.choice((0, SECOND // 100, SECOND // 5))
        message_id = b"%d" % draw.randrange(2_000)
        before, offset = model.offset(message_id, now), log.next_offset
        ack = publish(receiver, b"v", message_id, now)
        if before is None:
            assert (ack.offset, ack.duplicate) == (offset, False)
            model.messages.append((message_id, offset, now))
        else:
            assert (ack.offset, ack.duplicate) == (before, True)
        if draw.random() < 0.005:
            end = log.truncation.truncate(max(0, log.next_offset - draw.randrange(100)))
            model.messages = [each for each in model.messages if each[1] < end]
            receiver.sink.records.skip_to(end)
    assert len(log.deduplication) > 500
    log.close()
    # The machine's clock decides what a start reads, so the window is as long as the log.
    options["options"] = LogOptions(dedup_window_ns=1 << 62)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.time_ns", lambda: now)
        again = Log.open(tmp_path / "x", **options)
    again.deduplication.configure(WINDOW, 1 << 20)
    again.deduplication.expire(now)
    receiver = Receiver(tmp_path / "other", deduplication=again.deduplication, next_offset=again.next_offset)
    receiver.log = again
    for number in range(2_000):
        expected = model.offset(b"%d" % number, now)
        ack = publish(receiver, b"v", b"%d" % number, now)
        assert ack.duplicate == (expected is not None)
        assert expected in (None, ack.offset)
    again.close()
