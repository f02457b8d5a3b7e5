"""gRPC clients keep working while all of NATS is down or frozen, and gaps are still reported."""

import re
from contextlib import asynccontextmanager

import pytest
import trio
from virtual_cluster import servers
from virtual_cluster.calls import all_values, send
from virtual_cluster.plain_stream import PLAIN, PlainStream
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    elect,
    leader_of,
    leaderships,
    numbers,
    prepare,
    publish,
    publish_until_acked,
    read_all,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.workers import wait_figures, worker_at
from virtual_cluster.world import world

OUTAGE_SECONDS = {"killed": 60, "frozen": 25}
outages = pytest.mark.parametrize("how", OUTAGE_SECONDS)
sizes = pytest.mark.parametrize("size", ["1", "3"])


def begin_outage(cluster, how):
    {"killed": cluster.nats_cluster.kill, "frozen": cluster.nats_cluster.freeze}[how](cluster.nats)


def end_outage(cluster):
    cluster.nats_cluster.repair(cluster.nats)


async def create_plain(cluster, size):
    """Return a stream that the last server leads."""
    await servers.form_quiet(cluster, size=int(size))
    plain = PlainStream(cluster)
    async with cluster.client() as client:
        await plain.create(client, cluster.names[-1], replication_factor=int(size))
    return plain


async def start_plain_messages(cluster, plain):
    plain.start(0.2, during_faults=True)
    await trio.sleep(1)
    await plain.wait_standbys(len(cluster.names) - 1)


@asynccontextmanager
async def prompt_acks(cluster, stream):
    """Publish during the block. Each ack must take less than a second. Yields the acked values."""
    acked = []

    async def publish_steadily():
        while not is_over:
            began = world.now()
            await client.publish(stream, value := b"call-%d" % len(acked))
            assert world.now() - began < 1, f"an ack has taken {world.now() - began:.1f} s"
            acked.append(value)
            await trio.sleep(0.25)

    is_over = False
    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(publish_steadily)
        yield acked
        is_over = True


@pytest.mark.sample("1-frozen-none", "3-killed-flowing", "3-frozen-flowing")
@pytest.mark.parametrize("plain", ["none", "flowing"])
@outages
@sizes
@scenario
async def test_acks_take_no_longer(cluster, size, how, plain):
    stream = await create_plain(cluster, size)
    if plain == "flowing":
        await start_plain_messages(cluster, stream)
    began = world.now()
    async with prompt_acks(cluster, PLAIN) as acked:
        await trio.sleep(1)
        begin_outage(cluster, how)
        await trio.sleep(OUTAGE_SECONDS[how])
        assert all(cluster.readiness(name).ready for name in cluster.names)
        end_outage(cluster)
        await trio.sleep(10)
    stream.stop()
    stored = await stream.stored()
    assert [value for value in stored if value.startswith(b"call")] == acked
    from_nats = [value for value in stored if not value.startswith(b"call")]
    assert from_nats == [value for value in stream.sent if value in from_nats]
    assert plain == "none" or stream.sent[-3] in from_nats
    assert bool(stream.gaps) == (plain == "flowing" and how == "killed")
    assert not leaderships(since=began, stream=PLAIN)


@pytest.mark.sample
@outages
@sizes
@scenario
async def test_groups_and_queues_work(cluster, size, how):
    await cluster.form(size=int(size))
    await prepare(cluster, "s1")
    begin_outage(cluster, how)
    for member in range(2):  # before and after the servers have noticed a frozen NATS
        with within(5, "a group commits"):
            async with cluster.client() as client:
                await publish(client, [11 + member])
                async with client.consumer("readers", streams=[STREAM]) as consumer:
                    async for message in consumer:
                        if int(message.value) == 11 + member:
                            break
        await trio.sleep(6)
    with within(2, "a queue settles its jobs"):
        async with worker_at("s1") as worker:
            first, *others = await worker.offsets(10)
            await worker.tell(start=[first, *others])
            await worker.settle(done=others, reject=[{"offset": first}])
            await wait_figures("s1", done=9, dead=1)
    assert await all_values("s1", stream=f"{STREAM}.dead") == [b"1"]


@pytest.mark.sample
@pytest.mark.parametrize("delay", ["0", "10"])
@outages
@sizes
@scenario
async def test_streams_are_created_edited_and_resumed(cluster, size, how, delay):
    await cluster.form(size=int(size))
    await prepare(cluster, cluster.names[-1])
    async with cluster.client("s1") as client:
        await client.pause_stream(STREAM)
        begin_outage(cluster, how)
        await trio.sleep(float(delay))
        with within(1, "a publish resumes the stream"):
            await send("s1", b"11")
        with within(6 if (how, delay) == ("frozen", "0") else 1, "a stream is created and edited"):
            await client.create_stream("new")
            await client.cluster.edit_stream("new", add_subjects="more")
            await client.publish("new", b"1")
    end_outage(cluster)
    await wait_healthy(cluster)
    await check_recording(cluster, "more", "new")


async def check_recording(cluster, subject, stream):
    await trio.sleep(3)
    async with cluster.client() as client:
        assert (await client.publish_to_subject(subject, b"")).stream == stream


@pytest.mark.sample(
    "killed-kill-0-4.5-flowing",
    "frozen-kill-10-4.5-none",
    "frozen-stop-10-1-flowing",
    "killed-elect-10-1-none",
    "frozen-elect-0-1-flowing",
)
@pytest.mark.parametrize("plain", ["none", "flowing"])
@pytest.mark.parametrize(
    ("change", "delay", "limit"),
    [
        ("kill", "0", "4.5"),
        ("kill", "10", "4.5"),
        ("stop", "10", "1"),
        ("elect", "0", "1"),
        ("elect", "10", "1"),
    ],
)
@outages
@scenario
async def test_leader_changes(cluster, how, change, delay, limit, plain):
    stream = await create_plain(cluster, "3")
    if plain == "flowing":
        await start_plain_messages(cluster, stream)
    begin_outage(cluster, how)
    await trio.sleep(float(delay))
    async with cluster.client("s1") as client:
        if change == "elect":
            cluster.tasks.start_soon(elect, client, "s2", PLAIN)
        else:
            getattr(cluster, change)("s3")
        for number in range(40):
            with within(float(limit), "the message is acked"):
                await send("s1", b"call-%d" % number, PLAIN)
            await trio.sleep(0.25)
        assert await leader_of(client, PLAIN) != "s3"
    end_outage(cluster)
    await trio.sleep(15)
    stream.stop()
    stored = await stream.stored()
    assert len(stored) == len(set(stored))
    assert plain == "none" or stream.sent[-3] in stored
    assert stream.gaps or set(stream.sent[:-1]) <= set(stored)


@pytest.mark.sample("hang")
@pytest.mark.parametrize("fault", ["fill", "hang"])
@scenario
async def test_leader_with_a_bad_disk_is_replaced(cluster, fault):
    await cluster.form()
    leader = await prepare(cluster)
    begin_outage(cluster, "killed")
    await trio.sleep(5)
    getattr(cluster.disks[leader], fault)()
    async with cluster.client(*cluster.others(leader)) as client:

        async def has_moved():
            await publish(client, [11], timeout=1)
            return await leader_of(client) != leader

        with within(20, "another server acks"):
            await until(has_moved)


@pytest.mark.sample
@pytest.mark.parametrize(("size", "restarted"), [("1", "s1"), ("3", "s1"), ("3", "s1,s2,s3")])
@outages
@scenario
async def test_servers_restart(cluster, how, size, restarted):
    await cluster.form(size=int(size))
    await prepare(cluster, "s1")
    begin_outage(cluster, how)
    await trio.sleep(6)
    names = restarted.split(",")
    with within(5, "a server stops"):
        await servers.stop(cluster, names[0])
    cluster.kill(*names[1:])
    with within(12, "the servers start"):
        await servers.start(cluster, *names)
    async with cluster.client() as client:
        with within(5, "acks resume"):
            await publish_until_acked(client, 11)
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 11)
    end_outage(cluster)
    await check_recording(cluster, STREAM, STREAM)


@scenario
async def test_copy_of_a_running_server_does_not_start(cluster):
    await servers.form_quiet(cluster)
    cluster.kill("s3")
    servers.add(cluster, "s4", copy_of="s3")
    await servers.start(cluster, "s3")
    begin_outage(cluster, "killed")
    cluster.start("s4", {"clustering.server.id": "s3"})
    assert "server s3 runs already" in str(await servers.failure_of(cluster, "s4"))
    await trio.sleep(5)
    assert cluster.is_serving("s3")


@pytest.mark.sample
@sizes
@pytest.mark.parametrize("link", ["refused", "silent"])
@scenario
async def test_gap_covers_the_outage_although_the_log_has_grown(cluster, size, link):
    """NATS itself works, so it takes the messages. All servers die before they reach it again."""
    plain = await create_plain(cluster, size)
    await start_plain_messages(cluster, plain)
    async with prompt_acks(cluster, PLAIN):
        for name in cluster.names:
            cluster.lose_nats(name, link)
        await trio.sleep(20)
    cluster.kill(*cluster.names)
    cluster.network.heal()
    await servers.start(cluster, *cluster.names)
    await trio.sleep(5)
    assert await plain.finish(allow_gaps=True) == []
    pages = "".join(map(cluster.metrics, cluster.names))
    ends = re.findall(r"^liftbridge_nats_gap_end_time_seconds\S+ (\S+)$", pages, re.MULTILINE)
    assert max(map(float, ends)) < world.time_ns() / 1e9, "the gap is shown as it was recorded ahead"


@pytest.mark.sample
@pytest.mark.parametrize("standbys", ["on", "off"])
@pytest.mark.parametrize("how", ["refused", "silent"])
@scenario
async def test_lone_leader_acks_calls_until_it_has_handed_over(cluster, how, standbys):
    await servers.form_quiet(cluster, {"nats.standby.max.bytes": 0} if standbys == "off" else None)
    plain = PlainStream(cluster)
    async with cluster.client("s1") as client:
        await plain.create(client, "s3")
        plain.start(0.2)
        await trio.sleep(3)

        async def has_moved():
            return await leader_of(client, PLAIN) not in ("s3", "")

        async with prompt_acks(cluster, PLAIN):
            cluster.lose_nats("s3", how)
            with within(10, "another server leads"):
                await until(has_moved)
            await trio.sleep(2)
    assert await plain.finish(allow_gaps=standbys == "off") == []
