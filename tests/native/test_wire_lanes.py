"""Lanes get each message stored once and in order, whatever happens between them and the leaders."""

import gc
import random
import struct
from types import SimpleNamespace

import pytest
from callers import unframe
from lane_cluster import NOW, STREAM_ID, Cluster
from part_frames import (
    ANSWERED,
    INTERRUPTED,
    MESSAGE_RUN,
    PART_HEADER,
    PERMANENT_ERROR,
    RETRYABLE_ERROR,
    result,
)
from rounds import soak
from xxhash import xxh64_intdigest

from liftbridge.log import layout
from liftbridge.native._wire import (
    LaneNotEmpty,
    Part,
    PublishCallKind,
    RequestBudgetBase,
    stored_producer,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key

BY_KEY = api_pb2.PublishRequest.PARTITION_BY_KEY
BATCH_CALL = PublishCallKind.BATCH_CALL
PARTITIONS = 2
MAX_MESSAGE = 300
TIMEOUT = 30


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(seconds=1000)
    monkeypatch.setattr("time.monotonic", lambda: clock.seconds)
    monkeypatch.setattr("time.time_ns", lambda: NOW)
    return clock


class Client:
    """A publisher. With a `producer`, it resends what is unanswered when its call ends; otherwise it stops.

    Attributes:
        values: of its messages, by number. Each is also the key of its message.
        outcomes: the offset or the reason of the refusal, by number.
    """

    def __init__(self, name, cluster, rng):
        self.name = name
        self.cluster = cluster
        self.rng = rng
        self.kind = rng.choice([PublishCallKind.STREAM_CALL, BATCH_CALL])
        self.producer = rng.choice([0, rng.getrandbits(64)])
        self.policy = "ALL" if self.producer else rng.choice(["ALL", "ALL", "LEADER"])
        self.values = []
        self.outcomes = {}
        self.unanswered = {}
        self._connect()

    def _connect(self):
        self.server = self.rng.choice(self.cluster.servers)
        self.call = self.server.open(self.kind)
        self.server.feed(self.call, *self.unanswered.values())

    def publish(self):
        first = len(self.values)
        for number in range(first, first + (self.rng.randint(1, 8) if self.kind is BATCH_CALL else 1)):
            padding = bytes(MAX_MESSAGE if self.rng.random() < 0.05 else 0)
            self.values.append(b"%d %d %b" % (self.name, number, padding))
        messages = [{"key": value, "value": value} for value in self.values[first:]]
        fields = {"stream": "s", "partition": BY_KEY, "ackPolicy": self.policy, "correlationId": str(first)}
        if self.producer:
            fields |= {"producer": self.producer, "number": first}
        if self.kind is BATCH_CALL:
            self.unanswered[first] = api_pb2.PublishBatchRequest(messages=messages, **fields)
        else:
            self.unanswered[first] = api_pb2.PublishRequest(**messages[0], **fields)
        self.server.feed(self.call, self.unanswered[first])
        assert self.call.wait is None

    def read(self):
        kind = api_pb2.PublishBatchResponse if self.kind is BATCH_CALL else api_pb2.PublishResponse
        for response in unframe(self.call.responses.take_answers(), kind):
            first = int(response.correlationId)
            request = self.unanswered.pop(first, None)
            assert request is not None, "a request has two responses"
            if self.kind is BATCH_CALL:
                assert len(response.offsets) == len(request.messages)
                self.outcomes.update(enumerate(response.offsets, first))
                for refusal in response.refusals:
                    self.outcomes |= {first + index: refusal.error.reasonCode for index in refusal.indexes}
            else:
                self.outcomes[first] = response.asyncError.reasonCode or response.ack.offset

    def end_if_interrupted(self):
        """End the call as the servicer does."""
        responses = self.call.responses
        if responses.end_cause is not None:
            assert self.producer or self.kind is BATCH_CALL
            responses.end_requests(responses.end_cause[1])
            responses.give_up(responses.end_cause[1])
            self.read()
            self.disconnect()

    def disconnect(self):
        self.server.router.close(self.call)
        self.call = None
        if self.producer:
            self._connect()

    def check(self, partition):
        offsets = {value: offset for offset, value in enumerate(partition.values)}
        assert len(offsets) == len(partition.values), "a message is stored twice"
        own = {
            number: value
            for number, value in enumerate(self.values)
            if partition_of_key(value, PARTITIONS) == partition.number
        }
        valid = [value for value in own.values() if len(value) < MAX_MESSAGE]
        stored = [value for value in partition.values if value.startswith(b"%d " % self.name)]
        assert stored == [value for value in valid if self.producer or value in offsets]
        if self.kind is BATCH_CALL and self.policy == "ALL":
            assert stored == valid[: len(stored)], "a message has overtaken one that failed"
        for number, value in own.items():
            outcome = self.outcomes.get(number, "OUTCOME_UNKNOWN")
            if self.producer:
                assert outcome == offsets.get(value, "MESSAGE_TOO_LARGE")
            elif isinstance(outcome, str):
                assert outcome == "OUTCOME_UNKNOWN" or value not in offsets
            elif self.policy == "ALL":
                assert outcome == offsets[value]


class Scenario:
    """Clients and faults, of which each seed has its own mixture."""

    def __init__(self, directory, seed, clock):
        self.rng = rng = random.Random(seed)
        self.clock = clock
        self.cluster = Cluster(
            directory,
            rng.choice([1, 3, 3, 3]),
            PARTITIONS,
            max_message_bytes=MAX_MESSAGE,
            batch_max_messages=3,
        )
        self.clients = []
        self.delayed = []
        self.with_losses = []  # the servers that have yet to notice a lost frame
        self.append_failure_rate = rng.choice([0, 0.02, 0.2])
        for partition in self.cluster.partitions:
            partition.append_fails = lambda: rng.random() < self.append_failure_rate

    def connected(self):
        return [client for client in self.clients if client.call is not None]

    def play(self, steps):
        work = {
            "publish": 15,
            "deliver": 40,
            "commit": 10,
            "retry": 15,
            "locate": 5,
            "read": 8,
        }
        faults = ("reorder", "delay", "lose", "rewind", "elect", "hold", "disconnect", "expire")
        weights = work | {fault: self.rng.choice([0, 1, 4]) for fault in faults}
        for action in self.rng.choices(list(weights), list(weights.values()), k=steps):
            while len(self.connected()) < 4:
                self.clients.append(Client(len(self.clients), self.cluster, self.rng))
            self.act(action)

    def act(self, action):
        rng = self.rng
        cluster = self.cluster
        frames = cluster.in_transit
        client = rng.choice(self.connected())
        server = rng.choice(cluster.servers)
        partition = rng.choice(cluster.partitions)
        offset = rng.randint(partition.committed, len(partition.values))
        actions = {
            "publish": client.publish,
            "read": rng.choice([client.read, client.end_if_interrupted]),
            "disconnect": client.disconnect,
            "deliver": lambda: frames and cluster.deliver(),
            "reorder": lambda: rng.shuffle(frames),
            "delay": self.delay,
            "lose": lambda: frames and self.with_losses.append(frames.pop()[0]),
            "commit": lambda: partition.commit(offset),
            "elect": lambda: partition.elect(server, offset),
            "hold": lambda: setattr(partition, "is_admitting", rng.random() < 0.7),
            "retry": server.retry,
            "locate": server.relocate,
            "rewind": server.rewind,
            "expire": lambda: self.expire(server),
        }
        actions[action]()

    def delay(self):
        """Hold the frames in transit back, and release those that were held back before."""
        released = self.delayed
        self.delayed = self.cluster.in_transit
        self.cluster.in_transit = released

    def expire(self, server):
        self.clock.seconds += self.rng.randrange(TIMEOUT)
        server.lanes.expire(TIMEOUT, True)

    def heal(self):
        self.append_failure_rate = 0
        self.cluster.in_transit += self.delayed
        for partition in self.cluster.partitions:
            partition.is_admitting = True
        for server in self.with_losses:
            server.rewind()
        self.cluster.settle()
        for client in self.connected():
            client.end_if_interrupted()
        self.cluster.settle()


@pytest.mark.soak
@pytest.mark.usefixtures("unsynced")
@pytest.mark.parametrize("seed", range(soak(50, 1000)))
def test_messages_are_stored_once_and_in_order_despite_faults(tmp_path, clock, seed):
    scenario = Scenario(tmp_path, seed, clock)
    scenario.play(600)
    scenario.heal()
    for client in scenario.connected():
        client.read()
        assert not client.unanswered
        assert (client.call.responses.is_settled, client.call.responses.outstanding) == (True, 0)
    for partition in scenario.cluster.partitions:
        assert not partition.sink.acks
        for client in scenario.clients:
            client.check(partition)
    for server in scenario.cluster.servers:
        lanes = server.lanes
        assert (lanes.shares.cost, lanes.budget.held, lanes.stalled) == (0, 0, {})
    assert any(partition.values for partition in scenario.cluster.partitions)
    scenario.cluster.log.close()


# -- single cases


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


@pytest.fixture
def server(cluster):
    """The server that does not lead."""
    return cluster.servers[0]


def request(value=b"v", **fields):
    return api_pb2.PublishRequest(stream="s", value=value, ackPolicy="ALL", **fields)


def reasons(call):
    responses = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    return [response.asyncError.reasonCode for response in responses]


def test_failed_parts_are_freed_behind_one_that_still_waits(server, clock):
    server.feed(server.open(PublishCallKind.UNARY_CALL), request())
    server.rewind()
    call = server.open()
    for _ in range(10):
        server.feed(call, request())
    clock.seconds += TIMEOUT
    server.lanes.expire(TIMEOUT, True)
    assert reasons(call) == ["PUBLISH_AGAIN"] * 10
    assert sum(isinstance(each, Part) for each in gc.get_referrers(server.route.lanes[0])) == 1


def test_stalled_lanes_take_turns_when_there_is_little_room(tmp_path):
    cluster = Cluster(tmp_path, partitions=2)
    server = cluster.servers[0]
    for partition in (0, 0, 0, 1, 1, 1):
        server.feed(server.open(), request(partition=partition))
    server.rewind()
    cluster.in_transit.clear()
    while lane := next(iter(server.lanes.stalled), None):
        lane.retry(lane.writer, max_cost=1)
    assert [PART_HEADER.unpack_from(data)[6] for _, _, data in cluster.in_transit] == [0, 1] * 3


def test_result_with_an_error_that_clients_cannot_decode_is_invalid(server):
    data = result(1, PERMANENT_ERROR, [], [{"message": "text"}]).replace(b"text", b"\xff" * 4)
    with pytest.raises(ValueError, match="not a PublishAsyncError"):
        server.lanes.receive_results(data)


def test_memory_that_a_lane_frees_goes_to_waiting_calls(cluster, server):
    class Budget(RequestBudgetBase):
        def serve_waiters(self):
            held.append(self.held)

    held = []
    server.lanes.budget = Budget(1 << 30, 1 << 30, 1 << 20)
    server.lanes.budget.has_waiters = True
    server.feed(server.open(), request())
    assert held == []
    cluster.settle()
    assert held == [0]


def test_failed_parts_do_not_widen_the_window(server):
    server.feed(server.open(), request())
    server.lanes.expire(0, False)
    assert (len(server.lanes), server.lanes.answered) == (0, 0)


def test_message_waits_until_the_leader_admits_it(cluster, server):
    (partition,) = cluster.partitions
    partition.is_admitting = False
    server.feed(call := server.open(), request())
    cluster.deliver()
    assert partition.values == []
    partition.is_admitting = True
    cluster.settle()
    assert (partition.values, reasons(call)) == ([b"v"], [""])


def test_lane_waits_once_for_the_messages_that_went_through_nats(cluster, server):
    call = server.open()
    for server.via_nats, value in (True, b"a"), (False, b"b"), (False, b"c"):
        server.relocate()
        server.feed(call, request(value))
    assert (server.nats.take().count(b"PUB "), cluster.in_transit) == (1, [])
    server.flushing.pop().end_flush()
    server.feed(call, request(b"d"))
    while cluster.in_transit:
        cluster.deliver()
    assert (cluster.partitions[0].values, server.flushing) == ([b"b", b"c", b"d"], [])


def test_message_through_nats_waits_for_those_in_the_lane(cluster, server):
    call = server.open()
    for server.via_nats in False, True:
        server.relocate()
        server.feed(call, request())
    assert (server.nats.take(), type(call.wait)) == (b"", LaneNotEmpty)
    cluster.settle()
    assert call.wait.part.is_finished
    server.feed(call, request())
    assert server.nats.take().count(b"PUB ") == 1


def test_message_does_not_overtake_one_that_has_timed_out_in_nats(cluster, server, clock):
    call = server.open()
    for server.via_nats in (True, False):
        clock.seconds += TIMEOUT
        server.relocate()
        server.feed(call, request())
    server.lanes.expire(TIMEOUT, True)
    server.flushing.pop().end_flush()
    cluster.settle()
    assert (reasons(call), cluster.partitions[0].values) == (["OUTCOME_UNKNOWN", "PUBLISH_AGAIN"], [])


def test_message_does_not_overtake_one_that_was_resent_to_a_readonly_partition(cluster, server):
    call = server.open()
    server.feed(call, request())
    server.rewind()
    server.feed(call, request())
    server.retry()
    cluster.in_transit.clear()
    readonly = {"code": "READONLY", "reasonCode": "READONLY"}
    server.lanes.receive_results(result(2, ANSWERED, [(-1, 0, 1, 1, False)], [readonly]))
    cluster.settle()
    assert (reasons(call), cluster.partitions[0].values) == (["OUTCOME_UNKNOWN", "READONLY"], [])


def test_message_does_not_overtake_a_resent_one_that_the_leader_cannot_recognize(cluster, server):
    cluster.partitions[0].deduplication.complete_since = NOW * 2  # as after the repair of a damaged log
    call, other = server.open(), server.open()
    server.feed(call, request(b"resent"))
    cluster.in_transit.clear()
    server.rewind()
    server.feed(call, request(b"later"))
    server.feed(other, request(b"of another call"))
    server.retry()
    server.retry()  # all are in flight before the first result
    cluster.settle()
    assert cluster.partitions[0].values == [b"of another call"]
    assert reasons(call) == ["OUTCOME_UNKNOWN"] * 2  # a later message gets the error of its predecessor


def test_resend_does_not_make_the_oldest_message_young(cluster, server):
    cluster.partitions[0].deduplication.complete_since = NOW - 3600 * 10**9
    call = server.open()
    server.feed(call, request(producer=1, age=2**32 - 1))
    server.rewind()
    cluster.settle()
    assert reasons(call) == ["PRODUCER_FORGOTTEN"]


def test_response_with_10000_different_long_refusals_fits_into_4_mib(cluster, server):
    call = server.open(BATCH_CALL)
    server.feed(
        call, api_pb2.PublishBatchRequest(stream="s", messages=[{}] * 10_000, correlationId="c" * 4096)
    )
    for _, _, data in cluster.in_transit:
        header = PART_HEADER.unpack_from(data)
        attempt_id = header[2]
        indexes = range(header[9])
        errors = [
            {"code": "BAD_REQUEST", "reasonCode": "BAD_REQUEST", "message": f"{attempt_id} {index:01000}"}
            for index in indexes
        ]
        outcomes = [(-1, 0, 1, index + 1, False) for index in indexes]
        server.lanes.receive_results(result(attempt_id, ANSWERED, outcomes, errors))
    answers = call.responses.take_answers()
    assert len(answers) < 4 << 20
    (response,) = unframe(answers, api_pb2.PublishBatchResponse)
    assert sorted(index for each in response.refusals for index in each.indexes) == list(range(10_000))
    assert {each.error.reasonCode for each in response.refusals} == {"BAD_REQUEST"}
    assert len(response.refusals[0].error.message) > 1000


# -- formats


@pytest.mark.parametrize(
    "producer, partitions, partition, stored",
    [
        (1, 1, 0, 0x7C824C11DE032247),
        (1, 3, 0, 0xB9240B5DC2A0E398),
        (1, 3, 2, 0x87AF4CB23D4B53D8),
        (0xFFFFFFFFFFFFFFFF, 10000, 9999, 0x31609AA9809820B1),
        (0xD820B7E910B0F93F, 1, 0, 0x1),  # 0 would mean no producer
    ],
)
def test_stored_producer_ids_never_change(producer, partitions, partition, stored):
    assert stored_producer(producer, bytes(16), partitions, partition) == stored
    assert stored_producer(producer ^ 0x0706050403020100, bytes(range(16)), partitions, partition) == stored


@pytest.mark.parametrize("kind, code", [("UNARY", 0), ("APPEND", 1), ("STREAM", 2), ("BATCH", 3)])
def test_codes_of_call_kinds_never_change(kind, code):
    assert PublishCallKind[f"{kind}_CALL"] == code


def test_layout_of_parts_and_results_never_changes(tmp_path):
    cluster = Cluster(tmp_path, partitions=5)
    server = cluster.servers[0]
    call = server.open()
    partition = partition_of_key(b"a", 5)
    numbered = request(key=b"a", partition=BY_KEY, producer=9, number=77, unacked=20_000, age=6)
    for each in (request(partition=partition), numbered, request(partition=partition, producer=8)):
        server.feed(call, each)
    frames = [data for _, _, data in cluster.in_transit]
    assert [PART_HEADER.unpack_from(data)[-2] for data in frames] == [1, 3, 2], "the kinds of numbering"
    sender = PART_HEADER.unpack_from(frames[0])[1]
    producer = stored_producer(9, STREAM_ID, 5, partition)
    subject = b"s.%d" % partition
    fields = (
        api_pb2.Message(timestamp=1 << 56).SerializeToString()
        + b"\x3a%c\0%b" % (0x80 | len(subject), subject)  # the padded length says that NATS gets a copy
        + api_pb2.Message(key=b"a", value=b"v").SerializeToString()
    )
    flags = layout.HAS_KEY | layout.HAS_VALUE | layout.HAS_NUMBER
    record = struct.pack("<2I4HQI", 44 + len(fields), 0, flags, len(subject), 0, 0, xxh64_intdigest(b"a"), 1)
    record += struct.pack("<2Q", producer, 77 | 20_000 << 40) + fields
    body = MESSAGE_RUN.pack(0, 0, 1, len(record), 6, 0, 0, False, False, False, False) + record
    header = {
        "stream_id": STREAM_ID, "sender": sender, "attempt_id": 2, "previous": 1,
        "producer": producer, "oldest_number": 0, "partition": partition,
        "key_partitions": 5, "age": 0, "count": 1, "length": len(body), "inbox_length": 0, "kind": 2,
        "policy": 1, "numbering": 3, "is_awaited": 1,
    }  # fmt: skip
    assert frames[1] == PART_HEADER.pack(*header.values()) + body

    for _ in frames:
        cluster.deliver()
    cluster.partitions[partition].commit()
    assert cluster.in_transit[-1][2] == result(3, ANSWERED, [(2, NOW, 1, 0, False)], [])


@pytest.mark.parametrize(
    "status, reason, resent",
    [(PERMANENT_ERROR, "INTERNAL", 0), (RETRYABLE_ERROR, "", 0), (INTERRUPTED, "", 1)],
)
def test_statuses_of_results_never_change(cluster, server, status, reason, resent):
    call = server.open()
    server.feed(call, request())
    cluster.in_transit.clear()
    server.lanes.receive_results(result(1, status, [], [{"code": "INTERNAL", "reasonCode": "INTERNAL"}]))
    cluster.settle()
    assert (reasons(call), server.lanes.resent) == ([reason], resent)
