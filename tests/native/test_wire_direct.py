"""Publish calls that add messages to a sink directly, and the queue of their copies."""

import re

import pytest

from liftbridge.log import BatchBuilder
from liftbridge.native._wire import (
    MAX_UNCONFIRMED_BYTES,
    AckRouter,
    DirectPublishState,
    NatsParser,
    NatsRepublishBuffer,
    PartitionSink,
    PublishWaitReason,
    ReadCycle,
    RouteTable,
    SendBuffer,
    StreamRoute,
    copy_mark,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame

FUTURE = 1 << 62  # so that no path is idle


class Wire(SendBuffer):
    """Keeps what is sent to NATS."""

    def __init__(self, read_cycle):
        self.max_message = self.limit = 1 << 20
        self.is_open = True

    def take(self):
        """Return the payloads since the last call."""
        payloads, written = [], super().take()
        while line := re.match(rb"PUB \S+ (\d+)\r\n", written):
            end = line.end() + int(line[1])
            payloads.append(written[line.end() : end])
            written = written[end + 2 :]
        assert not written
        return payloads


class Copies(NatsRepublishBuffer):
    def wake(self):
        pass


class Leader:
    """A partition and a call for it, whose first message has come back from NATS."""

    def __init__(self, first=b"", max_message_bytes=1 << 20):
        read_cycle = ReadCycle()
        self.wire, self.admitted = Wire(read_cycle), True
        self.copies = Copies(read_cycle, self.wire)
        self.copies.enabled = True
        self.router = AckRouter(b"ack")
        self.sink = PartitionSink(
            self,
            stream=b"s",
            base_subject=b"s",
            builder=BatchBuilder(),
            next_offset=0,
            last_timestamp=0,
            max_message_bytes=max_message_bytes,
            batch_max_messages=1 << 20,
            check_offsets=False,
            router=self.router,
            mark=copy_mark(bytes(16), 0),
        )
        self.sink.path = DirectPublishState(self.copies, 7)
        self.parser = NatsParser()
        self.parser.attach(1, self.sink)
        table, route = RouteTable(self.copies), StreamRoute(b"s", b"s", 1, False)
        table.put(route)
        route.sinks[0] = self.sink
        self.call = self.router.open(self, table, self.wire)
        self.batch_call = self.router.open(self, table, self.wire)
        self.batch_call.batches = True
        self.deliver(*self.publish(first))

    def admits(self):
        return self.admitted

    def on_messages(self):
        pass

    def answered(self):
        pass

    def publish(self, *values):
        """Return what NATS gets."""
        requests = [api_pb2.PublishRequest(stream="s", value=value) for value in values]
        self.call.feed(b"".join(message_frame(each.SerializeToString()) for each in requests))
        return self.wire.take()

    def is_direct(self, value=b""):
        (payload,) = self.publish(value)
        return is_copy(payload)

    def deliver(self, *payloads, seconds=0):
        for payload in payloads:
            self.parser.feed(b"MSG s 1 %d\r\n%s\r\n" % (len(payload), payload))
        assert self.parser.dispatch_messages(FUTURE + seconds * 10**9) is None


def is_copy(payload):
    return bool(api_pb2.Message.FromString(payload[8:]).copyOf)


@pytest.fixture(autouse=True)
def _clock_stands_still(monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: FUTURE)


def test_copy_that_returns_is_dropped_and_counted():
    leader = Leader()
    leader.deliver(*leader.publish(b"a", b"b"))
    counts = leader.sink.counts
    assert (leader.sink.builder.count, counts.messages_received, counts.copies_dropped) == (3, 3, 2)


def test_path_opens_when_the_last_message_through_nats_has_arrived():
    leader = Leader()
    leader.admitted = False
    first, second = leader.publish(b"a", b"b")
    leader.admitted = True
    leader.deliver(first)
    (third,) = leader.publish(b"c")
    leader.deliver(second)
    assert not is_copy(third)
    assert not leader.sink.path.is_open
    leader.deliver(third)
    assert leader.is_direct()


@pytest.mark.parametrize(
    "change",
    [
        lambda leader: setattr(leader.copies, "enabled", False),
        lambda leader: setattr(leader, "admitted", False),
        lambda leader: leader.copies.lose(),
        lambda leader: leader.sink.path.close(),
    ],
)
def test_message_goes_through_nats_after_a_change(change):
    leader = Leader()
    change(leader)
    assert not leader.is_direct()


@pytest.mark.parametrize("returns", [True, False])
def test_path_stays_open_while_its_copies_return(monkeypatch, returns):
    leader = Leader()
    copies = leader.publish(b"a")
    if returns:
        leader.deliver(*copies, seconds=1)
    monkeypatch.setattr("time.time_ns", lambda: FUTURE + 2 * 10**9)
    assert leader.is_direct() == returns


def test_path_is_closed_for_a_minute_after_nats_has_left_out_a_copy():
    leader = Leader()
    first, _, third = leader.publish(b"a", b"b", b"c")
    leader.deliver(first, first, third)
    leader.deliver(*leader.publish(b"d"), seconds=59)
    assert not leader.sink.path.is_open
    leader.deliver(*leader.publish(b"e"), seconds=60)
    assert leader.sink.path.is_open


def test_message_that_is_larger_than_all_before_goes_through_nats_behind_the_copies():
    leader = Leader()
    assert [is_copy(each) for each in leader.publish(b"a", bytes(1000), b"b")] == [True, False, False]


def test_mark_does_not_count_for_the_limit_of_the_stream():
    leader = Leader()
    leader.admitted = False
    (plain,) = leader.publish(b"")
    leader = Leader(max_message_bytes=len(plain))
    assert leader.is_direct()
    assert leader.sink.counts.messages_refused == 0


def test_copies_take_limited_memory():
    value = bytes(500_000)
    leader = Leader(value)
    assert len(leader.publish(*[value] * 20)) < 20
    assert leader.call.obstacle is PublishWaitReason.COPIES_UNCONFIRMED
    assert MAX_UNCONFIRMED_BYTES - len(value) < leader.copies.size <= MAX_UNCONFIRMED_BYTES


def test_only_unconfirmed_copies_are_sent_again():
    leader = Leader()
    leader.publish(b"confirmed")
    size, count = leader.copies.size, leader.copies.count
    unconfirmed = leader.publish(b"a", b"b")
    leader.copies.confirm(size, count)
    leader.copies.lose()
    leader.copies.send()
    assert (leader.wire.take(), leader.copies.repeated) == (unconfirmed, 2)


def test_copy_above_a_lowered_limit_is_not_sent_again():
    leader = Leader(bytes(1000))
    first, _, last = leader.publish(b"a", bytes(1000), b"b")
    leader.wire.max_message = 500
    leader.copies.lose()
    leader.copies.send()
    assert (leader.wire.take(), leader.copies.dropped, leader.copies.count) == ([first, last], 1, 2)


def test_pipelining_publisher_waits_once_for_the_path_to_open():
    leader = Leader()
    in_flight = leader.publish(*[bytes(100_000)] * 5)
    assert (len(in_flight), leader.call.obstacle) == (3, PublishWaitReason.MESSAGES_IN_FLIGHT)
    leader.call.arrival_awaited = True
    in_flight += leader.publish(b"a", b"b")
    assert len(in_flight) == 5
    leader.deliver(*in_flight)
    assert leader.is_direct(bytes(100_000))


def test_copies_without_an_echo_are_neither_overtaken_nor_missed():
    leader, ingest = Leader(), Wire(ReadCycle())
    leader.copies.use(ingest, is_echoed=False)
    assert leader.publish(b"a", bytes(1000)) == []
    assert (len(ingest.take()), leader.call.obstacle) == (1, PublishWaitReason.COPIES_UNCONFIRMED)
    leader.copies.use(leader.wire, is_echoed=True)
    leader.deliver(*leader.publish(b"b"))
    assert leader.is_direct()


@pytest.mark.parametrize("is_appended", [True, False])
def test_shared_ack_answers_each_message_of_a_batch(is_appended):
    leader = Leader()
    request = api_pb2.PublishBatchRequest(stream="s", messages=[{}] * 120)
    leader.batch_call.feed(message_frame(request.SerializeToString()))
    assert len(leader.sink.leader_acks) == 121
    if is_appended:
        leader.sink.release(120, 0, FUTURE)
        assert not leader.batch_call.take_answers()
        leader.sink.release(121, 0, FUTURE)
    else:
        leader.sink.refuse(FUTURE)
        leader.parser.attach(2, leader.router)
        leader.parser.feed(re.sub(rb"PUB (\S+)", rb"MSG \1 2", leader.sink.refusals()))
        leader.parser.dispatch_messages(FUTURE)
    response = api_pb2.PublishBatchResponse.FromString(leader.batch_call.take_answers()[5:])
    assert list(response.offsets) == (list(range(1, 121)) if is_appended else [-1] * 120)
    assert [list(each.indexes) for each in response.refusals] == ([] if is_appended else [list(range(120))])
    assert not leader.sink.acks_wait
