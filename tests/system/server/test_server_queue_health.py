"""Queues and retention: what is refused, what is reported, and how long dead letters live."""

from __future__ import annotations

import time

import grpc
import pytest
from calls import TIMEOUT, NatsClient, create, nullable, partition_metadata, publish, refused, until
from harness import Server
from queue_calls import Worker, call, fail, figures, filled, operate, problems, wait_figures

from liftbridge.client import PublishError, sync
from liftbridge.proto import api_pb2, cluster_pb2

Code = grpc.StatusCode
DAY = 86_400_000
CONFIG = {
    "cursors.stream.partitions": 1,
    "streams.retention.max.bytes": "1GB",
    "streams.retention.max.age": "7d",
}
TWO_DAYS = {"Liftbridge-Delay": b"48h"}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("queues") / "server", CONFIG) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


@pytest.fixture(scope="module")
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def keep_for(api, stream, milliseconds):
    request = cluster_pb2.EditStreamRequest(stream=stream)
    request.settings.retention_max_age = milliseconds
    operate(api, "EditStream", request)


def limits(api, stream):
    request = cluster_pb2.DescribeStreamsRequest(streams=[stream]).SerializeToString()
    answer = api.channel.unary_unary("/liftbridge.cluster.Cluster/DescribeStreams")(request, timeout=TIMEOUT)
    settings = cluster_pb2.DescribeStreamsResponse.FromString(answer).streams[0].settings
    return settings.retention_max_age, settings.retention_max_bytes


@pytest.mark.parametrize("policy", [api_pb2.LEADER, api_pb2.NONE])
@pytest.mark.parametrize(
    ("headers", "text"),
    [
        (TWO_DAYS, "--retention-max-age"),
        ({"liftbridge-deliver-at": b"2200-01-01T00:00:00Z"}, "--retention-max-age"),
        ({"Liftbridge-Delay": b"60", "Nats-TTL": b"1m"}, "Nats-TTL"),
    ],
)
def test_every_publish_call_refuses_a_job_that_would_never_run(api, policy, headers, text):
    stream = create(api, retentionMaxAge=nullable(DAY))
    request = api_pb2.PublishRequest(stream=stream, headers=headers, ackPolicy=policy, correlationId="c")
    with refused(Code.INVALID_ARGUMENT, text):
        api.Publish(request, timeout=TIMEOUT)
    with refused(Code.INVALID_ARGUMENT, text):
        api.PublishToSubject(
            api_pb2.PublishToSubjectRequest(subject=stream, headers=headers, ackPolicy=policy)
        )
    (answer,) = api.PublishAsync(iter([request]), timeout=TIMEOUT)
    assert (answer.asyncError.code, text in answer.asyncError.message) == (
        answer.asyncError.BAD_REQUEST,
        True,
    )
    assert publish(api, stream, headers={"Liftbridge-Delay": b"23h", "Nats-TTL": b"24h"}).offset == 0


def test_publisher_continues_after_a_refused_delay_and_follows_the_retention(api, client):
    stream = create(api, retentionMaxAge=nullable(DAY))
    with client.publisher(stream) as publisher:
        sent = [publisher.send(b"x", headers=TWO_DAYS if number == 1 else {}) for number in range(4)]
        with pytest.raises(PublishError, match="longer than the retention"):
            sent.pop(1).result()
        keep_for(api, stream, 3 * DAY)
        sent.append(publisher.send(b"x", headers=TWO_DAYS))
        assert [each.result().offset for each in sent] == [0, 1, 2, 3]


def test_long_delays_of_nats_publishers_are_reported(server, api):
    stream, expiring = create(api, retentionMaxAge=nullable(DAY)), create(api)
    with NatsClient(server.nats_url) as nats:
        nats.publish(stream, b"x", headers={"Liftbridge-Delay": "48h"})
        nats.publish(expiring, b"x", headers={"Liftbridge-Delay": "1h", "Nats-TTL": "1m"})
    until(
        lambda: partition_metadata(api, stream).newestOffset
        == partition_metadata(api, expiring).newestOffset
        == 0
    )
    assert f"stream edit {stream} --retention-max-age" in problems(api, "delay_beyond_retention")
    assert f"stream '{expiring}' has received jobs" in problems(api, "delay_beyond_retention")
    keep_for(api, stream, 3 * DAY)
    assert f"'{stream}'" not in problems(api, "delay_beyond_retention")


def test_shortened_retention_and_lost_jobs_are_reported_after_a_restart(tmp_path):
    with Server(tmp_path / "server", CONFIG) as server:
        api = server.api()
        stream = create(api, cleanerInterval=nullable(50), segmentMaxBytes=nullable(1))
        publish(api, stream, headers=TWO_DAYS)
        with Worker(api, stream) as worker:
            wait_figures(api, stream, delayed=1, longest_delay_ms=2 * DAY)
            worker.leave()
        assert not problems(api, "delay_beyond_retention")
        server.kill()
        api = server.start().api()
        keep_for(api, stream, DAY)
        assert "longer than its retention of 86400 s" in until(
            lambda: problems(api, "delay_beyond_retention")
        )
        publish(api, stream, headers={"Liftbridge-Deliver-At": b"%d" % time.time()})
        keep_for(api, stream, 1)
        until(lambda: "has lost 2 jobs" in problems(api, "jobs_lost"))
        assert figures(api, stream).lost == 2
        assert call(api, "PurgeQueue", stream=stream, group="g", what="LOST").purged == 2
        assert not problems(api, "jobs_lost")


@pytest.mark.parametrize(("job", "letter"), [(30 * DAY, 30 * DAY), (DAY, 7 * DAY), (0, 0)])
def test_dead_letters_live_as_long_as_their_jobs(api, job, letter):
    stream = filled(api, 1, retentionMaxAge=nullable(job))
    with Worker(api, stream) as worker:
        worker.settle(reject=fail(*worker.offsets(1)))
        wait_figures(api, stream, dead_letters=1)
    assert limits(api, f"{stream}.dead") == (letter, 0)
    keep_for(api, stream, 90 * DAY)
    keep_for(api, stream, DAY)
    assert limits(api, f"{stream}.dead") == (letter and 90 * DAY, 0)


def test_existing_dead_letter_stream_keeps_its_own_limits_and_inherits_no_shorter_ones(tmp_path):
    with Server(tmp_path / "server", CONFIG) as server:
        api = server.api()
        stream = filled(api, 1, retentionMaxAge=nullable(30 * DAY))
        dead = create(api, f"{stream}.dead", retentionMaxBytes=nullable(5000))
        Worker(api, stream).leave()
        server.kill()
        api = server.start().api()
        until(lambda: limits(api, dead) == (30 * DAY, 5000))
