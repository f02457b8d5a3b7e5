"""Servers stay within their memory budgets, and slow clients still get exactly what they asked for.

benchmarks/memory.py runs such loads at full size.
"""

import itertools
import random
import sys
from contextlib import ExitStack, contextmanager

import grpc
import pytest
from batch_calls import batch, publish_batch, results
from calls import TIMEOUT, RequestQueue, create, drain, publish, publish_many, refused, subscribe, take
from harness import Server
from queue_calls import Worker
from record_batches import subscribe_batches
from servers import NO_FAILOVER, Servers, until

from liftbridge.client import sync
from liftbridge.proto import api_pb2, queue_pb2
from liftbridge.protocol.names import QUEUE_SERVICE

MIB = 1 << 20
UNSENT = 2 * MIB
INFLIGHT = 16 * MIB
CONFIG = NO_FAILOVER | {
    "limits.unsent.max.bytes": UNSENT,
    "limits.inflight.max.bytes": INFLIGHT,
    "http.listen": "127.0.0.1:0",
}
# Otherwise grpcio enlarges its windows, and buffers what the server is meant to hold back.
SMALL_WINDOWS = {"grpc.http2.bdp_probe": 0, "grpc.http2.lookahead_bytes": 16384}
COUNT = 120


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("memory"), 2, CONFIG) as running:
        yield running


def backlog(servers):
    """Return a keyed stream whose odd offsets have the key "ann", its leader and the other server."""
    api = servers.any_api()
    stream = create(api, keyed={"value": True})
    values = random.Random(1)
    messages = [
        {"key": b"ann" if number % 2 else b"%d" % number, "value": values.randbytes(10_000)}
        for number in range(COUNT)
    ]
    assert results(publish_batch(api, stream, messages)) == list(range(COUNT))
    leader = servers.leader_of(stream)
    return stream, leader, next(server for server in servers.all if server is not leader)


@contextmanager
def dropping(server, count):
    """Wait at the end of the block until the server has dropped this many more responses."""
    before = server.metric("grpc_responses_dropped_total")
    yield
    until(lambda: server.metric("grpc_responses_dropped_total") >= before + count)


@pytest.mark.sample
@pytest.mark.parametrize("forwarded", [False, True])
@pytest.mark.parametrize(
    ("start", "fields", "count"),
    [
        (subscribe, {"startPosition": "EARLIEST"}, COUNT),
        (subscribe, {"startPosition": "LATEST", "reverse": True}, COUNT),
        (subscribe, {"startPosition": "EARLIEST", "keys": [b"ann"]}, COUNT // 2),
        (subscribe, {"startPosition": "LATEST_PER_KEY"}, COUNT // 2),
        (subscribe_batches, {"startPosition": "EARLIEST"}, 1),
    ],
)
def test_stalled_readers_share_the_limit_and_miss_nothing(servers, start, fields, count, forwarded):
    stream, leader, other = backlog(servers)
    server = other if forwarded else leader
    api = server.api(**SMALL_WINDOWS)
    with dropping(leader, 1):
        # Subscriptions with a filter do not share their reads.
        stalled = [start(api, stream, subjects=[stream], **fields) for _ in range(16)]
    for each in servers.all:
        assert each.metric("grpc_response_bytes") <= UNSENT
    healthy = start(server.api(), stream, **fields)
    expected = take(healthy, count)
    assert len(expected) == count
    for call in stalled:
        assert take(call, count) == expected
    for call in [healthy, *stalled]:
        call.cancel()
    until(lambda: not any(each.metric("grpc_response_bytes") for each in servers.all))


def test_reader_has_to_resubscribe_if_its_dropped_response_was_erased(servers):
    stream, leader, _ = backlog(servers)
    api = leader.api(**SMALL_WINDOWS)
    with dropping(leader, 10):
        stalled = [subscribe(api, stream, subjects=[stream], startPosition="EARLIEST") for _ in range(16)]
    with sync.connect(leader.address) as client:
        assert all(each.complete for each in client.cluster.erase_key(stream, b"ann"))
    messages, code = drain(stalled[0])
    assert [each.offset for each in messages] == list(range(len(messages)))
    assert code is grpc.StatusCode.UNAVAILABLE
    for call in stalled:
        call.cancel()


@pytest.mark.parametrize("forwarded", [False, True])
def test_many_histories_at_once_are_complete(servers, forwarded):
    stream, leader, other = backlog(servers)
    api = (other if forwarded else leader).api(**SMALL_WINDOWS)
    request = api_pb2.FetchKeyRequest(stream=stream, key=b"ann")
    expected = api.FetchKey(request, timeout=TIMEOUT)
    assert len(expected.messages) == COUNT // 2
    calls = [api.FetchKey.future(request, timeout=TIMEOUT) for _ in range(30)]
    assert all(call.result() == expected for call in calls)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_replicas_do_not_keep_their_largest_batch(servers):
    api = servers.any_api()
    stream = create(api, partitions=60, replicationFactor=2)
    before = [server.resident_bytes() for server in servers.all]
    for partition in range(60):
        publish(api, stream, bytes(900_000), partition=partition, ackPolicy="ALL")
    for server, earlier in zip(servers.all, before, strict=True):
        assert server.resident_bytes() - earlier < 16 * MIB


@pytest.fixture
def queue_server(tmp_path):
    with Server(tmp_path, CONFIG | {"cursors.stream.partitions": 1}) as running:
        yield running


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_idle_queues_do_not_keep_their_last_redelivery(queue_server):
    api = queue_server.api()
    stream = create(api)
    publish(api, stream, bytes(900_000))
    before = queue_server.resident_bytes()
    for number in range(30):
        with Worker(api, stream, group=f"g{number}") as worker:
            worker.send(release=worker.offsets(1))
            assert worker.offsets(1) == [0]
    assert queue_server.resident_bytes() - before < 16 * MIB


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_burst_of_jobs_for_stalled_workers_stays_within_the_limit(queue_server):
    api = queue_server.api(**SMALL_WINDOWS)
    stream = create(api)
    work = api.channel.stream_stream(QUEUE_SERVICE + "Work", queue_pb2.WorkRequest.SerializeToString)
    workers = [RequestQueue() for _ in range(100)]
    with ExitStack() as stack:
        for number, requests in enumerate(workers):
            stack.callback(requests.close)
            opening = queue_pb2.Open(stream=stream, group=f"g{number}", worker="w", lease_ms=120_000)
            requests.put(queue_pb2.WorkRequest(sequence=1, credit=1, open=opening))
            call = work(iter(requests))
            stack.callback(call.cancel)
            next(call)
        for requests in workers:  # a worker that has been silent for seconds gets no jobs
            requests.put(queue_pb2.WorkRequest(sequence=2, extend=True))
        before = queue_server.resident_bytes()
        with dropping(queue_server, 50):
            publish(api, stream, bytes(900_000))
        assert queue_server.resident_bytes(peak=True) - before < 56 * MIB
    until(lambda: not queue_server.metric("grpc_response_bytes"))


@pytest.mark.quick
def test_long_correlation_ids_are_refused(servers):
    api = servers.any_api()
    stream = create(api)
    longest = "c" * 4096
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "4096"):
        publish(api, stream, correlationId=longest + "c")
    (response,) = api.PublishBatches(iter([batch(stream, [b"x"], correlationId=longest + "c")]))
    assert response.error.code == api_pb2.PublishAsyncError.BAD_REQUEST
    (ack,) = publish_many(api, stream, [b"x"], correlationId=longest)
    assert (ack.offset, ack.correlationId) == (0, longest)


def test_unread_responses_count_towards_the_request_budget_and_slow_the_publisher(servers):
    server = servers[0]
    stream = create(server.api())
    request = batch(stream, [b"x"], correlationId="c" * 4000)
    count = 1500
    calls = [server.api(**SMALL_WINDOWS).PublishBatches(itertools.repeat(request, count)) for _ in range(5)]
    # Publishers slow down at half of the budget, of which their windows take up to three eighths.
    until(lambda: server.metric("grpc_request_bytes") > INFLIGHT // 8)
    publish(server.api(), stream)
    assert server.metric("grpc_request_bytes") <= INFLIGHT
    offsets = {offset for call in calls for response in call for offset in response.offsets}
    assert len(offsets) == len(calls) * count
    until(lambda: server.metric("grpc_request_bytes") == 0)


@pytest.mark.parametrize("compression", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
def test_burst_of_producers_is_only_slowed_down(servers, compression):
    server = servers[0]
    stream = create(server.api(), partitions=4)
    messages = [{"key": b"%d" % number, "value": bytes(5000)} for number in range(100)]
    request = batch(stream, messages, partition=-2)
    clients = [server.api() for _ in range(40)]
    calls = [api.PublishBatches(itertools.repeat(request, 3), compression=compression) for api in clients]
    assert [[len(response.offsets) for response in call] for call in calls] == [[100] * 3] * 40
    until(lambda: server.metric("grpc_request_bytes") == 0)
