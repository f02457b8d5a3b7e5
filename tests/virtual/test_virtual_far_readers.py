"""Readers far from their server fill the link, delay nothing else on it, and hold a bounded amount."""

from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster.calls import create
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM

MIB = 1 << 20
VALUE = bytes(16 * 1024)
LIVE = "live"
# What a reader holds above its call for each partition, as docs/reference/limits.md states.
ABOVE_THE_CALL = MIB // 2


async def form_with_backlog(cluster, size, partitions=1):
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=1)
    await create("s1", partitions=partitions)
    await create("s1", LIVE)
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


async def read(messages, size):
    """Read this many bytes, and return the bytes per second."""
    began = trio.current_time()
    for _ in range(size // len(VALUE)):
        await anext(messages)
    return size / (trio.current_time() - began)


@pytest.mark.parametrize("kind", ["subscription", "group"])
@scenario
async def test_reader_fills_a_long_link(cluster, kind):
    await form_with_backlog(cluster, 40 * MIB)
    cluster.network.link("client", ["s1"], 0.15, 30 * MIB)
    async with cluster.client() as client, reading(client, kind) as messages:
        await read(messages, 20 * MIB)
        assert await read(messages, 20 * MIB) > 0.9 * 30 * MIB


@scenario
async def test_window_that_is_set_to_the_default_value_stays_fixed(cluster):
    await form_with_backlog(cluster, 12 * MIB)
    cluster.network.link("client", ["s1"], 0.15, 30 * MIB)
    async with cluster.client(stream_window=MIB) as client, reading(client, "subscription") as messages:
        await read(messages, 6 * MIB)
        assert await read(messages, 6 * MIB) < 1.2 * MIB / 0.15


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
