"""Replication over links with delay and limited bandwidth: commits overlap, and bulk data yields.

test_virtual_bulk_work.py has the plain cases of a refill and a bulk publisher on a narrow link.
"""

import itertools
import random
import statistics

import pytest
import trio
from virtual_cluster.peer_requests import count_requests
from virtual_cluster.scenarios import holds_for_seed, scenario
from virtual_cluster.servers import form_quiet, restart, segments, start, stop, wait_isr, wait_log
from virtual_cluster.steps import replica_messages, until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.requests import NoResponse
from liftbridge.broker.requests.detours import REACHED
from liftbridge.client import AckPolicy, Move

MB = 1_000_000
NEAR, FAR = ["s1", "s2"], "s3"
NARROW = (0.03, 2.5 * MB)


async def place(client, stream, *replicas, partitions=1):
    """Give a stream these replicas, and wait until they are in sync and the first one leads."""

    async def has_moved():
        found = (await client.metadata([stream])).streams[stream].partitions.values()
        return all(set(each.isr) == set(replicas) for each in found)

    await client.cluster.reassign([Move(stream, each, replicas) for each in range(partitions)])
    await until(has_moved)
    await client.cluster.elect(stream, leader=replicas[0])


async def create(client, stream, *replicas, partitions=1):
    await client.create_stream(
        stream, partitions=partitions, replication_factor=len(replicas), compression="none"
    )
    await place(client, stream, *replicas, partitions=partitions)


async def fill(client, stream, size, *, partitions=1, message_bytes=MB // 2):
    """Publish `size` bytes, with a message in flight for each partition."""

    async def fill_one(partition):
        for _ in range(size // message_bytes // partitions):
            await client.publish(stream, value, partition=partition, ack_policy=AckPolicy.ALL)

    value = random.randbytes(message_bytes)
    async with trio.open_nursery() as tasks:
        for partition in range(partitions):
            tasks.start_soon(fill_one, partition)


async def ack_times(client, seconds, *, interval=0.05, partitions=1):
    """Publish small messages at a steady rate, and return the seconds that each has waited for its ack."""
    times = []

    async def publish(partition):
        began = world.now()
        await client.publish("live", b"new", partition=partition, ack_policy=AckPolicy.ALL)
        times.append(world.now() - began)

    async with trio.open_nursery() as tasks:
        for number in range(int(seconds / interval)):
            tasks.start_soon(publish, number % partitions)
            await trio.sleep(interval)
    return times


def carried(cluster):
    return sum(cluster.network.carried[name, FAR] for name in NEAR)


async def expect_shared_link(cluster, client, round_trip, rate, *, round_trips=5):
    """Check for three seconds that bulk data fills the link to FAR, and that live acks stay prompt."""
    began, before = world.now(), carried(cluster)
    times = await ack_times(client, 3)
    used = (carried(cluster) - before) / (world.now() - began) / rate
    world.log(text := f"link used {used:.2f}; acks {statistics.median(times):.3f} to {max(times):.3f} s")
    assert used > 0.8, text
    limit = round_trips * round_trip + 0.025
    assert statistics.median(times) < limit, text
    assert max(times) < 2 * limit, text


@pytest.mark.sample("1-0.03", "40-0.15")
@pytest.mark.parametrize(("partitions", "round_trip"), [("1", "0.03"), ("12", "0.03"), ("40", "0.15")])
@scenario
async def test_ack_takes_one_round_trip(cluster, partitions, round_trip):
    partitions, round_trip = int(partitions), float(round_trip)
    await form_quiet(cluster)
    async with cluster.client("s1") as client:
        await create(client, "live", "s1", FAR, partitions=partitions)
        interval = round_trip / partitions / 2.5
        near = await ack_times(client, 5 * partitions * interval, interval=interval, partitions=partitions)
        cluster.network.link(FAR, NEAR, round_trip)
        await trio.sleep(3)
        await ack_times(client, round_trip, interval=interval, partitions=partitions)
        far = await ack_times(client, 2 * round_trip, interval=interval, partitions=partitions)
        assert max(far) < 1.1 * round_trip + 2 * max(near), (max(near), max(far))


@scenario
@holds_for_seed(2)
async def test_refills_from_two_leaders_yield_to_live_acks(cluster):
    await form_quiet(cluster)
    async with cluster.client("s1") as client:
        await create(client, "live", "s1", FAR)
        for leader in NEAR:
            await create(client, f"old-{leader}", leader, partitions=4)
            await fill(client, f"old-{leader}", 8 * MB, partitions=4)
        cluster.network.link(FAR, NEAR, *NARROW)
        with within(10, "the replicas are filled"):
            async with trio.open_nursery() as tasks:
                for leader in NEAR:
                    tasks.start_soon(lambda by=leader: place(client, f"old-{by}", by, FAR, partitions=4))
                await trio.sleep(1.5)
                await expect_shared_link(cluster, client, *NARROW)


@pytest.mark.sample("narrower", "wider")
@pytest.mark.parametrize("change", ["narrower", "farther", "wider"])
@scenario
async def test_refill_follows_a_change_of_the_link(cluster, change):
    before, after = {
        "narrower": ((0.03, 10 * MB), NARROW),
        "farther": (NARROW, (0.15, 2.5 * MB)),
        "wider": ((0.03, 0.5 * MB), (0.03, 5 * MB)),
    }[change]
    await form_quiet(cluster)
    async with cluster.client("s1") as client, trio.open_nursery() as tasks:
        await create(client, "live", "s1", FAR)
        await create(client, "old", "s1")
        await fill(client, "old", 30 * MB)
        cluster.network.link(FAR, NEAR, *before)
        tasks.start_soon(place, client, "old", "s1", FAR)
        await trio.sleep(1.5)
        cluster.network.link(FAR, NEAR, *after)
        await trio.sleep(2.5)
        await expect_shared_link(cluster, client, *after)
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize("work", ["refill", "publisher"])
@scenario
async def test_wide_distant_link_is_filled(cluster, work):
    round_trip, rate = 0.15, 100 * MB
    await form_quiet(cluster)
    async with cluster.client("s1") as client, trio.open_nursery() as tasks:
        await create(client, "live", "s1", FAR)
        await create(client, "old", *(["s1"] if work == "refill" else ["s1", FAR]))
        cluster.network.link(FAR, NEAR, round_trip, rate)
        await trio.sleep(2)
        before = carried(cluster)
        value = bytes(MB)
        for _ in range(100):
            await client.publish("old", value, ack_policy=AckPolicy.LEADER)
        if work == "refill":
            tasks.start_soon(place, client, "old", "s1", FAR)
        tasks.start_soon(ack_times, client, 10)
        totals = [before]
        while totals[-1] < before + 100 * MB:
            await trio.sleep(round_trip)
            totals.append(carried(cluster))
        steps = [round((b - a) / MB, 1) for a, b in itertools.pairwise(totals)]
        world.log(f"MB in each round trip: {steps}")
        assert max(steps) * MB > 0.9 * rate * round_trip, steps
        tasks.cancel_scope.cancel()


@scenario
async def test_live_messages_pass_between_the_pieces_of_large_ones(cluster):
    await form_quiet(cluster)
    async with cluster.client("s1") as client, cluster.client("s1") as bulk, trio.open_nursery() as tasks:
        await create(client, "live", "s1", FAR)
        await create(client, "bulk", "s1", FAR, partitions=3)
        cluster.network.link(FAR, NEAR, *NARROW)
        tasks.start_soon(lambda: fill(bulk, "bulk", 99 * MB, partitions=3, message_bytes=MB))
        await trio.sleep(1.5)
        await expect_shared_link(cluster, client, *NARROW)
        tasks.cancel_scope.cancel()


@pytest.mark.sample("deleted", "restarted")
@pytest.mark.parametrize("event", ["deleted", "moved", "purged", "restarted"])
@scenario
async def test_batch_that_is_given_up_between_its_pieces_blocks_no_other(cluster, event):
    await form_quiet(cluster)
    async with cluster.client("s1") as client, trio.open_nursery() as tasks:
        for stream in ("first", "second"):
            await create(client, stream, "s1", FAR)
        cluster.network.link(FAR, NEAR, 0.03, MB)
        await client.publish("first", random.randbytes(MB), ack_policy=AckPolicy.LEADER)
        await client.publish("second", value := random.randbytes(MB), ack_policy=AckPolicy.LEADER)
        await trio.sleep(0.2)
        if event == "deleted":
            await client.delete_stream("first")
        elif event == "moved":
            tasks.start_soon(place, client, "first", "s2", FAR)
        elif event == "purged":
            await client.cluster.purge_stream("first", everything=True)
        else:
            await restart(cluster, FAR)
        with within(8, "the other batch arrives"):
            await client.publish("second", b"last", ack_policy=AckPolicy.ALL)
            await wait_healthy(cluster)
            # FAR serves readers only when it has learned that it is in sync, later than the controller.
            await wait_isr(cluster, "s1", FAR, stream="second")
        assert [each.value for each in await replica_messages(FAR, "second", last=1)] == [value, b"last"]


@pytest.mark.sample("500000")
@pytest.mark.parametrize("message_bytes", ["20000", "500000"])
@scenario
async def test_refill_finishes_beside_a_publisher_that_fills_the_link(cluster, message_bytes):
    await form_quiet(cluster)
    async with cluster.client("s1") as client, trio.open_nursery() as tasks:
        await create(client, "old", "s1")
        await fill(client, "old", MB, message_bytes=MB // 4)
        await create(client, "bulk", "s1", FAR, partitions=16)
        cluster.network.link(FAR, NEAR, *NARROW)
        tasks.start_soon(
            lambda: fill(client, "bulk", 99 * MB, partitions=16, message_bytes=int(message_bytes))
        )
        await trio.sleep(0.5)
        with within(8 * MB / NARROW[1] + 1, "the replica is filled with an eighth of the link"):
            await place(client, "old", "s1", FAR)
        tasks.cancel_scope.cancel()


async def lose_log(cluster, client, size, link):
    """Let FAR lose a segment of `size` bytes, and start it again behind `link`."""
    await create(client, "live", "s1", FAR)
    await client.create_stream("old", replication_factor=2, compression="none", segment_max_bytes=size)
    await place(client, "old", "s1", FAR)
    await fill(client, "old", size + MB)
    await stop(cluster, FAR)
    max(segments(cluster, FAR), key=lambda path: path.stat().st_size).unlink()
    cluster.network.link(FAR, NEAR, *link)
    await start(cluster, FAR)


@scenario
async def test_repair_yields_to_live_acks_and_to_requests(cluster):
    await form_quiet(cluster)
    async with cluster.client("s1") as client, trio.open_nursery() as tasks:

        async def ask_on_the_same_connection():
            with cluster.inside(FAR) as services:
                requests = services[ClusterService].cluster.requests
            for _ in range(10):
                answer = await requests.ask("s1", REACHED, None, 0.25)
                assert not isinstance(answer, NoResponse), answer
                await trio.sleep(0.1)

        await lose_log(cluster, client, 16 * MB, NARROW)
        await wait_isr(cluster, "s1", FAR, stream="live")
        await trio.sleep(1)
        tasks.start_soon(ask_on_the_same_connection)
        await expect_shared_link(cluster, client, *NARROW)
        await wait_log(FAR, "repaired")


@scenario
async def test_repair_takes_no_round_trip_for_each_block(cluster):
    await form_quiet(cluster)
    async with cluster.client("s1") as client:
        requests = count_requests()
        await lose_log(cluster, client, 40 * MB, (0.1, 50 * MB))
        await wait_log(FAR, "repaired")
        assert requests["replicas.read_range"] <= 6
