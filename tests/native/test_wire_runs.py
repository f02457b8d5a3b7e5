"""A leader stores and answers a run of messages as a range, just as it would each message alone."""

import random

import pytest
from callers import frame, unframe
from lane_cluster import NOW, Cluster
from part_frames import MESSAGE_RUN, OUTCOME_RANGE, PART_HEADER, RESULT_HEADER
from rounds import soak

from liftbridge.native._wire import PublishCallKind
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.usefixtures("unsynced")

BY_KEY = api_pb2.PublishRequest.PARTITION_BY_KEY
MAX_MESSAGE = 300
STREAMS = {"plain": {}, "keyed": {"keyed": True}, "checking offsets": {"check_offsets": True}}
NUMBERINGS = {
    "server": {"partition": BY_KEY},
    "partition": {"partition": 0, "producer": 7},
    "stream": {"partition": BY_KEY, "producer": 7},
}


@pytest.fixture(autouse=True)
def _repeatable(monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: NOW)
    monkeypatch.setattr("secrets.randbits", lambda _: 99)  # the producer id of a lane


def random_message(rng, number):
    """Most messages can share a run. No message has two headers, whose order protobuf would not keep."""
    message = {"key": rng.choice([b"", b"a", b"d"]), "value": b"%d" % number, "expectedOffset": -1}
    unusual = [
        {"value": b""},
        {"value": bytes(rng.randrange(MAX_MESSAGE - 25, MAX_MESSAGE))},
        {"headers": {"color": b"red"}},
        {"headers": {"Nats-Msg-Id": b"%d" % rng.randrange(4)}},
        {"headers": {"Nats-TTL": rng.choice([b"1h", b"soon"])}},
        {"headers": {"Nats-Expected-Stream": b"s"}},  # is refused before it reaches the leader
        {"expectedOffset": number},
    ]
    return message | (rng.choice(unusual) if rng.random() < 0.3 else {})


def random_reads(rng, numbering):
    """Yield the batches of each socket read. Their numbers continue, repeat earlier ones, or leave gaps."""
    messages = [random_message(rng, number) for number in range(500)]
    end = 0
    for _ in range(12):
        batches = []
        for _ in range(rng.randint(1, 3)):
            first = max(0, end + rng.choice([0, 0, 0, -3, -9, 1])) if numbering == "partition" else end
            if not batches and rng.random() < 0.3:
                first = max(0, end - rng.randrange(9))
            end = first + rng.randint(1, 10)
            unacked = rng.choice([0, 20, 20, 20])
            batches.append({"number": first, "unacked": unacked, "messages": messages[first:end]})
        yield batches


def single_requests(batches, common):
    return [
        api_pb2.PublishRequest(
            **common, **message, number=batch["number"] + index, unacked=batch["unacked"] + index
        )
        for batch in batches
        for index, message in enumerate(batch["messages"])
    ]


def publish_requests(cluster, batches, common, *, one_by_one):
    """Return the reason of each message's refusal, or its offset, its time and whether it is a duplicate."""
    server = cluster.servers[0]
    call = server.open()
    requests = single_requests(batches, common)
    for index, request in enumerate(requests):
        request.correlationId = str(index)
    frames = [frame(request) for request in requests]
    with server.read_cycle:
        for data in frames if one_by_one else [b"".join(frames)]:
            assert call.feed(data) == len(data)
    cluster.settle()
    responses = unframe(call.responses.take_answers(), api_pb2.PublishResponse)
    return [
        each.asyncError.reasonCode or (each.ack.offset, each.ack.receptionTimestamp, each.ack.duplicate)
        for each in sorted(responses, key=lambda each: int(each.correlationId))
    ]


def publish_batches(cluster, batches, common):
    server = cluster.servers[0]
    call = server.open(PublishCallKind.BATCH_CALL)
    requests = [
        api_pb2.PublishBatchRequest(**common, **batch, correlationId=str(index))
        for index, batch in enumerate(batches)
    ]
    server.feed(call, *requests)
    cluster.settle()
    responses = unframe(call.responses.take_answers(), api_pb2.PublishBatchResponse)
    return [
        outcome
        for response in sorted(responses, key=lambda each: each.correlationId)
        for outcome in outcomes_of(response)
    ]


def outcomes_of(response):
    reasons = {index: each.error.reasonCode for each in response.refusals for index in each.indexes}
    return [
        reasons.get(index)
        or (offset, sum(response.timestampDeltas[: index + 1]), index in response.duplicates)
        for index, offset in enumerate(response.offsets)
    ]


def play(directory, seed, stream, numbering, way):
    """Return the outcomes of all messages, and the batches and the counts of each partition."""
    rng = random.Random(seed)
    limits = {"max_message_bytes": MAX_MESSAGE, "batch_max_messages": rng.choice([4, 1024])}
    cluster = Cluster(directory / way, partitions=2, **STREAMS[stream], **limits)
    cluster.translates = way == "translated"
    for partition in cluster.partitions:
        partition.deduplication.configure(3600 * 10**9, 1 << 20)
    common = {"stream": "s", "ackPolicy": rng.choice(["LEADER", "ALL"]), **NUMBERINGS[numbering]}
    outcomes = []
    for batches in random_reads(rng, numbering):
        if way in ("batches", "translated"):
            outcomes += publish_batches(cluster, batches, common)
        else:
            outcomes += publish_requests(cluster, batches, common, one_by_one=way == "one by one")
    cluster.log.close()
    counts = [each.sink.counts for each in cluster.partitions]
    return (
        outcomes,
        [each.batches for each in cluster.partitions],
        [(each.messages_received, each.bytes_received, each.messages_refused) for each in counts],
    )


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(soak(4, 200)))
@pytest.mark.parametrize("numbering", NUMBERINGS)
@pytest.mark.parametrize("stream", STREAMS)
def test_ranges_give_the_log_and_the_acks_of_single_messages(tmp_path, stream, numbering, seed):
    expected = play(tmp_path, seed, stream, numbering, "one by one")
    assert sum(isinstance(outcome, tuple) for outcome in expected[0]) > 5, "too few messages are stored"
    for way in "pipelined", "batches", "translated":
        assert play(tmp_path, seed, stream, numbering, way) == expected, way


# -- single cases


def batch(values, **fields):
    messages = [{"value": value} for value in values]
    return api_pb2.PublishBatchRequest(stream="s", messages=messages, ackPolicy="ALL", **fields)


def offsets(call):
    """Return the offset of each message, or the reason of its refusal."""
    responses = unframe(call.responses.take_answers(), api_pb2.PublishBatchResponse)
    outcomes = [outcome for response in responses for outcome in outcomes_of(response)]
    return [each if isinstance(each, str) else each[0] for each in outcomes]


def test_batch_is_one_run_and_is_answered_with_one_range_after_its_commit(tmp_path):
    cluster = Cluster(tmp_path, batch_max_messages=50)
    server, (partition,) = cluster.servers[0], cluster.partitions
    server.feed(call := server.open(PublishCallKind.BATCH_CALL), batch([b"v"] * 120))
    assert MESSAGE_RUN.unpack_from(cluster.in_transit[0][2], PART_HEADER.size)[2] == 120
    cluster.deliver()
    partition.commit(119)
    assert not cluster.in_transit
    partition.commit(120)
    assert cluster.in_transit[0][2][RESULT_HEADER.size :] == OUTCOME_RANGE.pack(0, NOW, 120, 0, False)
    cluster.deliver()
    assert offsets(call) == list(range(120))
    assert not partition.sink.acks


@pytest.mark.parametrize("appends", range(3))
@pytest.mark.parametrize("duplicates", [0, 3])
def test_failed_append_refuses_exactly_the_rest_of_a_run(tmp_path, duplicates, appends):
    cluster = Cluster(tmp_path, batch_max_messages=4)
    server, (partition,) = cluster.servers[0], cluster.partitions
    values = [b"%d" % number for number in range(duplicates + 10)]

    def publish(count):
        server.feed(call := server.open(PublishCallKind.BATCH_CALL), batch(values[:count], producer=7))
        cluster.settle()
        return offsets(call)

    if duplicates:
        publish(duplicates)
    stored = duplicates + 4 * appends
    partition.append_fails = lambda: len(partition.values) == stored
    assert publish(len(values)) == [*range(stored), *["UNKNOWN"] * (len(values) - stored)]
    assert partition.values == values[:stored]
    partition.append_fails = lambda: False
    assert publish(len(values)) == list(range(len(values)))
    assert partition.values == values


def test_run_ends_at_a_gap_in_the_numbers(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.partitions[0].sink.checker.refusal = "UNKNOWN", ""  # or a full disk would explain the gap
    server = cluster.servers[0]
    requests = [batch([b"a", b"b"], producer=7, number=number, unacked=number) for number in (0, 3)]
    server.feed(call := server.open(PublishCallKind.BATCH_CALL), *requests)
    cluster.settle()
    assert offsets(call) == [0, 1, "EARLIER_MESSAGES_MISSING", "EARLIER_MESSAGES_MISSING"]


def test_size_limit_applies_to_each_message_of_a_run(tmp_path):
    cluster = Cluster(tmp_path, max_message_bytes=100)
    server = cluster.servers[0]
    fits = bytes(100 - 14)  # 8 bytes count for an envelope, 4 for the subject, and 2 for a tag and a length
    values = [fits + b"x", fits, fits, fits + b"x", fits]
    server.feed(call := server.open(PublishCallKind.BATCH_CALL), batch(values))
    cluster.settle()
    assert offsets(call) == ["MESSAGE_TOO_LARGE", 0, 1, "MESSAGE_TOO_LARGE", 2]
