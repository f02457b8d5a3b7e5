"""What operators do to queues and single jobs, through the protocol alone."""

from __future__ import annotations

from datetime import timedelta

import grpc
import pytest
from calls import TIMEOUT, create, publish, publish_many, read_all, refused, until
from harness import Server
from mirroring import write_sources
from queue_calls import Worker, call, fail, figures, filled, operate, purge_stream, wait_figures

from liftbridge.client import sync
from liftbridge.proto import api_pb2, cluster_pb2
from liftbridge.proto import queue_pb2 as pb

Code = grpc.StatusCode
CONFIG = {"cursors.stream.partitions": 1, "queues.max.open.jobs": 100}
HOUR = {"Liftbridge-Delay": b"1h"}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("queues") / "server", CONFIG) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


def ask(api, method, stream, **fields):
    return call(api, method, stream=stream, group="g", **fields)


def dead(api, stream):
    return [job.offset for job in ask(api, "ListDeadJobs", stream).jobs]


def erase(api, stream, *offsets):
    operate(api, "DeleteMessages", cluster_pb2.DeleteMessagesRequest(stream=stream, offsets=offsets))


def test_dead_jobs_of_all_partitions_are_listed_in_pages(api):
    stream = create(api, partitions=2)
    for partition in (1, 0):
        publish_many(api, stream, [b"x"] * 3, partition=partition)
        with Worker(api, stream, partition=partition) as worker:
            worker.settle(reject=fail(*worker.offsets(3), reason=f"bad in {partition}"))
        assert len(dead(api, stream)) == 6 - 3 * partition
    first = ask(api, "ListDeadJobs", stream, limit=4)
    rest = ask(api, "ListDeadJobs", stream, limit=4, start=first.next)
    assert [(job.partition, job.offset, job.reason, job.letter) for job in (*first.jobs, *rest.jobs)] == [
        (1 - letter // 3, letter % 3, f"bad in {1 - letter // 3}", letter) for letter in range(6)
    ]
    assert (rest.next, rest.jobs[0].deliveries) == (0, 1)
    assert rest.jobs[-1].died == read_all(api, f"{stream}.dead")[-1].timestamp
    with refused(Code.INVALID_ARGUMENT, "at most 1000"):
        ask(api, "ListDeadJobs", stream, limit=1001)


def test_single_dead_jobs_are_retried_and_dropped_once(api):
    stream = filled(api, 12)
    with Worker(api, stream, 12) as worker:
        worker.jobs(12)
        worker.settle(reject=fail(1, 10, 11), done=[0, *range(2, 10)])
        assert ask(api, "RetryJob", stream, offset=1).before == pb.DEAD
        assert (worker.offsets(1), dead(api, stream)) == ([1], [10, 11])
        assert ask(api, "RetryJob", stream, offset=1).before == pb.WAITING
        worker.settle(done=[1])
        assert ask(api, "DropJob", stream, offset=10).before == pb.DEAD
        for offset in (1, 10, 12, -1):
            assert ask(api, "RetryJob", stream, offset=offset).before == pb.FINISHED
        assert figures(api, stream).dead == 1
        answer = ask(api, "RetryDeadJobs", stream)
        assert (answer.retried, answer.missing, worker.offsets(1)) == (1, 0, [11])
        assert worker.has_no_jobs()


def test_single_open_jobs_are_retried_and_dropped_wherever_they_are(api):
    stream = filled(api, 1)
    publish_many(api, stream, [b"late"] * 300, headers=HOUR)
    with Worker(api, stream, 2) as worker:
        worker.tell(start=worker.offsets(1))
        wait_figures(api, stream, delayed=300)
        assert ask(api, "DropJob", stream, offset=0).before == pb.IN_PROGRESS
        assert until(lambda: worker.lost) == [0]
        for offset in (1, 200):  # on a page, and in a span
            assert ask(api, "RetryJob", stream, offset=offset).before == pb.DELAYED
            assert worker.offsets(1) == [offset]
        assert ask(api, "DropJob", stream, offset=250).before == pb.DELAYED
        publish(api, stream, headers=HOUR)  # the worker has no room, so these are not read
        publish_many(api, stream, [b"x"] * 2)
        assert ask(api, "RetryJob", stream, offset=301).before == pb.DELAYED
        assert ask(api, "DropJob", stream, offset=302).before == pb.WAITING
        worker.settle(done=[1, 200])
        assert worker.offsets(2) == [301, 303]
        wait_figures(api, stream, delayed=297, purged=3, removed=0, waiting=2)


def test_many_delayed_jobs_are_delivered_when_they_are_due(api):
    stream = create(api)
    with Worker(api, stream, 50) as worker:
        publish_many(api, stream, [bytes(1000)] * 1500, headers={"Liftbridge-Delay": b"2"})
        offsets = []
        while len(offsets) < 1500:
            offsets += worker.offsets(10)
            worker.send(done=offsets[-10:])
        assert sorted(offsets) == list(range(1500))
        wait_figures(api, stream, done=1500, delayed=0, waiting=0, removed=0)


def test_seek_repeats_later_jobs_and_drops_earlier_ones(api):
    stream = filled(api, 6)
    with Worker(api, stream, 5) as worker:
        jobs = worker.jobs(5)
        worker.settle(reject=fail(0, 3), retry=fail(1, after_ms=3_600_000), done=[2], start=[4], credit=0)
        (moved,) = ask(api, "SeekQueue", stream, offset=2).positions
        assert (moved.offset, moved.dropped, moved.jobs, dead(api, stream)) == (2, 1, 4, [0])
        worker.tell(credit=9)
        assert (worker.lost, worker.offsets(4)) == ([4], [2, 3, 4, 5])
        assert ask(api, "SeekQueue", stream, latest=True).positions[0].dropped == 4
        wait_figures(api, stream, waiting=0, delayed=0, dead=1, purged=5, removed=0)
        assert ask(api, "SeekQueue", stream, time=jobs[0].timestamp).positions[0].offset == 0
        assert (worker.offsets(6), dead(api, stream)) == (list(range(6)), [])
    assert ask(api, "SeekQueue", stream, offset=99).positions[0].offset == 6
    with refused(Code.INVALID_ARGUMENT, "give one of"):
        ask(api, "SeekQueue", stream)
    with refused(Code.NOT_FOUND, "No such partition"):
        ask(api, "SeekQueue", stream, earliest=True, partitions=[1])


def test_erased_job_leaves_no_reason_and_does_not_come_back_from_its_letter(server, api):
    stream = filled(api, 4)
    with Worker(api, stream) as worker:
        worker.settle(reject=fail(*worker.offsets(4), reason="ann-at-example"), credit=0)
        assert ask(api, "RetryJob", stream, offset=0).before == pb.DEAD
        erase(api, stream, 0, 1, 2)
        purge_stream(api, stream)
        assert dead(api, stream) == [3]
        assert ask(api, "RetryJob", stream, offset=1).before == pb.FINISHED
        answer = ask(api, "RetryDeadJobs", stream)
        assert (answer.retried, answer.missing) == (1, 2)
        worker.tell(credit=9)
        assert worker.offsets(1) == [3]
        assert worker.has_no_jobs()
    assert not [each for each in read_all(api, "__cursors") if b"ann-at-example" in each.value]


def test_pause_outlasts_a_kill_and_covers_added_partitions(tmp_path):
    with Server(tmp_path / "server", CONFIG) as server:
        api = server.api()
        stream = filled(api, 3)
        with Worker(api, stream, 2) as worker:
            worker.settle(reject=fail(*worker.offsets(2)), credit=1)
            assert ask(api, "DropJob", stream, offset=1).before == pb.DEAD
            assert ask(api, "SetQueuePaused", stream, paused=True).held == 1
            publish(api, stream)
            worker.settle(done=worker.offsets(1))
            assert worker.has_no_jobs()
            worker.leave()
        server.kill()
        api = server.start().api()
        operate(api, "AddPartitions", cluster_pb2.AddPartitionsRequest(stream=stream, partitions=2))
        publish(api, stream, partition=1)
        with Worker(api, stream) as first, Worker(api, stream, partition=1) as added:
            assert (dead(api, stream), first.has_no_jobs(), added.has_no_jobs()) == ([0], True, True)
            ask(api, "SetQueuePaused", stream, paused=False)
            assert (first.offsets(1), added.offsets(1)) == ([3], [0])
        api.PauseStream(api_pb2.PauseStreamRequest(name=stream), timeout=TIMEOUT)
        assert dead(api, stream) == [0]


def test_promoted_mirror_has_the_pause_the_delayed_jobs_and_the_dead_ones(server, api, tmp_path):
    stream = filled(api, 2)
    publish_many(api, stream, [b"late"] * 300, headers=HOUR)
    with Worker(api, stream) as worker:
        worker.settle(reject=fail(*worker.offsets(2)))
        wait_figures(api, stream, delayed=300)
        ask(api, "DropJob", stream, offset=0)
        ask(api, "SetQueuePaused", stream, paused=True)
        worker.leave()
    sources = write_sources(tmp_path / "sources.yaml", eu={"servers": [server.address]})
    with (
        Server(tmp_path / "target", CONFIG | sources | {"clustering.namespace": "us"}) as target,
        sync.connect(target.address) as client,
    ):
        copy = target.api()
        client.cluster.create_mirror(stream, "eu")
        until(lambda: client.cluster.queues(stream))
        wait_figures(copy, stream, delayed=300, dead=1, paused=True)
        with refused(Code.FAILED_PRECONDITION, "this queue follows its source"):
            ask(copy, "SeekQueue", stream, earliest=True, dry_run=True)
        client.cluster.promote(stream, catch_up=timedelta(minutes=1))
        with Worker(copy, stream) as worker:
            assert dead(copy, stream) == [1]
            assert ask(copy, "RetryJob", stream, offset=200).before == pb.DELAYED
            assert worker.has_no_jobs()
            ask(copy, "SetQueuePaused", stream, paused=False)
            assert worker.offsets(1) == [200]
        wait_figures(copy, stream, delayed=299, removed=0)
