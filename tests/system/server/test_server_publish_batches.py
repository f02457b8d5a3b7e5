"""`PublishBatches` on one server, as any gRPC client sees it."""

import random
from contextlib import closing
from itertools import accumulate

import grpc
import pytest
from batch_calls import BY_KEY, SPREAD, batch, numbers, publish_batch, publish_batches, results
from calls import TIMEOUT, NatsClient, RequestQueue, create, fresh, nullable, publish, read, read_all, refused
from harness import Api, Server
from rounds import soak
from secured import MODEL, Files

from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.names import DELAYS_HEADER

MAX_PAYLOAD = 50_000
QUOTA = 100
ON = nullable(True)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("batches") / "server", nats=f"max_payload: {MAX_PAYLOAD}") as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


def stored(api, stream, partition=0):
    return [message.value for message in read_all(api, stream, partition)]


@pytest.mark.parametrize("policy", ["LEADER", "ALL"])
def test_pipelined_batches_get_one_response_each(api, policy):
    stream = create(api)
    messages = [{"key": b"k" + each, "value": each, "headers": {"h": each}} for each in numbers(60)]
    requests = [batch(stream, messages[first : first + 20], ackPolicy=policy) for first in (0, 20, 40)]
    responses, log = publish_batches(api, *requests), read_all(api, stream)
    assert [results(each) for each in responses] == [list(range(first, first + 20)) for first in (0, 20, 40)]
    assert [{"key": m.key, "value": m.value, "headers": {"h": m.headers["h"]}} for m in log] == messages
    assert [t for each in responses for t in accumulate(each.timestampDeltas)] == [m.timestamp for m in log]


def test_without_acks_only_refusals_are_answered(api):
    stream = create(api)
    requests = [batch(name, numbers(3), ackPolicy="NONE") for name in (stream, "missing")]
    assert [results(each) for each in publish_batches(api, *requests)] == [["STREAM_NOT_FOUND"] * 3]
    assert [message.value for message in read(api, stream, 3)] == numbers(3)


@pytest.mark.parametrize(
    ("settings", "partition"), [({}, BY_KEY), ({"keyed": ON}, 0)], ids=["by key", "keyed"]
)
def test_keys_choose_partitions(api, settings, partition):
    stream, keys = create(api, partitions=3, **settings), numbers(30)
    response = publish_batch(api, stream, [{"key": key, "value": key} for key in keys], partition=partition)
    assert response.partitions == [partition_of_key(key, 3) for key in keys]
    logs = [stored(api, stream, number) for number in range(3)]
    assert [logs[p][offset] for p, offset in zip(response.partitions, response.offsets, strict=True)] == keys


@pytest.mark.parametrize("producer", [0, 7])
def test_spreading_places_keys_as_usual_and_the_other_messages_evenly(api, producer):
    stream, keys = create(api, partitions=3, keyed=ON), numbers(10)
    messages = [*keys[:9], *({"key": key, "value": key} for key in keys)]
    response = publish_batch(api, stream, messages, partition=SPREAD, producer=producer)
    assert sorted(response.partitions[:9]) == [0, 0, 0, 1, 1, 1, 2, 2, 2]
    assert response.partitions[9:] == [partition_of_key(key, 3) for key in keys]
    logs = [stored(api, stream, number) for number in range(3)]
    places = zip(response.partitions, response.offsets, strict=True)
    assert [logs[partition][offset] for partition, offset in places] == keys[:9] + keys


def test_spread_messages_keep_the_partitions_of_their_numbers(api):
    stream = create(api, partitions=3)

    def send(first, end):
        response = publish_batch(
            api, stream, numbers(end - first), partition=SPREAD, producer=7, number=first
        )
        return list(zip(response.partitions, results(response), strict=True))

    places = send(1020, 1072)
    # Every release has to choose these, because a resend can reach a server of another one.
    assert [partition for partition, _ in places] == [2, 0, 1, 2, *[0] * 16, *[1] * 16, *[2] * 16]
    assert send(1020, 1030) + send(1030, 1072) == places


def test_single_messages_rotate_over_paused_partitions_too(api):
    stream = create(api, partitions=2)
    api.PauseStream(api_pb2.PauseStreamRequest(name=stream), timeout=TIMEOUT)
    for value in numbers(4):
        publish(api, stream, value, partition=SPREAD)
    assert sorted(len(stored(api, stream, number)) for number in range(2)) == [2, 2]


def test_refusal_affects_only_its_message(api):
    stream = create(api, optimisticConcurrencyControl=ON)
    messages = [b"a", bytes(MAX_PAYLOAD), {"expectedOffset": 0}, {"value": b"b", "expectedOffset": 1}]
    assert results(publish_batch(api, stream, messages)) == [0, "MESSAGE_TOO_LARGE", "INCORRECT_OFFSET", 1]
    assert stored(api, stream) == [b"a", b"b"]


def test_resent_messages_are_stored_once_however_they_are_batched(api):
    stream, values = create(api), numbers(9)

    def send(first, end):
        return results(publish_batch(api, stream, values[first:end], producer=7, number=first, unacked=first))

    assert send(0, 4) == send(0, 4) == [0, 1, 2, 3]
    assert send(6, 9) == ["EARLIER_MESSAGES_MISSING"] * 3
    assert send(2, 9) == list(range(2, 9))
    assert publish(api, stream, values[5], producer=7, number=5, unacked=5).offset == 5
    assert stored(api, stream) == values


def test_ids_deduplicate_within_and_between_batches(api):
    stream = create(api)
    messages = [{"value": each, "headers": {"Nats-Msg-Id": each}} for each in (b"a", b"b", b"a")]
    first, second = publish_batches(api, batch(stream, messages), batch(stream, messages))
    assert results(first) == results(second) == [0, 1, 0]
    assert (first.duplicates, second.duplicates) == ([2], [0, 1, 2])
    assert stored(api, stream) == [b"a", b"b"]


def test_batch_resumes_paused_partitions(api):
    stream, keys = create(api, partitions=3), numbers(30)
    api.PauseStream(api_pb2.PauseStreamRequest(name=stream, partitions=[0, 1]), timeout=TIMEOUT)
    assert not publish_batch(api, stream, [{"key": k, "value": k} for k in keys], partition=BY_KEY).refusals
    for number in range(3):
        assert stored(api, stream, number) == [key for key in keys if partition_of_key(key, 3) == number]


def test_nats_subscribers_see_each_message(server, api):
    stream = create(api)
    with NatsClient(server.nats_url) as nats:
        seen = nats.subscribe(stream)
        publish_batch(api, stream, numbers(5))
        envelopes = [seen.get(timeout=TIMEOUT).data for _ in range(5)]
    assert [api_pb2.Message.FromString(each[each[5] :]).value for each in envelopes] == numbers(5)


def test_batch_beyond_the_limits_stores_nothing(api):
    stream = create(api)
    with refused(grpc.StatusCode.RESOURCE_EXHAUSTED, "limits.request.max.bytes"):
        publish_batch(api, stream, [bytes(5000)] * 1000)
    *beyond, largest = publish_batches(api, *(batch(stream, [b""] * count) for count in (0, 10_001, 10_000)))
    assert [("1 to 10000" in each.error.message, results(each)) for each in beyond] == [(True, [])] * 2
    assert results(largest) == list(range(10_000))


# With TLS, authorization and a quota.


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    files = Files(tmp_path_factory.mktemp("secured"))
    files.put("model.conf", MODEL.replace("r.obj == p.obj", "keyMatch(r.obj, p.obj)"))
    actions = ("CreateStream", "RecordSubject", "Subscribe", "FetchPartitionMetadata")
    files.write_policy("p, ann, open*, Publish", *(f"p, ann, *, {action}" for action in actions))
    return files


@pytest.fixture(scope="module")
def ann(files):
    with Server(
        files.directory / "server", files.config() | {"quotas.client.publish.messages": QUOTA}
    ) as running:
        yield files.api(running, "ann")


def test_each_batch_is_authorized(ann):
    streams = create(ann), "missing", create(ann, fresh("open"))
    responses = publish_batches(ann, *(batch(stream, numbers(2)) for stream in streams))
    assert [results(each) for each in responses] == [*[["PERMISSION_DENIED"] * 2] * 2, [0, 1]]
    assert stored(ann, streams[0]) == []


def test_quota_counts_each_message_and_delays_the_batch(ann):
    stream, values = create(ann, fresh("open")), numbers(2 * QUOTA)
    *notices, response = publish_batches(ann, batch(stream, values), metadata=[(DELAYS_HEADER, "1")])
    assert {each.delay.correlationId for each in notices} == {response.correlationId}
    assert results(response) == list(range(len(values)))
    assert stored(ann, stream) == values


def test_stopping_server_tells_which_messages_of_a_delayed_batch_it_has_stored(tmp_path):
    with Server(tmp_path / "server", {"quotas.client.publish.messages": 5}) as server:
        stream, values = create(server.api()), numbers(1000)
        with closing(RequestQueue()) as requests, grpc.insecure_channel(server.address) as channel:
            requests.put(batch(stream, values))
            call = Api(channel).PublishBatches(
                iter(requests), timeout=TIMEOUT, metadata=[(DELAYS_HEADER, "1")]
            )
            assert next(call).HasField("delay")
            server.stop()
            found = results(next(each for each in call if each.offsets))
        count = found.index("PUBLISH_AGAIN")
        assert found == [*range(count), *["PUBLISH_AGAIN"] * (len(values) - count)]
        assert stored(server.start().api(), stream) == values[:count]


# A batch is equivalent to its messages.

KINDS = {
    "default": {},
    "keyed": {"keyed": ON},
    "conditional": {"optimisticConcurrencyControl": ON},
    "plain": {"natsPlain": ON},
    "no copies": {"natsCopies": nullable(False)},
}


def random_message(chance):
    size = chance.choices([0, 5, 130, 17_000, MAX_PAYLOAD], [5, 20, 10, 1, 1])[0]
    headers = {
        "h": chance.choice([b"", b"v", b"\r\n"]),
        "Nats-Msg-Id": b"%d" % chance.randrange(8),
        "Nats-TTL": chance.choice([b"1h", b"soon"]),
    }
    message = {
        "key": chance.choice([b"", *numbers(6), bytes(1025)]),
        "value": chance.randbytes(size),
        "headers": {name: value for name, value in headers.items() if chance.random() < 0.2},
    }
    # A single message cannot tell the offset 0 from none.
    return message | ({"expectedOffset": chance.choice([-1, 1, 2, 3, 4, 5])} if chance.random() < 0.2 else {})


def random_fields(chance):
    fields = {"partition": chance.choice([0, 0, 1, BY_KEY, BY_KEY, 2]), "ackPolicy": chance.randrange(2)}
    if chance.random() < 0.4:
        number = chance.choice([0, 0, 3, 8])
        fields |= {"producer": chance.randint(1, 2), "number": number, "unacked": chance.choice([0, number])}
    return fields


def outcomes_of_batch(api, stream, messages, fields):
    response = publish_batch(api, stream, messages, **fields)
    partitions = response.partitions or [fields["partition"]] * len(messages)
    return [
        result if isinstance(result, str) else (partitions[index], result, index in response.duplicates)
        for index, result in enumerate(results(response))
    ]


def outcomes_of_singles(api, stream, messages, fields):
    requests = []
    for index, message in enumerate(messages):
        counted = {name: fields[name] + index for name in ("number", "unacked") if name in fields}
        own = {"expectedOffset": -1} | message | fields | counted
        requests.append(api_pb2.PublishRequest(stream=stream, correlationId=f"{index:03}", **own))
    return [
        each.asyncError.reasonCode
        or (max(each.partition, fields["partition"]), each.ack.offset, each.ack.duplicate)
        for each in sorted(
            api.PublishAsync(iter(requests), timeout=TIMEOUT), key=lambda each: each.correlationId
        )
    ]


def log_of(api, stream):
    return [
        (
            number,
            each.offset,
            each.key,
            each.value,
            {**each.headers, "subject": each.subject.removeprefix(stream)},
        )
        for number in range(2)
        for each in read_all(api, stream, number)
    ]


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(soak(3, 50)))
@pytest.mark.parametrize("kind", KINDS)
def test_batch_gives_the_same_results_and_log_as_single_messages(api, kind, seed):
    chance = random.Random(f"{kind} {seed}")
    batched, single = (create(api, partitions=2, **KINDS[kind]) for _ in range(2))
    for _ in range(20):
        sent = [random_message(chance) for _ in range(chance.randint(1, 12))], random_fields(chance)
        found, expected = outcomes_of_batch(api, batched, *sent), outcomes_of_singles(api, single, *sent)
        assert found == expected
    assert log_of(api, batched) == log_of(api, single) != []
