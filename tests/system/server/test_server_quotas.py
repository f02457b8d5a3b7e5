"""Quotas slow down every way to publish and read, and only those who are above them.

The tests assert that something takes at least as long as a quota demands, which no load can make wrong.
"""

import re
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc
import pytest
from calls import (
    TIMEOUT,
    NatsClient,
    RequestQueue,
    create,
    drain,
    fresh,
    partition_metadata,
    publish,
    publish_many,
    read,
    read_all,
    refused,
    subscribe,
    take,
    until,
)
from harness import Server, run_command
from queue_calls import Worker
from record_batches import subscribe_batches
from secured import MODEL, Files

from liftbridge.admin.health import findings_of
from liftbridge.client import AckPolicy, sync
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.proto.api_pb2 import PublishRequest

MESSAGES, BYTES, STREAM_BYTES, READ_BYTES = 50, 40_000, 60_000, 20_000
EXHAUSTED = grpc.StatusCode.RESOURCE_EXHAUSTED
CLUSTER = "/liftbridge.cluster.Cluster/"


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    files = Files(tmp_path_factory.mktemp("quotas"))
    same = "r.sub == p.sub && r.obj == p.obj && r.act == p.act"
    assert same in MODEL
    files.model.write_text(MODEL.replace(same, re.sub(r"(\S+) == (\S+)", r"keyMatch(\1, \2)", same)))
    files.write_policy("p, user*, *, *")
    return files


@pytest.fixture(scope="module")
def server(files):
    config = files.config() | {
        "quotas.client.publish.messages": MESSAGES,
        "quotas.client.publish.bytes": "40kB",
        "quotas.client.read.bytes": READ_BYTES,
        "quotas.stream.publish.bytes": STREAM_BYTES,
        "cursors.stream.partitions": 1,
        "limits.inflight.connection.max.bytes": 1 << 20,
        "streams.sync.policy": "never",
    }
    with Server(files.directory / "server", config) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def nats(server):
    with NatsClient(server.nats_url) as connected:
        yield connected


@pytest.fixture
def user():
    return fresh("user")


@pytest.fixture
def api(files, server, user):
    return files.api(server, user)


@contextmanager
def slowed(amount, rate):
    """The block cannot take this amount faster than a rate, besides the quota of one second."""
    began = time.monotonic()
    yield
    assert time.monotonic() - began >= amount / rate - 1


def reached(files, server, owner):
    (broker,) = files.status(server, "user").brokers
    return {each.quota for each in broker.quotas if owner in (each.client, each.stream)}


def unary(api, stream, values):
    for value in values:
        publish(api, stream, value)


def without_deadline(api, stream, values):
    for value in values:
        api.Publish(PublishRequest(stream=stream, value=value, ackPolicy=api_pb2.NONE))


def with_inbox(api, stream, values):
    for value in values:
        publish(api, stream, value, ackInbox=f"acks.{stream}")


def to_subject(api, stream, values):
    for value in values:
        api.PublishToSubject(api_pb2.PublishToSubjectRequest(subject=stream, value=value), timeout=TIMEOUT)


def async_one_by_one(api, stream, values):
    requests = RequestQueue()
    responses = api.PublishAsync(iter(requests), timeout=TIMEOUT)
    for value in values:
        requests.send(stream=stream, value=value)
        assert next(responses).HasField("ack")
    requests.close()


def async_without_acks(api, stream, values):
    requests = (PublishRequest(stream=stream, value=value, ackPolicy=api_pb2.NONE) for value in values)
    assert not list(api.PublishAsync(requests, timeout=TIMEOUT))


WAYS = [unary, without_deadline, with_inbox, to_subject, publish_many, async_one_by_one, async_without_acks]


def test_each_way_to_publish_keeps_each_quota_of_a_client(files, server):
    def check(way, size, count, amount, rate):
        api, values = files.api(server, fresh("user")), [b"%0*d" % (size, number) for number in range(count)]
        stream = create(api)
        with slowed(amount, rate):
            way(api, stream, values)
        until(lambda: partition_metadata(api, stream).newestOffset == count - 1)

    by_messages = (4, 101, 100, MESSAGES)
    by_bytes = (4000, 21, 80_000, BYTES)
    with ThreadPoolExecutor(len(WAYS)) as pool:
        for case in (by_messages, by_bytes):
            list(pool.map(lambda way, case=case: check(way, *case), WAYS))


@pytest.mark.slow
def test_connections_of_a_login_share_its_quota_and_others_do_not_wait(files, server, api, user):
    stream, other = create(api), fresh("user")
    publish(api, stream, bytes(50_000))
    publish(api, create(api), bytes(1_000_000))  # the quota of 25 seconds
    # The server waits for four fifths of the timeout. The rest has to be enough for a busy one to refuse.
    with refused(EXHAUSTED, f"client {user!r} is above its quota of 40000 per second"):
        files.api(server, user).Publish(PublishRequest(stream=stream, value=b"late"), timeout=15)
    api.SetCursor(api_pb2.SetCursorRequest(stream=stream, cursorId="c", offset=0), timeout=TIMEOUT)
    assert publish(files.api(server, other), stream, b"other").offset == 1
    assert reached(files, server, user) == {"quotas.client.publish.bytes"}
    assert not reached(files, server, other)


def test_unary_calls_that_wait_are_limited(api):
    stream = create(api)
    publish(api, stream, bytes(1_000_000))
    request = PublishRequest(stream=stream, value=bytes(600_000))
    calls = [api.Publish.future(request) for _ in range(3)]
    (first,) = until(lambda: [call for call in calls if call.done()])
    assert "too many messages are already waiting; publish again" in first.exception().details()
    for call in calls:
        call.cancel()


def test_clients_share_the_quota_of_a_stream(files, server, api):
    stream, values = create(api), [bytes(3000)] * 10
    ways = [unary, to_subject, publish_many, async_one_by_one]
    with ThreadPoolExecutor(len(ways)) as pool, slowed(4 * 30_000 - 3000, STREAM_BYTES):
        list(pool.map(lambda way: way(files.api(server, fresh("user")), stream, values), ways))


def test_denied_messages_take_nothing_from_a_stream(files, server, api):
    stream = create(api)
    (answer,) = files.api(server, "guest").PublishAsync(
        iter([PublishRequest(stream=stream, value=bytes(900_000))])
    )
    assert answer.asyncError.code == api_pb2.PublishAsyncError.PERMISSION_DENIED
    publish(api, stream, b"x")
    assert not reached(files, server, stream)


def test_restores_keep_the_quota(api):
    stream = fresh()

    def call(method, request):
        api.channel.unary_unary(CLUSTER + method)(request.SerializeToString(), timeout=TIMEOUT)

    definition = api_pb2.CreateStreamRequest(name=stream, subject=stream).SerializeToString()
    call("BeginRestore", cluster_pb2.BeginRestoreRequest(definition=definition))
    with slowed(100, MESSAGES):
        for first in (0, 100):
            messages = [api_pb2.Message(offset=first + n, timestamp=time.time_ns()) for n in range(100)]
            encoded = [each.SerializeToString() for each in messages]
            call("RestoreMessages", cluster_pb2.RestoreMessagesRequest(stream=stream, messages=encoded))


VALUES = [b"%01000d" % number for number in range(41)]


@pytest.mark.parametrize(
    "fields",
    [
        {"startPosition": api_pb2.EARLIEST},
        {"startPosition": api_pb2.LATEST, "reverse": True},
        {"startPosition": api_pb2.EARLIEST, "consumer": api_pb2.Consumer(groupId="g", consumerId="c")},
    ],
)
def test_stored_messages_are_read_within_the_quota(api, nats, fields):
    stream = create(api)
    nats.publish(stream, *VALUES[:-1])
    publish(api, stream, VALUES[-1])
    with slowed(40_000, READ_BYTES):
        found = [each.value for each in take(subscribe(api, stream, **fields), 41)]
    assert found == (VALUES[::-1] if "reverse" in fields else VALUES)


def test_batches_are_cut_to_the_quota(api, nats):
    stream = create(api)
    nats.publish(stream, *VALUES[:-1])
    publish(api, stream, VALUES[-1])
    with slowed(40_000, READ_BYTES):
        call = subscribe_batches(
            api, stream, startPosition=api_pb2.EARLIEST, stopPosition=api_pb2.STOP_LATEST
        )
        batches, _ = drain(call)
    assert [each.value for batch in batches for each in batch.records] == VALUES
    assert max(batch.ByteSize() for batch in batches) < READ_BYTES


def test_new_messages_are_read_within_the_quota(api, nats):
    stream = create(api)
    calls = [subscribe(api, stream) for _ in range(2)]
    with slowed(40_000, READ_BYTES):
        for value in VALUES[:21]:
            nats.publish(stream, value)
            assert [take(call, 1)[0].value for call in calls] == [value, value]


def test_worker_above_the_quota_gets_no_jobs_but_its_acks_are_confirmed(files, server, api, user, nats):
    stream = create(api)
    with Worker(api, stream) as worker:
        nats.publish(stream, bytes(900_000))  # the quota of 45 seconds
        assert worker.offsets(1) == [0]
        nats.publish(stream, b"x")
        sequence = worker.send(done=[0])
        until(lambda: worker.confirmed >= sequence)
        with Worker(api, stream), Worker(files.api(server, fresh("user")), stream) as other:
            assert other.offsets(1) == [1]
        assert reached(files, server, user) == {"quotas.client.read.bytes"}


def test_next_job_of_a_key_avoids_the_worker_that_is_above_the_quota(files, server, api, nats):
    stream = create(api, subject="jobs.*", keyFromSubject={"value": 2})
    with Worker(api, stream, ordered=True) as worker:
        nats.publish("jobs.a", bytes(900_000))
        assert worker.offsets(1) == [0]
        nats.publish("jobs.a", b"x")
        with Worker(files.api(server, fresh("user")), stream, ordered=True) as other:
            worker.send(done=[0])
            assert other.offsets(1) == [1]


def test_worker_goes_on_after_its_wait(api, nats):
    stream = create(api)
    with Worker(api, stream) as worker, slowed(40_000, READ_BYTES):
        for offset in range(3):
            nats.publish(stream, bytes(20_000))
            assert worker.offsets(1) == [offset]


@pytest.fixture(scope="module")
def open_server(tmp_path_factory):
    """Without logins."""
    config = {
        "quotas.client.publish.messages": MESSAGES,
        "quotas.stream.publish.bytes": STREAM_BYTES,
        "http.listen": "127.0.0.1:0",
        "streams.sync.policy": "never",
    }
    with Server(tmp_path_factory.mktemp("open"), config) as running:
        yield running
        assert "Traceback" not in running.log


def metrics(server):
    url = re.findall(r"metrics and health at (http://[\d.:]+)", server.log)[-1]
    with urllib.request.urlopen(f"{url}/metrics", timeout=TIMEOUT) as response:
        lines = response.read().decode().splitlines()
    pairs = (line.rsplit(" ", 1) for line in lines if line.startswith("liftbridge_quota_"))
    return {name.removeprefix("liftbridge_quota_"): float(value) for name, value in pairs}


@pytest.mark.slow
@pytest.mark.parametrize("policy", [AckPolicy.LEADER, AckPolicy.NONE])
def test_python_client_waits_beyond_its_timeout_and_operators_see_why(open_server, policy, caplog):
    stream, values = fresh(), [b"%d" % number for number in range(300)]
    with sync.connect(open_server.address) as client:
        client.create_stream(stream)
        with client.publisher(stream, ack_policy=policy, ack_timeout=4) as publisher:
            publisher.send_batch(values)  # at once, however slow this process is
    status = run_command("cluster", "status", "--server", open_server.address)
    assert [each.value for each in read(open_server.api(), stream, 300)] == values
    assert caplog.text.count("client '127.0.0.1' is above its quota of 50 per second") == 1
    assert status.status == 0
    assert "client 127.0.0.1 is slowed down to 50 messages per second" in status.out
    assert metrics(open_server)['delay_seconds_total{quota="quotas.client.publish.messages"}'] > 0
    open_server.wait_log("'127.0.0.1' is above quotas.client.publish.messages")


def test_each_event_of_an_append_counts(api):
    stream = create(api, keyed={"value": True})
    request = api_pb2.AppendRequest(stream=stream, key=b"ann", events=[{"value": b"x"}] * 25)
    with slowed(75, MESSAGES):
        for _ in range(4):
            api.Append(request, timeout=TIMEOUT)


def test_history_comes_in_pages_that_fit_the_quota(api):
    stream = create(api, keyed={"value": True})
    publish_many(api, stream, [bytes(1000)] * 40, key=b"ann")
    request = api_pb2.FetchKeyRequest(stream=stream, key=b"ann")
    pages = [api.FetchKey(request, timeout=TIMEOUT)]
    while pages[-1].before:
        request.before = pages[-1].before
        pages.append(api.FetchKey(request, timeout=TIMEOUT))
    assert sorted(each.offset for page in pages for each in page.messages) == list(range(40))
    assert max(page.ByteSize() for page in pages) < READ_BYTES + 2000


def test_messages_from_nats_are_stored_counted_and_reported(open_server):
    api = open_server.api()
    stream = create(api)
    with NatsClient(open_server.nats_url) as nats, sync.connect(open_server.address) as client:
        nats.publish(stream, *[bytes(100_000)] * 30)
        to_subject(api, stream, [b"x"])
        assert publish(api, stream, b"x").offset == 31
        open_server.wait_log(f"{stream!r} is above quotas.stream.publish.bytes by messages from NATS")
        (finding,) = (each for each in findings_of(client.cluster.status()) if stream in each.title)
    assert "directly from NATS, which cannot be slowed down to 60,000 bytes per second" in finding.title
    found = metrics(open_server)
    assert found["from_nats_bytes_total"] == 3_000_000
    assert 0 < found["from_nats_excess_bytes_total"] < 3_000_000


def test_stopping_server_stores_only_what_it_acks(tmp_path):
    with Server(tmp_path, {"quotas.client.publish.messages": 10}) as server:
        api = server.api()
        stream = create(api)
        requests = (PublishRequest(stream=stream, value=b"x") for _ in range(2000))
        responses = api.PublishAsync(requests, timeout=TIMEOUT)
        acked = take(responses, 15)
        assert server.stop() == 0
        with refused(grpc.StatusCode.UNAVAILABLE, "every acknowledged message is stored"):
            acked.extend(responses)
        server.start()
        assert len(read_all(server.api(), stream)) == len(acked) < 2000
