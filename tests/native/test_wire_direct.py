"""A leader stores the messages of publish calls directly, and queues their copies for NATS."""

import math
import re

import pytest
from callers import unframe
from lane_cluster import NOW, Cluster

from liftbridge.native._wire import LaneNotEmpty, NatsParser, PublishCallKind, WindowFull
from liftbridge.proto import api_pb2

UNCONFIRMED_LIMIT = 8 << 20


class Leader:
    """A single server and a call, whose first message NATS has confirmed."""

    def __init__(self, directory, first=b"", **limits):
        self.cluster = Cluster(directory, servers=1, **limits)
        (self.server,) = self.cluster.servers
        (self.partition,) = self.cluster.partitions
        self.copies = self.server.copies
        self.call = self.server.open()
        self.publish(first)
        self.cluster.settle()
        self.call.responses.take_answers()

    def publish(self, *values):
        """Return what NATS gets."""
        for value in values:
            request = api_pb2.PublishRequest(stream="s", value=value)
            self.server.feed(self.call, request)
            if isinstance(self.call.wait, WindowFull):
                self.call.wait.resume(1 << 20)  # as if it had waited for its turn
                self.server.feed(self.call, request)
        return self.take_payloads()

    def take_payloads(self):
        payloads = []
        written = self.server.nats.take()
        while line := re.match(rb"PUB \S+ (\d+)\r\n", written):
            end = line.end() + int(line[1])
            payloads.append(written[line.end() : end])
            written = written[end + 2 :]
        assert not written
        return payloads

    def set_route(self, *, via_nats):
        self.server.via_nats = via_nats
        self.server.relocate()

    def stored(self):
        return self.partition.values[1:]

    def reasons(self):
        responses = unframe(self.call.responses.take_answers(), api_pb2.PublishResponse)
        return [response.asyncError.reasonCode for response in responses]


def is_copy(payload):
    return bool(api_pb2.Message.FromString(payload[8:]).copyOf)


@pytest.fixture(autouse=True)
def _clock_stands_still(monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: NOW)


@pytest.fixture
def leader(tmp_path):
    return Leader(tmp_path / "log")


def test_copy_that_returns_is_dropped_and_counted(leader):
    parser = NatsParser()
    parser.attach(1, leader.partition.sink)
    for payload in leader.publish(b"a", b"b"):
        parser.feed(b"MSG s 1 %d\r\n%s\r\n" % (len(payload), payload))
    assert parser.dispatch_messages(NOW) is None
    counts = leader.partition.sink.counts
    assert (leader.stored(), counts.messages_received, counts.copies_dropped) == ([b"a", b"b"], 3, 2)


def test_lane_waits_once_for_the_messages_that_went_through_nats(leader):
    leader.set_route(via_nats=True)
    assert not is_copy(*leader.publish(b"a"))
    leader.set_route(via_nats=False)
    assert leader.publish(b"b", b"c") == leader.stored() == []
    leader.server.flushing.pop().end_flush()
    leader.publish(b"d")
    assert (leader.stored(), leader.server.flushing) == ([b"b", b"c", b"d"], [])


def test_message_through_nats_waits_for_those_in_the_lane(leader):
    leader.publish(b"a")
    leader.set_route(via_nats=True)
    assert (leader.publish(b"b"), type(leader.call.wait)) == ([], LaneNotEmpty)
    leader.partition.commit()
    assert [part.is_finished for part in leader.call.wait.parts] == [True]
    assert not is_copy(*leader.publish(b"b"))


def test_message_waits_until_the_leader_admits_it(leader):
    leader.partition.is_admitting = False
    assert leader.publish(b"a") == leader.stored() == []
    leader.partition.is_admitting = True
    leader.cluster.settle()
    assert (leader.stored(), leader.reasons()) == ([b"a"], [""])


@pytest.mark.parametrize("change", ["reconnected", "overdue", "shared", "idle", "larger"])
def test_messages_wait_for_their_copies_after_a_change(leader, monkeypatch, change):
    leader.copies.overdue_at = 0 if change == "overdue" else math.inf
    leader.partition.is_shared = change == "shared"
    leader.server.table.touch()
    if change == "reconnected":
        leader.copies.lose()
    elif change == "idle":
        monkeypatch.setattr("time.time_ns", lambda: NOW + 2 * 10**9)
    values = [bytes(1000 if change == "larger" else 1), b"b"]
    assert [is_copy(each) for each in leader.publish(*values)] == [True, True]
    assert leader.stored() == []
    leader.server.confirm_copies()
    assert leader.stored() == values


def test_nothing_more_is_stored_after_nats_has_refused_a_copy(leader):
    leader.partition.appender.refuse_subject("not permitted")
    leader.publish(b"a")
    leader.partition.appender.refuse_subject("not permitted")
    leader.cluster.settle()
    assert (leader.stored(), leader.reasons()) == ([], ["INTERNAL"])


def test_mark_does_not_count_for_the_limit_of_the_stream(leader, tmp_path):
    leader.set_route(via_nats=True)
    (plain,) = leader.publish(b"a")
    limited = Leader(tmp_path / "limited", max_message_bytes=len(plain))
    limited.publish(b"a", b"ab")
    assert (limited.stored(), limited.reasons()) == ([b"a"], ["MESSAGE_TOO_LARGE"])


def test_copies_take_limited_memory_while_nats_confirms_none(leader):
    value = bytes(500_000)
    leader.copies.overdue_at = 0
    assert len(leader.publish(*[value] * 20)) < 20
    assert UNCONFIRMED_LIMIT < leader.copies.size <= UNCONFIRMED_LIMIT + len(value)
    leader.cluster.settle()
    assert leader.reasons() == [""] * 20


def values_in(payloads):
    return [api_pb2.Message.FromString(payload[8:]).value for payload in payloads]


def test_only_copies_that_were_held_before_a_trace_are_dropped(leader):
    copier, holder = leader.partition.appender.copier, leader.server.holder
    copier.may_hold = True
    assert leader.publish(b"a", b"b") == []
    end = copier.held_end
    assert leader.publish(b"c") == []
    copier.drop_held(end)
    copier.send_held()
    copier.drop_held(end)
    assert (values_in(leader.take_payloads()), leader.stored()) == ([b"c"], [b"a", b"b", b"c"])
    assert (holder.saved, holder.size, holder.holding) == (2, 0, {})


@pytest.mark.parametrize("cause", ["message near the limit", "end of the leadership"])
def test_held_copies_are_sent_first(leader, cause):
    leader.partition.appender.copier.may_hold = True
    leader.publish(b"a", b"b")
    if cause == "message near the limit":
        leader.server.nats.max_message = 1200
        assert values_in(leader.publish(bytes(1000))) == [b"a", b"b", bytes(1000)]
    else:
        leader.partition.appender.close()
        assert values_in(leader.take_payloads()) == [b"a", b"b"]


def test_held_copies_stay_within_their_share_of_the_budget(tmp_path):
    value = bytes(500_000)
    leader = Leader(tmp_path, value)
    leader.partition.appender.copier.may_hold = True
    held = 0
    while not (sent := leader.publish(value)):
        leader.partition.commit()
        held += 1
        assert leader.server.lanes.budget.held == leader.server.holder.size <= 64 << 20
    assert len(sent) == held + 1 > 120


def test_only_unconfirmed_copies_are_sent_again(leader):
    leader.publish(b"confirmed")
    size, count = leader.copies.size, leader.copies.count
    unconfirmed = leader.publish(b"a", b"b")
    leader.copies.confirm(size, count)
    leader.copies.lose()
    leader.copies.send()
    assert (leader.take_payloads(), leader.copies.repeated) == (unconfirmed, 2)


def test_copy_above_a_lowered_limit_is_not_sent_again(tmp_path):
    leader = Leader(tmp_path, bytes(1000))
    first, _, last = leader.publish(b"a", bytes(1000), b"b")
    leader.server.nats.max_message = 500
    leader.copies.lose()
    leader.copies.send()
    assert (leader.take_payloads(), leader.copies.dropped, leader.copies.count) == ([first, last], 1, 2)


@pytest.mark.parametrize("is_appended", [True, False])
def test_one_result_answers_each_message_of_a_batch(leader, is_appended):
    call = leader.server.open(PublishCallKind.BATCH_CALL)
    leader.partition.append_fails = lambda: not is_appended
    leader.server.feed(call, api_pb2.PublishBatchRequest(stream="s", messages=[{}] * 120, ackPolicy="ALL"))
    if is_appended:
        leader.partition.commit(120)
        assert not call.responses.take_answers()
        leader.partition.commit(121)
    (response,) = unframe(call.responses.take_answers(), api_pb2.PublishBatchResponse)
    assert list(response.offsets) == (list(range(1, 121)) if is_appended else [-1] * 120)
    assert [list(each.indexes) for each in response.refusals] == ([] if is_appended else [list(range(120))])
    assert not leader.partition.sink.acks
