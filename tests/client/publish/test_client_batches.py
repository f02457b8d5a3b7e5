"""A publisher sends batches by itself, and each message keeps its own result.

Older servers and proxies are in tests/system/clustering/test_cluster_publish_batches.py.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
import trio.testing
from calls import create, fresh, read_all
from client_support import both_backends, run
from harness import run_command
from relay import Relay

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client._publish import dispatcher
from liftbridge.client._publish.calls import PublishCall
from liftbridge.client._publish.encoding import RequestEncoder
from liftbridge.client._publish.outbox import Outbox, PublisherSettings
from liftbridge.client._publish.per_message import settle
from liftbridge.client._publish.producers import PartitionSendQueue
from liftbridge.client._publish.timeouts import AckTimeouts
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server") / "server") as running:
        yield running


@both_backends
def test_each_message_of_a_batch_has_its_own_result(shared, backend):
    name, same_id = fresh(), {"Nats-Msg-Id": b"id"}

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name, partitions=2, optimistic_concurrency_control=True)
            async with client.publisher(name) as publisher:
                futures = [
                    await publisher.send(b"", partition=1, **arguments)
                    for arguments in ({"headers": same_id}, {"expected_offset": 0}, {}, {"headers": same_id})
                ]
                with pytest.raises(lc.IncorrectOffsetError):
                    await futures.pop(1)
                return [await future for future in futures]

    acks = run(backend, scenario)
    assert {(ack.stream, ack.partition, ack.subject) for ack in acks} == {(name, 1, f"{name}.1")}
    assert [(ack.offset, ack.correlation_id, ack.duplicate) for ack in acks] == [
        (0, "1", False),
        (1, "3", False),
        (0, "4", True),
    ]
    assert [ack.reception_timestamp for ack in acks[:2]] == [
        m.timestamp for m in read_all(shared.api(), name, 1)
    ]
    assert all(ack.commit_timestamp >= ack.reception_timestamp for ack in acks)


def test_pipelined_batches_of_one_message_get_their_own_offsets(shared, monkeypatch):
    """On its direct path, the server uses one ack for consecutive messages, even of different batches."""
    monkeypatch.setattr(dispatcher, "_BATCH_MESSAGES", 1)
    with sync.connect(shared.address) as client, client.publisher(create(shared.api())) as publisher:
        offsets = [future.result().offset for _ in range(10) for future in publisher.send_batch([b""] * 10)]
    assert offsets == list(range(100))


def test_duplicate_id_behind_a_refused_message_keeps_its_ack(shared):
    repeated = lc.Outgoing(b"a", headers={"Nats-Msg-Id": b"a"})
    unfit = lc.Outgoing(b"", headers={"h": b"line\r\nbreak"})  # its number never reaches the leader
    name = create(shared.api(), natsPlain={"value": True})
    with sync.connect(shared.address) as client, client.publisher(name) as publisher:
        futures = publisher.send_batch([repeated, unfit, repeated, b"b"])
        with pytest.raises(lc.PublishError):
            futures.pop(1).result()
        acks = [future.result() for future in futures]
    assert [(ack.offset, ack.duplicate) for ack in acks] == [(0, False), (0, True), (1, False)]


def test_publish_command_sends_batches(shared):
    name = create(shared.api(), fresh("stream-of-lines"))
    with Relay(shared.address) as relay:
        done = run_command("publish", "--server", relay.address, "--stream", name, stdin=b"line\n" * 1000)
    assert (done.status, len(read_all(shared.api(), name))) == (0, 1000)
    assert relay.requests.count(name.encode()) < 20  # each request names the stream


def messages(*sizes):
    encoder = RequestEncoder("s", lc.AckPolicy.ALL)
    return encoder, [encoder.messages.message(bytes(size), b"", None, 3, -1) for size in sizes]


def test_batch_is_valid_at_each_length_of_a_varint():
    sizes = [0, *range(115, 130), *range(16_370, 16_390), 1 << 21]
    encoder, futures = messages(*sizes)
    frame = b"".join(encoder.batch(12, futures, b""))
    assert frame == message_frame(frame[PREFIX_SIZE:])
    request = api_pb2.PublishBatchRequest.FromString(frame[PREFIX_SIZE:])
    assert (request.stream, request.partition, request.correlationId) == ("s", 3, "12")
    assert [len(each.value) for each in request.messages] == sizes


def test_batch_ends_at_a_gap_at_another_age_and_at_its_limits():
    queue, (_, futures) = PartitionSendQueue(), messages(*[1] * 9, 200_000, 1)
    queue.batches(futures[:5], 1.0, 3)
    queue.settle(futures.pop(2))
    queue.settle(futures.pop(0))
    found = [
        (len(batch), api_pb2.PublishBatchRequest.FromString(raw))
        for batch, raw in queue.batches(futures, 2.0, 3)
    ]
    assert [(first.number, count) for count, first in found] == [
        (1, 1),
        (3, 2),
        (5, 3),
        (8, 1),
        (9, 1),
        (10, 1),
    ]
    assert [first.number for _, first in found if first.age] == [1, 3]
    assert {first.number - first.unacked for _, first in found} == {1}


def test_batch_without_a_response_is_forgotten_when_its_messages_have_results():
    encoder, futures = messages(1, 1, 1, 1)
    call = PublishCall(SimpleNamespace(unsupported=set()), encoder, numbered=True, to_leader=False)
    call.encode(PartitionSendQueue(), futures, 1.0, 2)
    for future in futures[:3]:
        settle(future, None, None, 0)
    call.forget_settled()
    assert list(call.unanswered.values()) == [futures[2:]]


@pytest.mark.parametrize("size", [0, 1, 120, 127, 128, 16_384])
def test_message_is_serialized_as_protobuf_would(size):
    data = b"x" * size
    headers = {"é" * size: data}
    expected = api_pb2.BatchMessage(
        key=data, value=data, headers=headers, correlationId="1", expectedOffset=size
    )
    future = RequestEncoder("s", lc.AckPolicy.ALL).messages.message(data, data, headers, 0, size)
    assert future.frame == expected.SerializeToString()


def test_headers_may_change_between_messages():
    encoder = RequestEncoder("s", lc.AckPolicy.ALL)
    reused = {}
    for headers in (reused, reused, None, reused, {}):
        reused[f"h{len(reused)}"] = b"x"
        frame = encoder.messages.message(b"", b"", headers, 0, -1).frame
        assert dict(api_pb2.BatchMessage.FromString(frame).headers) == (headers or {})


def test_slow_ack_postpones_only_the_timeouts_of_later_messages():
    """An overloaded server has received all requests, and answers them slowly."""
    _, futures = messages(1, 1, 1)

    async def scenario():
        outbox = Outbox(PublisherSettings("s", lc.Options(), lc.AckPolicy.ALL, 5, 30, False), numbered=False)
        timeouts = AckTimeouts("s", 5, 30)
        outbox.put_in_flight(futures)
        for future in futures:
            timeouts.start([future], 0)
        await trio.sleep(4)
        outbox.acknowledge([futures[1]], lc.Ack("s", 3, 0, "s", "2", 0, 0))
        timeouts.extend(outbox.in_flight.values())

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert [(each.deadline, each.give_up) for each in futures[::2]] == [(5, 30), (9, 34)]
