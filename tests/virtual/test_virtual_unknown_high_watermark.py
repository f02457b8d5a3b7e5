"""A new leader that cannot commit does not know its high watermark, and says so."""

import pytest
import trio
from virtual_cluster import calls, raw_rpc
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import leader, log_of, start, wait_state
from virtual_cluster.steps import KEY, STREAM, move, numbers, publish, read_all, wait_healthy, within

from liftbridge.client import StatusCode


@scenario
async def test_new_leader_that_cannot_commit_reports_no_old_high_watermark(cluster):
    await cluster.form(size=5)
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=2, min_isr=2)
        await move(client, "s4", "s5")
        await publish(client, numbers(1, 10))
    cluster.kill("s4", "s5")  # before either has stored the high watermark
    await wait_state("s1", "s5", "FENCED")
    await start(cluster, "s4")
    await calls.poll_for("s4", lambda: leader(cluster))
    with calls.refused(StatusCode.UNAVAILABLE, "cannot tell which messages are committed"):
        await calls.rpc("s4", "FetchPartitionMetadata", stream=STREAM)
    await start(cluster, "s5")
    await wait_healthy(cluster)
    assert (await calls.rpc("s4", "FetchPartitionMetadata", stream=STREAM)).metadata.highWatermark == 9


@pytest.mark.parametrize("kind", [pytest.param("plain", marks=pytest.mark.long), "keyed"])
@scenario
async def test_new_leader_that_cannot_commit_says_why_it_delivers_nothing(cluster, kind):
    await cluster.form(size=5)
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=2, min_isr=2, keyed=kind == "keyed")
        await move(client, "s4", "s5")
        await publish(client, numbers(1, 10))
    cluster.kill("s4", "s5")
    await wait_state("s1", "s5", "FENCED")
    await start(cluster, "s4")
    await calls.poll_for("s4", lambda: leader(cluster))
    with within(10, "the subscription ends"), calls.refused(StatusCode.UNAVAILABLE, "cannot tell which"):
        async with raw_rpc.open_call("s1", "Subscribe", stream=STREAM, startPosition="EARLIEST") as call:
            while True:
                await call.receive()
    if kind == "keyed":
        with within(10, "the read of a key ends"), calls.refused(StatusCode.UNAVAILABLE, "cannot tell which"):
            await calls.rpc("s1", "FetchKey", stream=STREAM, key=KEY)
    async with cluster.client("s1") as client, client.subscribe(STREAM, start="earliest") as messages:
        with trio.move_on_after(45):  # longer than the client's timeout for retries
            pytest.fail(f"the leader has delivered {await anext(messages)}")
        assert "delivers nothing, subscribing again: the new leader" in log_of("client")
        await start(cluster, "s5")
        assert (await anext(messages)).offset == 0
    assert await read_all(cluster) == numbers(1, 10)
