"""Whom quotas hold back on a running server, and what operators see of that.

tests/virtual/test_virtual_quotas.py measures the rates.
"""

import re
import urllib.request

import grpc
import pytest
from calls import (
    TIMEOUT,
    NatsClient,
    create,
    fresh,
    publish,
    publish_many,
    read_all,
    refused,
    take,
    until,
)
from harness import Server, run_command
from queue_calls import Worker
from secured import MODEL, Files

from liftbridge.admin.health import findings_of
from liftbridge.client import sync
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import PublishRequest

pytestmark = pytest.mark.quick

MESSAGES = 50
STREAM_BYTES = 60_000
READ_BYTES = 20_000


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


def reached(files, server, owner):
    (broker,) = files.status(server, "user").brokers
    return {each.quota for each in broker.quotas if owner in (each.client, each.stream)}


def test_unary_calls_that_wait_are_limited(api):
    stream = create(api)
    publish(api, stream, bytes(1_000_000))
    request = PublishRequest(stream=stream, value=bytes(600_000))
    calls = [api.Publish.future(request) for _ in range(3)]
    (first,) = until(lambda: [call for call in calls if call.done()])
    assert "too many messages are already waiting; publish again" in first.exception().details()
    for call in calls:
        call.cancel()


def test_denied_messages_take_nothing_from_a_stream(files, server, api):
    stream = create(api)
    (answer,) = files.api(server, "guest").PublishAsync(
        iter([PublishRequest(stream=stream, value=bytes(900_000))])
    )
    assert answer.asyncError.code == api_pb2.PublishAsyncError.PERMISSION_DENIED
    publish(api, stream, b"x")
    assert not reached(files, server, stream)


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
def test_operators_see_which_client_is_slowed_down(open_server):
    api = open_server.api()
    call = api.PublishAsync(iter([PublishRequest(stream=create(api), value=b"x")] * (120 * MESSAGES)))
    try:
        open_server.wait_log("'127.0.0.1' is above quotas.client.publish.messages")
        status = run_command("cluster", "status", "--server", open_server.address)
        assert status.status == 0
        assert "client 127.0.0.1 is slowed down to 50 messages per second" in status.out
        assert metrics(open_server)['delay_seconds_total{quota="quotas.client.publish.messages"}'] > 0
    finally:
        call.cancel()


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
        api.PublishToSubject(api_pb2.PublishToSubjectRequest(subject=stream, value=b"x"), timeout=TIMEOUT)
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
