"""Messages expire and partitions pause on time. Real servers can only show that neither happens too early."""

import pytest
import trio
from virtual_cluster import calls
from virtual_cluster.scenarios import scenario

pytestmark = pytest.mark.quick

MILLISECOND = 1_000_000


@scenario
async def test_message_is_delivered_until_it_expires_although_reads_are_shared(cluster):
    await cluster.form(size=1)
    await calls.create("s1")
    await calls.send("s1", b"stays")
    await calls.send("s1", b"expires", headers={"Nats-TTL": b"2s"})
    async with calls.subscription("s1", startPosition="EARLIEST") as other:
        assert [(await other.receive()).value for _ in range(2)] == [b"stays", b"expires"]
        await trio.sleep(1.8)
        assert await calls.all_values("s1") == [b"stays", b"expires"]
        await trio.sleep(0.4)
        assert await calls.all_values("s1") == [b"stays"]
        await calls.send("s1", b"later")
        assert await calls.values("s1", 2) == [b"stays", b"later"]


@scenario
async def test_partition_is_paused_only_after_its_last_message(cluster):
    await cluster.form(size=1)
    await calls.create("s1", autoPauseTime={"value": 500})
    for offset in range(5):
        await trio.sleep(0.4)
        assert (await calls.send("s1")).offset == offset
    assert (await calls.described("s1")).pauseTimestamps.latestTimestamp == 0

    async def idle_time_before_the_pause():
        partition = await calls.poll(lambda: calls.described("s1"), lambda found: found.paused)
        paused_at = partition.pauseTimestamps.latestTimestamp
        return paused_at - partition.messagesReceivedTimestamps.latestTimestamp

    assert await idle_time_before_the_pause() >= 500 * MILLISECOND
    assert (await calls.send("s1")).offset == 5  # which resumes the partition
    assert await idle_time_before_the_pause() >= 500 * MILLISECOND
