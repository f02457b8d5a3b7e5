"""A distant Python worker prefetches enough jobs to stay busy, but not those that others could run."""

import pytest
import trio
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, within


async def prepare(cluster, count, *, partitions=1, filled=None, size=10, round_trip=0.15, rate=1e8):
    """Store jobs with 200 keys in the first `filled` partitions, and put the clients behind a link."""
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM, partitions=partitions)
        async with client.publisher(STREAM) as publisher:
            for number in range(count):
                key = number % 200
                await publisher.send(bytes(size), key=b"%d" % key, partition=key % (filled or partitions))
    cluster.network.link("client", ["s1"], round_trip, rate)


async def measure_rate(cluster, duration, *, settling=3, seconds=3, **arguments):
    """Return the jobs per second of a worker, and check that it gets none twice."""
    finished = []

    async def handle(job):
        await trio.sleep(duration)
        finished.append((job.partition, job.offset))

    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(lambda: client.work(STREAM, handle, group="g", **arguments))
        await trio.sleep(settling)
        before = len(finished)
        await trio.sleep(seconds)
        rate = (len(finished) - before) / seconds
        tasks.cancel_scope.cancel()
    assert len(set(finished)) == len(finished)
    return rate


@pytest.mark.sample("0.15-0.05-10-single", "0.15-0.01-1-mostly empty", "0.15-0.01-1-ordered")
@pytest.mark.parametrize(
    ("round_trip", "duration", "concurrency", "layout"),
    [
        ("0.15", "0.01", "1", "single"),
        ("0.15", "0.05", "10", "single"),
        ("0.03", "0.1", "1", "single"),
        ("0.15", "0.01", "1", "many"),
        ("0.15", "0.01", "1", "mostly empty"),
        ("0.15", "0.01", "1", "ordered"),
    ],
)
@scenario
async def test_distant_worker_stays_busy(cluster, round_trip, duration, concurrency, layout):
    partitions = 1 if layout in ("single", "ordered") else 30
    filled = 2 if layout == "mostly empty" else partitions
    await prepare(cluster, 1500, partitions=partitions, filled=filled, round_trip=float(round_trip))
    ordered = layout == "ordered"
    rate = await measure_rate(cluster, float(duration), concurrency=int(concurrency), ordered=ordered)
    assert rate > 0.93 * int(concurrency) / float(duration), rate


@scenario
async def test_large_jobs_do_not_expire_on_a_narrow_link(cluster):
    await prepare(cluster, 150, size=50_000, rate=500_000)
    rate = await measure_rate(cluster, 0.001, seconds=8)
    assert rate > 9, rate


@scenario
async def test_distant_worker_gives_back_its_jobs_when_they_turn_out_slow(cluster):
    await prepare(cluster, 200)
    finished = []
    is_stuck = trio.Event()

    async def get_stuck(job):
        if job.offset == 150:
            is_stuck.set()
            await trio.sleep_forever()
        await trio.sleep(0.01)

    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(lambda: client.work(STREAM, get_stuck, group="g", grace=0))
        await is_stuck.wait()
        async with client.queue(STREAM, group="g") as jobs:
            with within(3, "another worker gets the rest"):
                while len(finished) < 49:
                    finished.append(job := await anext(jobs))
                    tasks.start_soon(job.done)
            await trio.sleep(1)
        tasks.cancel_scope.cancel()
