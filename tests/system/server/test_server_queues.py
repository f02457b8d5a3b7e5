"""Work queues on one server, through the protocol alone."""

from __future__ import annotations

import time
import urllib.request

import grpc
import pytest
from calls import (
    TIMEOUT,
    NatsClient,
    create,
    fresh,
    nullable,
    partition_metadata,
    publish,
    publish_many,
    read_all,
    refused,
    until,
)
from harness import Server
from queue_calls import Worker, call, fail, figures, filled, operate, problems, purge_stream, wait_figures

from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.proto import queue_pb2 as pb

pytestmark = pytest.mark.quick

Code = grpc.StatusCode
CONFIG = {"cursors.stream.partitions": 2, "queues.max.open.jobs": 200}
HOUR = {"Liftbridge-Delay": b"1h"}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("queues") / "server", CONFIG) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


def test_each_job_goes_to_one_worker_of_each_group_in_order(api):
    stream = create(api)
    with (
        Worker(api, stream, 3) as one,
        Worker(api, stream, 3) as two,
        Worker(api, stream, group="h") as other,
    ):
        publish_many(api, stream, [b"x"] * 7, key=b"k", headers={"a": b"b"})
        first, second = one.offsets(3), two.offsets(3)
        assert sorted(first + second) == list(range(6))
        assert (first, second) == (sorted(first), sorted(second))
        assert one.has_no_jobs()
        one.settle(done=first[:1])
        (job,) = one.jobs(1)
        assert (job.offset, job.key, job.value, job.stream, job.headers["a"]) == (6, b"k", b"x", stream, b"b")
        assert other.offsets(7) == list(range(7))
        two.tell(start=second[:2])
        found = figures(api, stream)
        assert (found.waiting, found.in_progress, found.done, found.deliveries) == (4, 2, 1, 3)
        assert found.oldest_timestamp
        assert {each.worker for each in found.open_jobs} == {two.open.worker}
    assert [each.group for each in call(api, "ListQueues", stream=stream).queues] == ["g", "h"]


def test_bad_job_is_stored_once_and_comes_back_for_its_group_only(api):
    word = fresh()
    stream = create(api, subject=f"{word}.>")
    everything = create(api, subject=">")
    publish(api, stream, b"bad", key=b"k", headers={"a": b"b"})
    with (
        Worker(api, stream, max_deliver=3, retry_delay_ms=1) as worker,
        Worker(api, stream, group="h") as other,
    ):
        for delivery in (1, 2, 3):
            assert (worker.offsets(1), worker.deliveries[0]) == ([0], delivery)
            worker.settle(retry=fail(0, reason=f"no {delivery}"))
        wait_figures(api, stream, dead=1, dead_letters=1, deliveries=3, redeliveries=2, waiting=0)
        (letter,) = read_all(api, f"{stream}.dead")
        about = {name.removeprefix("Liftbridge-Dead-"): value for name, value in letter.headers.items()}
        assert (letter.key, letter.value, about["a"]) == (b"k", b"bad", b"b")
        assert [about[name] for name in ("Reason", "Group", "Offset", "Deliveries")] == [
            b"no 3",
            b"g",
            b"0",
            b"3",
        ]
        # It also gets late copies from earlier tests.
        (copy,) = until(lambda: [each for each in read_all(api, everything) if each.value == b"bad"])
        assert copy.subject == f"{word}.>"
        api.DeleteStream(api_pb2.DeleteStreamRequest(name=everything), timeout=TIMEOUT)
        worker.settle(done=[0])
        assert worker.lost == [0]  # it is dead, so this is no confirmation

        assert call(api, "RetryDeadJobs", stream=stream, group="g").retried == 1
        assert (worker.offsets(1), worker.deliveries[0]) == ([0], 1)
        assert call(api, "RetryDeadJobs", stream=stream, group="g").retried == 0
        assert other.offsets(1) == [0]
        assert other.has_no_jobs()
        worker.settle(reject=fail(0, reason="é" * 1000))
        wait_figures(api, stream, dead=1, dead_letters=2)
        assert read_all(api, f"{stream}.dead")[1].headers["Liftbridge-Dead-Reason"].decode() == "é" * 500
        assert call(api, "PurgeQueue", stream=stream, group="g", what="DEAD").purged == 1
        assert call(api, "RetryDeadJobs", stream=stream, group="g").retried == 0


def test_dead_job_comes_back_from_its_letter_after_its_message_is_gone(api):
    stream = filled(api, 3)
    with Worker(api, stream) as worker:
        before = worker.jobs(3)
        worker.settle(reject=fail(0, 2), done=[1])
        wait_figures(api, stream, dead_letters=2)
        purge_stream(api, stream)
        assert call(api, "RetryDeadJobs", stream=stream, group="g").retried == 2
        again = worker.jobs(2)
        assert [(job.offset, job.value, job.timestamp, job.subject) for job in again] == [
            (job.offset, job.value, job.timestamp, job.subject) for job in before[::2]
        ]
        worker.settle(reject=fail(0, 2))
        wait_figures(api, stream, dead_letters=4, dead=2, removed=0)
        purge_stream(api, f"{stream}.dead")
        answer = call(api, "RetryDeadJobs", stream=stream, group="g")
        assert (answer.retried, answer.missing) == (0, 2)


def test_dead_jobs_wait_for_their_stream(server, api):
    stream = filled(api, 2)
    dead = create(api, f"{stream}.dead")
    api.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name=dead, readonly=True), timeout=TIMEOUT)
    with Worker(api, stream) as worker:
        worker.settle(reject=fail(worker.offsets(2)[0]))
        server.wait_log(f"jobs wait for stream '{dead}'")
        assert "1 jobs cannot become dead letters" in problems(api, "queue_blocked")
        api.DeleteStream(api_pb2.DeleteStreamRequest(name=dead), timeout=TIMEOUT)
        wait_figures(api, stream, dead_letters=1)
        assert not problems(api, "queue_blocked")
        api.DeleteStream(api_pb2.DeleteStreamRequest(name=dead), timeout=TIMEOUT)
        worker.settle(reject=fail(1))
        wait_figures(api, stream, dead_letters=2, dead=1)
        assert call(api, "RetryDeadJobs", stream=stream, group="g").retried == 1
        assert worker.offsets(1) == [1]


def test_delayed_jobs_hold_up_no_others(server, api):
    stream = create(api)
    publish_many(api, stream, [b"late"] * 1500, headers=HOUR)
    due = time.time() + 0.3
    with NatsClient(server.nats_url) as nats:
        nats.publish(stream, b"soon", headers={"liftbridge-deliver-at": str(due)})
    until(lambda: partition_metadata(api, stream).newestOffset == 1500)
    publish(api, stream, b"invalid", headers={"Liftbridge-Deliver-At": b"tomorrow"})
    publish(api, stream, b"now", headers={"Liftbridge-Deliver-At": b"2001-01-01T00:00:00Z"})
    with Worker(api, stream, 2) as worker:
        assert {job.value for job in worker.jobs(2)} == {b"now", b"soon"}
        assert time.time() >= due
        wait_figures(api, stream, delayed=1500, dead_letters=1)
    assert b"'tomorrow'" in read_all(api, f"{stream}.dead")[0].headers["Liftbridge-Dead-Reason"]
    with Worker(api, f"{stream}.dead") as worker:
        assert worker.jobs(1)[0].value == b"invalid"


def test_server_says_when_the_state_is_full(server, api):
    stream = filled(api, 201)
    with Worker(api, stream, 300) as worker:
        worker.jobs(200)
        assert "queues.max.open.jobs" in until(lambda: worker.limits)[0]
        assert figures(api, stream).limit == worker.limits[0]
        assert worker.limits[0] in problems(api, "queue_blocked")
        server.wait_log(worker.limits[0])
        assert call(api, "PurgeQueue", stream=stream, group="g").purged == 201
        assert until(lambda: worker.limits[1:]) == [""]
        publish(api, stream)
        assert worker.offsets(1) == [201]


def test_removed_jobs_are_counted(server, api):
    stream = create(api)
    publish(api, stream, headers=HOUR)
    publish_many(api, stream, [b"x"] * 4)
    with Worker(api, stream, 1) as worker:
        assert worker.offsets(1) == [1]
        purge_stream(api, stream)
        publish(api, stream, headers={"Nats-TTL": b"1ns"})
        publish(api, stream)
        worker.settle(done=[1])
        assert worker.offsets(1) == [6]
        wait_figures(api, stream, removed=5, done=1, delayed=0)
    server.wait_log("jobs were not done, because")


def test_erased_job_is_not_delivered_again(api):
    stream = filled(api, 3)
    with Worker(api, stream, 1) as worker:
        assert worker.offsets(1) == [0]
        operate(api, "DeleteMessages", cluster_pb2.DeleteMessagesRequest(stream=stream, offsets=[0, 1]))
        worker.settle(retry=fail(0, after_ms=0))
        assert worker.offsets(1) == [2]
        assert figures(api, stream).removed == 2


def test_compacted_jobs_are_counted_unless_they_were_gone_before(api):
    settings = {
        "compactEnabled": nullable(True),
        "segmentMaxBytes": nullable(1),
        "cleanerInterval": nullable(50),
    }
    stream = create(api, **settings)
    Worker(api, stream, 0, group="early").leave()
    for _ in range(6):
        publish(api, stream, b"x", key=b"k")
    until(lambda: len(read_all(api, stream)) <= 2)
    for group in ("early", "late"):
        with Worker(api, stream, group=group) as worker:
            while worker.offsets(1) != [5]:
                pass
    assert figures(api, stream, "early").removed >= 4
    assert figures(api, stream, "late").removed <= 1


def test_deleted_stream_takes_its_queues_along(api):
    stream = filled(api, 2)
    with Worker(api, stream) as worker:
        worker.settle(done=worker.offsets(2))
        api.DeleteStream(api_pb2.DeleteStreamRequest(name=stream), timeout=TIMEOUT)
        assert worker.status()[0] is Code.NOT_FOUND
    filled(api, 1, name=stream)
    assert not call(api, "ListQueues", stream=stream).queues
    with Worker(api, stream) as worker:
        assert worker.offsets(1) == [0]
        assert call(api, "PurgeQueue", stream=stream, group="g", what="QUEUE").purged == 1
        assert worker.status()[0] is Code.NOT_FOUND
    with refused(Code.NOT_FOUND, "has no queue 'g'"):
        call(api, "RetryDeadJobs", stream=stream, group="g")


def test_new_only_skips_nothing_in_an_added_partition(api):
    stream = filled(api, 2)
    with Worker(api, stream, new_only=True) as worker:
        publish(api, stream)
        assert worker.offsets(1) == [2]
    operate(api, "AddPartitions", cluster_pb2.AddPartitionsRequest(stream=stream, partitions=2))
    publish(api, stream, partition=1)
    assert figures(api, stream, partition=1).waiting == 1
    with Worker(api, stream, new_only=True, partition=1) as worker:
        assert worker.offsets(1) == [0]


def test_paused_partition_is_described_and_a_worker_resumes_it(api):
    stream = filled(api, 3)
    with Worker(api, stream, 1) as worker:
        worker.settle(done=worker.offsets(1), credit=0)
        worker.leave()
    api.PauseStream(api_pb2.PauseStreamRequest(name=stream), timeout=TIMEOUT)
    wait_figures(api, stream, waiting=2, done=1)
    with Worker(api, stream) as worker:
        assert worker.offsets(2) == [1, 2]


def test_large_jobs_reach_a_worker_in_responses_that_grpc_accepts(api):
    stream = create(api)
    publish_many(api, stream, [bytes([number]) * 900_000 for number in range(12)])
    with Worker(api, stream, 100) as worker:
        assert [job.value[-1] for job in worker.jobs(12)] == list(range(12))
        worker.settle(reject=fail(*range(12)))
        wait_figures(api, stream, dead_letters=12)


@pytest.mark.parametrize(
    ("asked", "code", "text"),
    [
        ({"group": ""}, Code.INVALID_ARGUMENT, "the group is ''"),
        ({"worker": "a\nb"}, Code.INVALID_ARGUMENT, "control characters"),
        ({"lease_ms": 5}, Code.INVALID_ARGUMENT, "lease_ms is 5"),
        ({"partition": 1}, Code.NOT_FOUND, "No such partition: 1"),
        ({"partition": -1}, Code.NOT_FOUND, "No such partition: -1"),
        ({"stream": "none"}, Code.NOT_FOUND, "'none'"),
        ({"stream": "__cursors"}, Code.INVALID_ARGUMENT, "the server's own"),
    ],
)
def test_bad_open_is_refused(api, asked, code, text):
    with refused(code, text):
        Worker(api, **{"stream": create(api), **asked})


@pytest.mark.parametrize(
    "fields", [{"sequence": 1}, {"credit": 10_001}, {"open": pb.Open()}, {"retry": fail(0, after_ms=2**63)}]
)
def test_bad_request_ends_its_call(api, fields):
    with Worker(api, create(api)) as worker:
        worker.send(**fields)
        assert worker.status()[0] is Code.INVALID_ARGUMENT


def test_state_survives_a_kill_and_has_metrics_without_workers(tmp_path):
    with Server(tmp_path / "server", CONFIG | {"http.listen": "127.0.0.1:0"}) as server:
        api = server.api()
        stream = filled(api, 6)
        with Worker(api, stream, 5, worker="w") as worker:
            worker.jobs(5)
            worker.settle(start=[3], done=[0, 2], retry=fail(1, after_ms=3_600_000), credit=0)
            server.kill()
        server.start()
        url = server.log.rsplit("http://", 1)[1].split()[0].split("/")[0]
        labels = f'{{stream="{stream}",partition="0",group="g"}}'
        until(lambda: f"liftbridge_queue_waiting_jobs{labels} 2\n" in scrape(url))
        assert f"liftbridge_queue_delayed_jobs{labels} 1\n" in scrape(url)
        api = server.api()
        working = [pb.Started(offset=offset, delivery=1) for offset in (2, 3, 5)]
        with Worker(api, stream, worker="w", working=working) as worker:
            assert worker.offsets(1) == [4]
            worker.settle(done=[2, 3, 4, 5])
            assert (worker.lost, worker.has_no_jobs()) == ([], True)
            wait_figures(api, stream, done=5, delayed=1, waiting=0, removed=0)
            assert server.stop() == 0
            assert worker.status()[0] is Code.UNAVAILABLE


def scrape(address):
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=TIMEOUT) as response:
        return response.read().decode()


def test_queues_are_refused_without_cursors(tmp_path):
    with Server(tmp_path / "server") as server:
        api = server.api()
        with refused(Code.FAILED_PRECONDITION, "cursors.stream.partitions"):
            Worker(api, create(api))
        with refused(Code.FAILED_PRECONDITION, "cursors are off"):
            call(api, "ListQueues")
