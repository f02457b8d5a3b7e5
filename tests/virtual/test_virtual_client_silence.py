"""Clients whose event loop is blocked, or whose connection is silent, keep what they hold for long enough."""

import threading
from contextlib import contextmanager

import pytest
import trio
from virtual_cluster.calls import create, send, send_all
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, log_of
from virtual_cluster.steps import STREAM, until
from virtual_cluster.workers import QUEUE, wait_figures
from virtual_cluster.world import CURRENT, Process

import liftbridge.client as lc
from liftbridge.protocol import http2

GROUP = QUEUE["group"]
GROUP_TIMEOUT = 15  # the default of groups.consumer.timeout
LEASE = 4
DEFAULTS = lc.Options()
LONG_SILENCE = 2 * (DEFAULTS.keepalive_interval + DEFAULTS.keepalive_timeout)


async def form_with_messages(cluster, count):
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=1)
    await create("s1")
    if count:
        await send_all("s1", [b"%d" % number for number in range(count)])


@contextmanager
def in_new_process(name):
    token = CURRENT.set(Process(name))
    try:
        yield
    finally:
        CURRENT.reset(token)


def detach_threads():
    """Let the threads that start from now on keep running during `block_event_loop`."""
    start = threading.Thread.start

    def start_detached(thread):
        with in_new_process(CURRENT.get().name):
            start(thread)

    threading.Thread.start = start_detached  # each run is a fork, so no other test sees this


async def block_event_loop(seconds):
    """Act like `time.sleep`: no other task of the process runs before the caller's next checkpoint."""
    process = CURRENT.get()
    with in_new_process(process.name), trio.CancelScope(shield=True):
        process.pause()
        await trio.sleep(seconds)
        process.resume()


# Subscriptions and calls behind a proxy.


def pose_as_proxy(cluster):
    """Replace the HTTP/2 setting by which a client tells a server from a proxy with an unknown one."""
    value = (1).to_bytes(4, "big")
    setting = http2.SETTINGS_TAKES_PINGS.to_bytes(2, "big") + value
    cluster.network.rewrite = lambda target, data: (
        data.replace(setting, b"\xff\xff" + value) if target == "client" else data
    )


@scenario
async def test_quiet_partition_raises_no_alarm(cluster):
    await form_with_messages(cluster, 0)
    pose_as_proxy(cluster)
    async with cluster.client() as client, client.subscribe(STREAM) as reader:
        assert reader._call.max_silence < LONG_SILENCE
        with trio.move_on_after(LONG_SILENCE):
            pytest.fail(f"{await anext(reader)} was never published")
        await client.publish(STREAM, b"late")
        assert ((await anext(reader)).value, reader.faults) == (b"late", 0)


@scenario
async def test_blocked_event_loop_and_slow_reader_raise_no_alarm(cluster):
    await form_with_messages(cluster, 0)
    pose_as_proxy(cluster)
    values = [bytes([number]) * 10_000 for number in range(100)]
    async with cluster.client(stream_window=65536) as client, client.subscribe(STREAM) as reader:
        await block_event_loop(LONG_SILENCE)
        for value in values:
            await send("s1", value)
        await trio.sleep(LONG_SILENCE)
        assert [(await anext(reader)).value for _ in values] == values
        assert not reader.faults


@scenario
async def test_call_after_a_timeout_does_not_use_the_forgotten_connection_to_a_proxy(cluster):
    await form_with_messages(cluster, 1)
    pose_as_proxy(cluster)
    async with cluster.client(keepalive_timeout=300) as client:
        await client.partition(STREAM)
        cluster.network.forget("client", "s1")
        with pytest.raises(lc.DeadlineExceededError):
            await client.partition(STREAM, timeout=1.2)
        assert (await client.partition(STREAM)).newest_offset == 0


# Members of groups.


@pytest.mark.parametrize("blocks", ["briefly", "beyond the timeout"])
@scenario
async def test_member_with_a_blocking_handler_keeps_its_membership(cluster, blocks):
    count, seconds, warnings = (100, 0.3, 0) if blocks == "briefly" else (2, 2 * GROUP_TIMEOUT, 2)
    await form_with_messages(cluster, count)
    detach_threads()
    async with (
        cluster.client() as client,
        client.consumer(GROUP, streams=[STREAM], start="earliest") as member,
    ):
        for offset in range(count):
            assert (await anext(member)).offset == offset
            await block_event_loop(seconds)
    assert "was silent for" not in log_of("s1")
    assert log_of("client").count("blocked the event loop") == warnings


@scenario
async def test_member_blocked_beyond_the_limit_is_removed(cluster):
    await form_with_messages(cluster, 1)
    detach_threads()
    async with cluster.client(blocked_timeout=30) as client:
        async with client.consumer(GROUP, streams=[STREAM], start="earliest") as member:
            await anext(member)
            await block_event_loop(30)
            assert "was silent for" not in log_of("s1")
            await block_event_loop(GROUP_TIMEOUT + 2)
            assert "was silent for" in log_of("s1")
    assert "blocked_timeout" in log_of("client")


# Workers of queues.


def start_rival(cluster, seen):
    """Start another worker, without which the first one could reclaim a job whose lease has expired."""

    async def handler(job):
        seen.append(job.offset)

    async def work():
        async with cluster.client() as client:
            await client.work(STREAM, handler, group=GROUP)

    with in_new_process("rival"):
        cluster.tasks.start_soon(work)


@scenario
async def test_job_that_blocks_the_event_loop_beyond_its_lease_runs_once(cluster):
    await form_with_messages(cluster, 100)
    detach_threads()
    seen = []

    async def handler(job):
        seen.append(job.offset)
        if job.offset == 50:  # the server has not been told of its start
            start_rival(cluster, seen)
            await block_event_loop(3 * LEASE)

    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(lambda: client.work(STREAM, handler, group=GROUP, lease=LEASE))
        await until(lambda: seen)
        await wait_figures("s1", done=100, redeliveries=0)
        tasks.cancel_scope.cancel()
    assert sorted(seen) == list(range(100))


@scenario
async def test_job_stays_with_a_worker_whose_connection_is_forgotten(cluster):
    await form_with_messages(cluster, 1)
    async with cluster.client() as client, client.queue(STREAM, group=GROUP, lease=LEASE) as jobs:
        job = await anext(jobs)
        await wait_figures("s1", in_progress=1)
        cluster.network.forget("client", "s1")
        start_rival(cluster, taken := [])
        await job.done()
    assert not taken
    await wait_figures("s1", done=1, redeliveries=0)


@scenario
async def test_worker_that_was_away_for_its_lease_loses_its_job_and_continues(cluster):
    await form_with_messages(cluster, 1)
    async with cluster.client() as client, client.queue(STREAM, group=GROUP, lease=LEASE) as jobs:
        job = await anext(jobs)
        await wait_figures("s1", in_progress=1)
        cluster.network.refuse("client", "s1")
        with in_new_process("other"):
            async with cluster.client() as other, other.queue(STREAM, group=GROUP) as others:
                taken = await anext(others)
                cluster.network.heal()
                with pytest.raises(lc.JobLostError):
                    await job.done()
                await taken.done()
        await send("s1", b"later")
        assert (await anext(jobs)).value == b"later"


@scenario
async def test_job_that_kills_workers_dies_alone(cluster):
    await form_with_messages(cluster, 201)
    deaths = []

    async def handler(job):
        if job.offset == 100:
            deaths.append(job.delivery)
            with in_new_process("worker"):
                cluster.tasks.start_soon(work)
            CURRENT.get().end()
            await trio.sleep_forever()

    async def work():
        async with cluster.client() as client:
            await client.work(STREAM, handler, group=GROUP, lease=LEASE, max_deliver=2)

    with in_new_process("worker"):
        cluster.tasks.start_soon(work)
    await until(lambda: deaths)
    await wait_figures("s1", done=200, dead=1)
    assert deaths in ([1, 2], [1, 1, 2])  # the first of its runs may go uncounted
