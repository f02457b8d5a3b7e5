"""Replicas and votes are spread over zones and machines, and stay away from servers that are not fit."""

import itertools
import random

import pytest
import trio
from virtual_cluster.calls import all_values, create, poll, rpc, send_until_acked, status, voters
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import QUIET, SEED, add, running, start, stop, wait_exit, wait_state
from virtual_cluster.steps import STREAM, wait_healthy
from virtual_cluster.world import world

INTERNAL = {"cursors.stream.partitions": 2, "activity.stream.enabled": True}


class Site:
    """A cluster whose servers s1, s2 and so on have the values of `key` that a text's letters give."""

    def __init__(self, cluster, key="clustering.zone"):
        self.cluster, self.key, self.places = cluster, key, {}

    async def form(self, places, settings):
        """Start one server after the other, so that the first ones get all votes and internal streams."""
        self.settings = {"busy.polling": False} | SEED | settings
        for place in places:
            await self.add(place)
        await self.settle()

    async def add(self, place):
        add(self.cluster, name := f"s{len(self.places) + 1}")
        self.places[name] = place
        await self.start(name)

    async def start(self, *names):
        for name in names:
            self.cluster.start(name, self.settings | {self.key: self.places[name]})
        await self.cluster.wait_serving(*names)

    def servers_in(self, place):
        return [name for name in self.cluster.names if self.places[name] == place]

    @property
    def server(self):
        return running(self.cluster)[0]

    async def settle(self):
        """Wait until nothing moves, and the cluster has done what it does by itself about zones."""

        def is_settled(found):
            internal = [each for risk in found.risks for each in risk.partitions if each.stream[0] == "_"]
            busy = found.moving or found.rebalancing or found.under_replicated or found.offline
            return not (busy or internal or "majority" in {risk.cause for risk in found.risks})

        await poll(lambda: status(self.server), is_settled, 90)

    async def replicas(self):
        """Return the places of the replicas of each partition, as sorted letters."""
        return {
            (stream.name, number): "".join(sorted(self.places[each] for each in partition.replicas))
            for stream in (await rpc(self.server, "FetchMetadata")).streamMetadata
            for number, partition in stream.partitions.items()
        }

    async def risks(self):
        found = (await status(self.server)).risks
        return {risk.cause: {(each.stream, each.partition) for each in risk.partitions} for risk in found}


async def change_at_random(site, dice, streams):
    """Make one change, after which each zone still has a server."""
    cluster = site.cluster
    zone = dice.choice("abc")
    step = dice.choice(["create", "create", "partitions", "replicas", "add", "remove", "remove", "rebalance"])
    world.log(f"the next change is: {step}")
    if step == "create" or not streams:
        streams[name := f"t{len(streams)}"] = dice.randint(1, 3)
        await create(site.server, name, partitions=streams[name], replicationFactor=3)
    elif step == "partitions":
        streams[name := dice.choice(list(streams))] += 1
        await rpc(site.server, "AddPartitions", stream=name, partitions=streams[name])
    elif step == "replicas":
        name = dice.choice(list(streams))
        for factor in 4, 3:
            await rpc(site.server, "ReassignPartitions", stream=name, replication_factor=factor)
            await site.settle()
    elif step == "add" and len(site.places) < 9:
        await site.add(zone)
    elif step == "remove" and len(site.servers_in(zone)) > 1 and len(cluster.names) > 4:
        gone = dice.choice(site.servers_in(zone))
        cluster.names = tuple(cluster.others(gone))
        if dice.random() < 0.5:
            cluster.kill(gone)
            await wait_state(site.server, gone, "FENCED")
        await rpc(site.server, "RemoveBroker", broker=gone)
        await wait_state(site.server, gone, None)
        await wait_exit(cluster, gone)
    else:
        await rpc(site.server, "Rebalance")
    await site.settle()


@pytest.mark.parametrize("max_voters", ["0", pytest.param("3", marks=pytest.mark.exhaustive)])
@scenario
async def test_each_zone_is_lost_after_random_changes(cluster, max_voters):
    """No acked message is lost, every partition takes writes, and the metadata can be changed."""
    site, dice, streams, acked = Site(cluster), random.Random(random.random()), {}, {}
    counter = itertools.count()

    async def write_everywhere():
        for stream, count in streams.items():
            for number in range(count):
                value = b"%d" % next(counter)
                ack = await send_until_acked(site.server, value, stream, partition=number)
                acked.setdefault((stream, number), {})[value] = ack.offset

    await site.form(dice.sample("aabbcc", 6), INTERNAL | {"clustering.raft.max.quorum.size": max_voters})
    for zone in dice.sample("abc", 3):
        for _ in range(4):
            await change_at_random(site, dice, streams)
        assert set((await site.replicas()).values()) == {"abc"}
        await write_everywhere()
        cluster.kill(*site.servers_in(zone), power_lost=True)
        await write_everywhere()
        for (stream, number), offsets in acked.items():
            stored = await poll(lambda s=stream, n=number: all_values(site.server, s, partition=n))
            assert [stored[offset] for offset in offsets.values()] == list(offsets)
        for cursor in "wxyz":  # in both partitions
            await poll(lambda c=cursor: rpc(site.server, "SetCursor", stream="t0", cursorId=c, offset=0))
        await create(site.server, "during")
        await rpc(site.server, "DeleteStream", name="during")
        await site.start(*site.servers_in(zone))
        await site.settle()


@pytest.mark.quick
@scenario
async def test_stream_created_during_an_outage_is_named_and_repaired(cluster):
    """One of its partitions is paused, which an ordinary rebalance does not move."""
    site = Site(cluster)
    await site.form("aabc", QUIET)
    await stop(cluster, "s4")
    await create("s1", partitions=2, replicationFactor=3)
    await rpc("s1", "PauseStream", name=STREAM, partitions=[1])
    (risk,) = (await status("s1")).risks
    assert risk.advice.endswith("rebalance`, which cannot move replicas to s4 now")
    await site.start("s4")
    assert await site.risks() == {"zone_shared": {(STREAM, 0), (STREAM, 1)}}
    await rpc("s1", "Rebalance")
    await site.settle()
    assert set((await site.replicas()).values()) == {"abc"}
    assert await site.risks() == {}


@pytest.mark.parametrize("kind", ["zone", "machine"])
@scenario
async def test_server_restarts_in_another_place(cluster, kind):
    """Votes and internal streams follow by themselves, and other streams at the next rebalance."""
    site = Site(cluster, f"clustering.{kind}")
    await site.form("abcc", INTERNAL)
    await create("s1", replicationFactor=3)
    await rpc("s1", "ReassignPartitions", moves=[{"stream": STREAM, "replicas": ["s1", "s2", "s3"]}])
    await site.settle()
    await stop(cluster, "s3")
    site.places["s3"] = "a"
    await site.start("s3")
    await site.settle()
    assert sorted(site.places[name] for name in await voters("s1")) == ["a", "b", "c"]
    assert await site.risks() == {f"{kind}_shared": {(STREAM, 0)}}
    await rpc("s1", "Rebalance")
    await site.settle()
    assert set((await site.replicas()).values()) == {"abc"}


@pytest.mark.parametrize("fault", ["full disk", "full disk at the start", "no NATS"])
@scenario
async def test_unfit_server_gets_no_new_replicas_until_it_recovers(cluster, fault):
    async def held():
        return {broker.id: broker.replicas for broker in (await status("s1")).brokers}

    await cluster.form(QUIET, size=2)
    await wait_healthy(cluster)
    if fault == "full disk at the start":
        await stop(cluster, "s2")
        cluster.disks["s2"].fill()
        await start(cluster, "s2")
    else:
        cluster.disks["s2"].fill() if fault == "full disk" else cluster.lose_nats("s2")
        await trio.sleep(5)
    await create("s1", partitions=2, replicationFactor=1)
    await rpc("s1", "AddPartitions", stream=STREAM, partitions=4)
    assert not (await rpc("s1", "Rebalance")).moves
    assert await held() == {"s1": 4, "s2": 0}
    await create("s1", "both", partitions=2, replicationFactor=2)  # no other server can take these
    for number in range(2):
        await rpc("s1", "Publish", stream="both", partition=number, timeout=1)

    cluster.disks["s2"].repair()
    cluster.network.heal()
    await poll(lambda: rpc("s1", "Rebalance"), lambda response: response.moves)
    await poll(held, {"s1": 4, "s2": 4}.__eq__)
