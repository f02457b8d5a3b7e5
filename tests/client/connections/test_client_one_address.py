"""Clients read from leaders directly if they can, and otherwise through the server that they reach.

The servers advertise relays, which a test can cut and which show the way of each request. The address
`balancer` is advertised for all servers, and leads to the first one.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys

import pytest
import released
from calls import TIMEOUT, create, fresh, publish, publish_many
from client_support import in_thread, run, take
from harness import Server
from mirroring import wait_copied, write_sources
from operating import Operator
from relay import Relay
from servers import NO_FAILOVER, Servers, described, until

import liftbridge.client as lc
from liftbridge.client._connections import relays
from liftbridge.proto import api_pb2

NAMES = "s0", "s1", "s2"


class Cluster:
    def __init__(self, servers, ways):
        self.servers, self.ways = servers, ways
        self.api = servers[0].api()

    def stream(self, leader, replicas=1):
        """A stream with the messages a and b. With one replica, only its leader has them."""
        name = create(self.api, replicationFactor=replicas)
        self.move(name, leader, NAMES if replicas == 3 else [leader])
        publish_many(self.api, name, [b"a", b"b"], ackPolicy=api_pb2.ALL)
        return name

    def move(self, name, leader, replicas=NAMES):
        operator = Operator(self.servers[0])
        if set(described(self.api, name).replicas) != set(replicas):
            operator.ReassignPartitions(moves=[{"stream": name, "replicas": replicas}])
            until(lambda: set(described(self.api, name).replicas) == set(replicas))
        until(lambda: leader in described(self.api, name).isr)
        operator.ElectLeaders(stream=name, leader=leader)
        until(lambda: self.servers.leader_of(name).server_id == leader)

    def subscribed_at(self):
        return {name for name, way in self.ways.items() if b"/Subscribe" in way.requests}

    def forget_requests(self):
        for way in self.ways.values():
            way.requests.clear()


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        ways = {name: stack.enter_context(Relay()) for name in (*NAMES, "balancer")}
        external = [f"{name}={ways[name].address}" for name in NAMES]
        external += [f"*={ways['s0'].address}", f"*={ways['balancer'].address}"]
        config = {**NO_FAILOVER, "external.addresses": external, "cursors.stream.partitions": 3}
        servers = stack.enter_context(Servers(tmp_path_factory.mktemp("cluster"), 3, config))
        for name, way in ways.items():
            way.server = servers.named(name.replace("balancer", "s0")).address
        yield Cluster(servers, ways)


@pytest.fixture
def cluster(running):
    for way in running.ways.values():
        way.admit()
    running.forget_requests()
    return running


async def use_everything(client, name):
    async with client.subscribe(name, start="earliest") as messages:
        assert [message.value for message in await take(messages, 2)] == [b"a", b"b"]
    assert (await client.partition(name, 0)).newest_offset == 1
    async with client.consumer(fresh("g"), streams=[name], start="earliest") as messages:
        assert [message.value for message in await take(messages, 2)] == [b"a", b"b"]
    async with client.queue(name, group="workers") as jobs:
        for job in await take(jobs, 2):
            await job.done()


@pytest.mark.parametrize(("fault", "backend"), [("refuses", "trio"), ("drops packets", "asyncio")])
def test_client_works_when_advertised_addresses_are_unreachable(cluster, backend, fault, monkeypatch):
    name = cluster.stream("s1")
    monkeypatch.setattr(relays, "_DIRECT_CONNECT_TIMEOUT", 0.2)
    for server in ("s1", "s2"):
        way = cluster.ways[server]
        way.cut(refuse=True) if fault == "refuses" else way.forget(ignore=True)

    async def scenario():
        async with lc.connect(cluster.ways["s0"].address) as client:
            await use_everything(client, name)
            async with client.subscribe(name, start="earliest", read_replica=True) as messages:
                assert len(await take(messages, 2)) == 2

    run(backend, scenario)
    assert cluster.subscribed_at() == {"s0"}


def test_subscription_follows_the_leader_to_its_own_address(cluster, monkeypatch):
    monkeypatch.setattr(relays, "_DIRECT_CONNECT_TIMEOUT", TIMEOUT)  # a starved leader is still reachable
    name = cluster.stream("s1", replicas=3)
    cluster.ways["s1"].cut(refuse=True)

    async def scenario():
        connecting = lc.connect(cluster.ways["s0"].address)
        async with connecting as client, client.subscribe(name, start="earliest") as messages:
            await take(messages, 2)
            assert cluster.subscribed_at() == {"s0"}
            for leader in ("s2", "s0"):  # first from a relayed call, then from a direct one
                cluster.forget_requests()
                await in_thread(cluster.move, name, leader)
                await in_thread(publish, cluster.api, name, leader.encode(), ackPolicy=api_pb2.ALL)
                assert (await take(messages, 1))[0].value == leader.encode()
                assert leader in cluster.subscribed_at()

    run("asyncio", scenario)


RELEASED_PROGRAM = """
import asyncio, sys
from liftbridge.client import connect

async def main(address, name):
    async with connect(address) as client:
        await client.publish(name, b"c")
        async with client.subscribe(name, start="latest") as messages:
            print((await anext(messages)).value.decode())
        async with client.consumer(name, streams=[name], start="earliest") as messages:
            print((await anext(messages)).value.decode())
        async with client.queue(name, group="workers") as jobs:
            job = await anext(jobs)
            print(job.value.decode())
            await job.done()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_released_client_works_through_one_address(cluster):
    environment = released.environment(released.LATEST)
    command = [sys.executable, "-c", RELEASED_PROGRAM, cluster.ways["balancer"].address, cluster.stream("s2")]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.stdout.split() == ["c", "a", "a"], done.stderr
    assert cluster.subscribed_at() == {"balancer"}


def test_metadata_can_be_requested_from_a_leader(cluster):
    name = cluster.stream("s1")
    request, asking = api_pb2.FetchMetadataRequest(streams=[name]), [("liftbridge-leader-of", "0")]
    (answer,) = cluster.api.FetchMetadata(request, metadata=asking, timeout=TIMEOUT).streamMetadata
    assert (answer.partitions[0].newestOffset, described(cluster.api, name).newestOffset) == (1, -1)


def test_mirror_gets_the_ends_of_its_source_from_the_leader(cluster, tmp_path):
    name = cluster.stream("s1")
    config = write_sources(tmp_path / "sources.yaml", eu={"servers": [cluster.ways["balancer"].address]})
    with Server(tmp_path / "target", config) as target:
        Operator(target).CreateMirror(stream=name, source="eu")
        wait_copied(target, name, 2)
        publish(cluster.api, name, b"c")
        (promoted,) = Operator(target).PromoteMirror(stream=name, catch_up_ms=1000 * int(TIMEOUT)).partitions
        assert promoted.last_offset == 2
