"""Readers far from their server fill the link, delay nothing else on it, and hold a bounded amount."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
from virtual_cluster.calls import create, described
from virtual_cluster.scenarios import holds_for_seed, scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, until
from virtual_cluster.world import CURRENT, Process, world

MIB = 1 << 20
VALUE = bytes(16 * 1024)
LIVE = "live"
# What a reader holds above its call for each partition, as docs/reference/limits.md states.
ABOVE_THE_CALL = MIB // 2


async def form_with_backlog(cluster, size, partitions=1):
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=1)
    await create("s1", partitions=partitions)
    await create("s1", LIVE)
    await fill(cluster, size, partitions)


async def fill(cluster, size, partitions=1):
    async with cluster.client() as client, client.publisher(STREAM) as publisher:
        for number in range(size // len(VALUE)):
            await publisher.send(VALUE, partition=number // 8 % partitions)


@asynccontextmanager
async def reading(client, kind):
    """Yield an iterator over the messages of the backlog."""
    if kind == "group":
        reader = client.consumer("readers", streams=[STREAM], start="earliest")
    else:
        reader = client.subscribe(STREAM, start="earliest", all_partitions=kind == "all_partitions")
    async with reader as messages:
        yield aiter(messages)


@asynccontextmanager
async def near_client(cluster):
    """Connect a client in a process that is not behind the link."""
    async with AsyncExitStack() as stack:
        token = CURRENT.set(Process("near"))
        try:
            client = await stack.enter_async_context(cluster.client())
        finally:
            CURRENT.reset(token)
        yield client


async def read(messages, size):
    """Read this many bytes, and return the bytes per second."""
    began = trio.current_time()
    for _ in range(size // len(VALUE)):
        await anext(messages)
    return size / (trio.current_time() - began)


@pytest.mark.sample("group")
@pytest.mark.parametrize("kind", ["subscription", "group"])
@scenario
async def test_reader_fills_a_long_link(cluster, kind):
    await form_with_backlog(cluster, 40 * MIB)
    cluster.network.link("client", ["s1"], 0.15, 30 * MIB)
    async with cluster.client() as client, reading(client, kind) as messages:
        await read(messages, 20 * MIB)
        assert await read(messages, 20 * MIB) > 0.9 * 30 * MIB


@scenario
async def test_member_with_many_partitions_speeds_up_as_soon_as_their_subscriptions(cluster):
    await form_with_backlog(cluster, 20 * MIB, partitions=8)
    cluster.network.link("client", ["s1"], 0.1, 50 * MIB)
    rates = {}
    for kind in "all_partitions", "group":
        async with cluster.client() as client, reading(client, kind) as messages:
            await anext(messages)
            rates[kind] = await read(messages, 16 * MIB)
    world.log(f"bytes per second: {rates}")
    assert rates["group"] > 0.9 * rates["all_partitions"]


@scenario
async def test_relay_fills_a_long_link_between_servers(cluster):
    await form_quiet(cluster)
    await create("s1")
    leader = (await described("s1")).leader
    relay = cluster.others(leader)[-1]
    await fill(cluster, 48 * MIB)
    cluster.network.link(relay, [leader], 0.15, 30 * MIB)
    for name in cluster.others(relay):
        cluster.network.refuse("client", name)
    async with cluster.client(relay) as client, reading(client, "subscription") as messages:
        await read(messages, 24 * MIB)
        assert await read(messages, 24 * MIB) > 0.9 * 30 * MIB


@scenario
async def test_window_that_is_set_to_the_default_value_stays_fixed(cluster):
    await form_with_backlog(cluster, 12 * MIB)
    cluster.network.link("client", ["s1"], 0.15, 30 * MIB)
    async with cluster.client(stream_window=MIB) as client, reading(client, "subscription") as messages:
        await read(messages, 6 * MIB)
        assert await read(messages, 6 * MIB) < 1.2 * MIB / 0.15


@pytest.mark.sample
@pytest.mark.parametrize("round_trip", ["0.001", "0.15"])
@pytest.mark.parametrize("kind", ["subscription", "all_partitions", "group"])
@scenario
async def test_reader_that_stops_holds_what_it_took_in_two_round_trips(cluster, kind, round_trip):
    partitions = 1 if kind == "subscription" else 2
    rate = 20 * MIB
    await form_with_backlog(cluster, 32 * MIB, partitions)
    cluster.network.link("client", ["s1"], float(round_trip), rate)
    async with cluster.client() as client, reading(client, kind) as messages:
        await read(messages, 16 * MIB)
        await trio.sleep(3)
        held = cluster.network.carried["s1", "client"] - 16 * MIB
        assert held < max(partitions * MIB, 2 * float(round_trip) * rate) + partitions * ABOVE_THE_CALL
        with trio.fail_after(1):
            await client.publish(LIVE, b"other calls go on")


@pytest.mark.sample("adaptive-200000", "unlimited-100")
@pytest.mark.parametrize(
    ("window", "value_bytes"), [("adaptive", "200000"), ("unlimited", "100"), ("unlimited", "200000")]
)
@scenario
async def test_live_messages_overtake_backlogs_on_their_connection(cluster, window, value_bytes):
    """With an unlimited window, as other gRPC libraries can have, only the server's socket holds it back."""
    round_trip, rate = 0.03, 2 * MIB
    await form_with_backlog(cluster, 24 * MIB, partitions=24)
    cluster.network.link("client", ["s1"], round_trip, rate)
    value = bytes(int(value_bytes))
    # The sockets of the virtual network have a fixed buffer of about 256 KiB.
    limit = 0.1 + 5 * round_trip + len(value) / rate + (MIB / 2 / rate if window == "unlimited" else 0)
    async with (
        cluster.client(**{"stream_window": 1 << 30} if window == "unlimited" else {}) as client,
        near_client(cluster) as publisher,
        client.subscribe(LIVE) as live,
        reading(client, "all_partitions") as messages,
        trio.open_nursery() as tasks,
    ):
        await read(messages, 3 * MIB)
        replay = []

        async def read_more():
            replay.append(await read(messages, 10 * MIB))

        tasks.start_soon(read_more)
        for _ in range(4):
            began = trio.current_time()
            await publisher.publish(LIVE, value)
            await anext(live)
            world.log(f"a live message takes {trio.current_time() - began:.3f} s")
            assert trio.current_time() - began < limit
            await trio.sleep(0.7)
        await until(lambda: replay)
        assert replay[0] > 0.85 * rate


@pytest.mark.sample("adaptive")
@pytest.mark.parametrize("window", ["adaptive", "unlimited"])
@scenario
@holds_for_seed(3, window="adaptive")
async def test_live_messages_overtake_a_backlog_again_after_the_link_has_become_narrow(cluster, window):
    round_trip, rate = 0.03, 2 * MIB
    await form_with_backlog(cluster, 48 * MIB)
    cluster.network.link("client", ["s1"], round_trip, 50 * rate)
    async with (
        cluster.client(**{"stream_window": 1 << 30} if window == "unlimited" else {}) as client,
        near_client(cluster) as publisher,
        client.subscribe(LIVE) as live,
        reading(client, "subscription") as messages,
        trio.open_nursery() as tasks,
    ):
        await read(messages, 16 * MIB)
        cluster.network.link("client", ["s1"], round_trip, rate)
        await read(messages, 16 * MIB)  # more than was in flight on the wide link
        tasks.start_soon(read, messages, 8 * MIB)
        for _ in range(4):
            await trio.sleep(0.5)
            with trio.fail_after(0.1 + 5 * round_trip + (MIB / 2 / rate if window == "unlimited" else 0)):
                await publisher.publish(LIVE, b"live")
                await anext(live)


@pytest.mark.sample("0.1-4")
@pytest.mark.parametrize(("round_trip", "mebibytes"), [("0.03", "2"), ("0.1", "4")])
@scenario
async def test_reader_and_publisher_of_one_client_get_most_of_the_link(cluster, round_trip, mebibytes):
    rate, routes = int(mebibytes) * MIB, [("s1", "client"), ("client", "s1")]
    await form_with_backlog(cluster, 11 * rate)
    cluster.network.link("client", ["s1"], float(round_trip), rate)

    async def publish():
        async with client.publisher(LIVE) as publisher:
            while True:
                await publisher.send(VALUE)

    async def used(seconds):
        before = cluster.network.carried.copy()
        await trio.sleep(seconds)
        fractions = [(cluster.network.carried[route] - before[route]) / seconds / rate for route in routes]
        world.log(f"the download uses {fractions[0]:.0%} of the link, and the upload {fractions[1]:.0%}")
        return fractions

    async with (
        cluster.client() as client,
        reading(client, "subscription") as messages,
        trio.open_nursery() as tasks,
    ):
        await read(messages, 2 * MIB)
        tasks.start_soon(read, messages, 11 * rate)
        tasks.start_soon(publish)
        for _ in range(3):
            assert (await used(1))[0] > 0.5
        assert min(await used(6)) > 0.65
        tasks.cancel_scope.cancel()
