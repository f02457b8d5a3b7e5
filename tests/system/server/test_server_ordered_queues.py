"""Ordered queues with the real client: workers, commands, backups, mirrors and older versions."""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta

import pytest
import trio
from calls import fresh, until
from harness import Server, run_command
from queue_support import GROUP, counted

import liftbridge.client as lc
from liftbridge.client import sync

pytestmark = pytest.mark.quick

CURSORS = {"cursors.stream.partitions": 2}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("ordered"), CURSORS) as running:
        yield running


@pytest.fixture
def client(source):
    with sync.connect(source.address) as connected:
        yield connected


def with_keys(client, keys, **settings):
    """Create a stream with a job for each letter."""
    client.create_stream(name := fresh(), **settings)
    with client.publisher(name, partitioner=lc.by_key, ack_policy=lc.AckPolicy.ALL) as publisher:
        publisher.send_batch(lc.Outgoing(b"job", key=key.encode()) for key in keys)
    return name


def with_backlog(client):
    """Create a queue in which jobs 1 and 2 wait behind the delayed job 0."""
    name = with_keys(client, "aaab")
    with client.queue(name, group=GROUP, ordered=True) as jobs:
        next(jobs).retry(after=3600)
        assert finish(jobs, 1) == [3]
    counted(client, name, waiting=2, delayed=1, done=1, ordered=True)
    return name


def finish(jobs, count):
    offsets = []
    for _ in range(count):
        (job := next(jobs)).done()
        offsets.append(job.offset)
    return offsets


def assert_backlog_is_kept(client, name):
    client.publish(name, b"job", key=b"c")
    with client.queue(name, group=GROUP) as jobs:
        assert finish(jobs, 1) == [4]
        client.cluster.retry_job(name, GROUP, 0)
        assert finish(jobs, 3) == [0, 1, 2]


def command(server, *words, **options):
    return run_command(*words, "--server", server.address, **options)


def test_erased_job_frees_its_key(client):
    name = with_backlog(client)
    client.cluster.delete_message(name, 0)
    with client.queue(name, group=GROUP) as jobs:
        assert finish(jobs, 2) == [1, 2]


@pytest.mark.parametrize("ordered", [False, True])
def test_adding_partitions_warns_about_an_ordered_queue(source, client, ordered):
    name = with_keys(client, "aa")
    with client.queue(name, group=GROUP, ordered=ordered) as jobs:
        finish(jobs, 1)
    warnings = command(source, "cluster", "partitions", name, "2").err
    assert f"queue {GROUP!r} is ordered" in warnings if ordered else not warnings


async def test_workers_keep_the_order_of_each_key_across_retries(source):
    events, all_done = defaultdict(list), trio.Event()

    async def handle(job):
        events[job.key].append((job.offset, job.delivery, "begin"))
        await trio.sleep(job.offset % 3 / 1000)
        events[job.key].append((job.offset, job.delivery, "end"))
        if job.offset % 7 == 0 and job.delivery == 1:
            await job.retry(after=job.offset % 2 / 100)
        elif len({(key, event[0]) for key in events for event in events[key]}) == 200:
            all_done.set()

    def fill():
        with sync.connect(source.address) as client:
            return with_keys(client, "aabcdefggh" * 20, partitions=3)

    name = await trio.to_thread.run_sync(fill)
    async with lc.connect(source.address) as client, trio.open_nursery() as workers:
        for _ in range(3):
            workers.start_soon(lambda: client.work(name, handle, group=GROUP, concurrency=5, ordered=True))
        await all_done.wait()
        workers.cancel_scope.cancel()
    assert events == {key: sorted(set(found)) for key, found in events.items()}


@pytest.mark.slow
def test_long_line_blocks_no_other_key_before_and_after_the_queue_is_loaded_again(client):
    name = with_keys(client, "a" * 100_001 + "b")
    with client.queue(name, group=GROUP, ordered=True) as jobs:
        first = next(jobs)
        assert finish(jobs, 1) == [100_001]
        client.pause_stream(name)
        client.publish(name, b"job", key=b"b")
        assert finish(jobs, 1) == [100_002]
        assert not counted(client, name, waiting=100_000, in_progress=1).partitions[0].limit
        first.done()
        assert finish(jobs, 2) == [1, 2]


def test_commands_show_and_change_waiting_jobs(source, client):
    name = with_backlog(client)
    assert command(source, "queue", "list", name).out.split()[-1] == "yes"
    assert client.cluster.drop_job(name, GROUP, 1) is lc.JobState.WAITING
    assert client.cluster.seek_queue(name, GROUP, "latest", dry_run=True)[0].dropped == 2
    client.cluster.seek_queue(name, GROUP, "earliest")
    with client.queue(name, group=GROUP) as jobs:
        assert [next(jobs).offset, next(jobs).offset] == [0, 3]
    assert client.cluster.purge_queue(name, GROUP) == 4


def test_added_partition_is_ordered_too(client):
    name = with_backlog(client)
    client.cluster.add_partitions(name, 2)
    with client.queue(name, group=GROUP):
        until(lambda: client.cluster.queues(name)[0].partitions[1].ordered)


def test_erased_job_is_skipped_and_a_purged_dead_one_gets_its_key_from_its_letter(client):
    name = with_keys(client, "aaaab")
    with client.queue(name, group=GROUP, ordered=True) as jobs:
        first = next(jobs)
        assert finish(jobs, 1) == [4]
        first.reject()
        second = next(jobs)
        client.cluster.delete_message(name, 2)
        client.cluster.purge_stream(name, before_offset=1)
        assert client.cluster.retry_dead_jobs(name, GROUP).retried == 1
        client.publish(name, b"job", key=b"b")
        assert finish(jobs, 1) == [5]
        second.done()
        assert finish(jobs, 2) == [0, 3]


def test_waiting_jobs_that_compaction_has_removed_are_skipped(client):
    def stored():
        with client.subscribe(name, start="earliest", stop="latest") as messages:
            return [each.offset for each in messages]

    name = with_keys(client, "aaaab", segment_max_bytes=4096, cleaner_interval=timedelta(seconds=0.2))
    with client.queue(name, group=GROUP, ordered=True) as jobs:
        first = next(jobs)
        assert finish(jobs, 1) == [4]
        for key in b"c", b"d":
            client.publish(name, bytes(4096), key=key)
        assert finish(jobs, 2) == [5, 6]
        client.cluster.edit_stream(name, compact_enabled=True)
        until(lambda: stored() == [3, 4, 5, 6])
        first.done()
        assert finish(jobs, 1) == [3]
    counted(client, name, waiting=0, in_progress=0)


def test_backup_keeps_the_order_and_the_waiting_jobs(source, client, tmp_path):
    name, copy, file = with_backlog(client), fresh(), str(tmp_path / "backup")
    assert command(source, "backup", name, "-o", file).status == 0
    assert command(source, "restore", file, "--as", copy).status == 0
    assert_backlog_is_kept(client, copy)
