"""Publishes go to the leader of their partition, and through any server when that does not work.

Clients reach each of three real servers through a relay, which shows the way of each message.
"""

from __future__ import annotations

import contextlib
import itertools

import anyio
import pytest
from calls import TIMEOUT, create, fresh, read_all
from client_support import in_thread, on_asyncio, run
from harness import Server
from relay import Relay
from servers import NO_FAILOVER, Servers

import liftbridge.client as lc
from liftbridge.client._connections import leaders

# No timeout of an ack or of a connection helps: a client that waits for one fails the test.
PATIENT = lc.Options(ack_timeout=10 * TIMEOUT, retry_timeout=10 * TIMEOUT, connect_timeout=10 * TIMEOUT)
both_ways = pytest.mark.parametrize("way", ["publish", "publisher"])


class Cluster:
    def __init__(self, servers: Servers, relays: dict[str, Relay]) -> None:
        self.servers = servers
        self.relays = relays

    def connect(self):
        return lc.connect(self.relays["s0"].address, options=PATIENT)

    def took(self, value: bytes) -> set[str]:
        """The servers that got a message from a client."""
        return {name for name, relay in self.relays.items() if value in relay.requests}

    async def stream(self, client, *leaders: str) -> str:
        await client.create_stream(name := fresh(), partitions=len(leaders), replication_factor=3)
        for partition, leader in enumerate(leaders):
            await self.elect(name, leader, partition)
        return name

    async def elect(self, name: str, leader: str, partition: int = 0) -> None:
        """Change the leader, as an operator with another client does."""
        async with lc.connect(self.servers[0].address) as operator:
            # Otherwise the controller may move the leadership back to the preferred leader at any time.
            replicas = (leader, *(each for each in self.relays if each != leader))
            await operator.cluster.reassign([lc.Move(name, partition, replicas)])
            await operator.cluster.elect(name, [partition], leader=leader)
        while (await in_thread(self.servers.leader_of, name, partition)).server_id != leader:
            await anyio.sleep(0.01)

    def stored(self, name: str, partition: int = 0) -> list[bytes]:
        api = self.servers.leader_of(name, partition).api()
        return [message.value for message in read_all(api, name, partition)]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        relays = {f"s{number}": stack.enter_context(Relay()) for number in range(3)}
        config = {
            **NO_FAILOVER,
            "external.addresses": [f"{name}={relay.address}" for name, relay in relays.items()],
            "streams.sync.policy": "never",
        }
        yield Cluster(stack.enter_context(Servers(tmp_path_factory.mktemp("cluster"), 3, config)), relays)


@pytest.fixture
def cluster(running, monkeypatch):
    for name in ("_REFRESH_INTERVAL", "_FIRST_BACKOFF", "_PING_INTERVAL"):
        monkeypatch.setattr(leaders, name, getattr(leaders, name) / 5)
    for name, relay in running.relays.items():
        relay.server = running.servers.named(name).address
        relay.admit()
        relay.requests.clear()
    return running


class Traffic:
    """Messages to one partition. A publisher always has some in flight."""

    def __init__(self, cluster: Cluster, client, name: str, publisher=None, partition: int = 0) -> None:
        self._cluster, self._client, self._name = cluster, client, name
        self._publisher, self._partition = publisher, partition
        self._values = (b"<%d %d>" % (partition, number) for number in itertools.count())
        self.sent: list[bytes] = []

    async def step(self) -> set[str]:
        """Publish, and return the servers that got the last message that has an ack."""
        values = list(itertools.islice(self._values, 1 if self._publisher is None else 10))
        self.sent += values
        await anyio.sleep(0.02)
        if self._publisher is None:
            await self._client.publish(self._name, values[0], ack_policy=lc.AckPolicy.ALL)
        else:
            first = await self._publisher.send(values[0], partition=self._partition)
            await anyio.lowlevel.checkpoint()
            for value in values[1:]:
                await self._publisher.send(value, partition=self._partition)
            await first
        return self._cluster.took(values[0])

    async def until_through(self, server: str) -> None:
        while await self.step() != {server}:
            pass

    async def check(self) -> None:
        if self._publisher is not None:
            await self._publisher.flush()
        assert await in_thread(self._cluster.stored, self._name, self._partition) == self.sent


@contextlib.asynccontextmanager
async def traffic(cluster, client, name, way):
    """Traffic that has to be stored once and in order."""
    async with contextlib.AsyncExitStack() as stack:
        publisher = None
        if way == "publisher":
            publisher = await stack.enter_async_context(client.publisher(name, ack_policy=lc.AckPolicy.ALL))
        messages = Traffic(cluster, client, name, publisher)
        yield messages
        await messages.check()


@pytest.mark.parametrize(("way", "backend"), [("publish", "asyncio"), ("publisher", "trio")])
def test_messages_go_to_the_leader_and_follow_a_change(cluster, way, backend):
    async def scenario():
        async with cluster.connect() as client:
            name = await cluster.stream(client, "s1")
            async with traffic(cluster, client, name, way) as messages:
                await messages.until_through("s1")
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(cluster.elect, name, "s2")
                    await messages.until_through("s2")

    run(backend, scenario)


@on_asyncio
def test_publisher_sends_each_partition_to_its_leader_and_leaves_only_the_lost_one(
    cluster, backend, monkeypatch
):
    monkeypatch.setattr(leaders, "_PING_TIMEOUT", TIMEOUT)  # a busy machine is no fault of the other leader

    async def scenario():
        async with cluster.connect() as client:
            name = await cluster.stream(client, "s1", "s2")
            async with client.publisher(name, ack_policy=lc.AckPolicy.ALL) as publisher:
                one, other = (Traffic(cluster, client, name, publisher, number) for number in range(2))
                await one.until_through("s1")
                await other.until_through("s2")
                cluster.relays["s1"].cut(refuse=True)
                await one.until_through("s0")
                assert await other.step() == {"s2"}
                await one.check()
                await other.check()
                assert all(len(cluster.took(value)) == 1 for value in other.sent)

    run(backend, scenario)


@both_ways
@pytest.mark.parametrize("fault", ["refused", "silent", "acks lost"])
def test_messages_go_through_any_server_while_the_leader_is_unreachable(cluster, way, fault):
    async def scenario():
        relay = cluster.relays["s1"]
        async with cluster.connect() as client:
            name = await cluster.stream(client, "s1")
            async with traffic(cluster, client, name, way) as messages:
                await messages.until_through("s1")
                if fault == "refused":
                    relay.cut(refuse=True)
                else:
                    relay.forget(ignore=True) if fault == "silent" else relay.lose_answers()
                while "s0" not in await messages.step():
                    pass
                if fault == "refused":
                    relay.admit()
                    await messages.until_through("s1")

    run("asyncio", scenario)


@both_ways
def test_client_behind_one_proxy_waits_for_no_other_address(cluster, way):
    async def scenario():
        for server in ("s1", "s2"):
            cluster.relays[server].forget(ignore=True)
        async with cluster.connect() as client:
            name = await cluster.stream(client, "s1")
            async with traffic(cluster, client, name, way) as messages:
                for number in range(10):
                    if number == 5:
                        cluster.relays["s0"].cut()
                    assert await messages.step() == {"s0"}

    run("trio", scenario)


def test_other_cluster_at_the_address_of_the_leader_gets_no_message(cluster, tmp_path, caplog):
    async def scenario():
        async with cluster.connect() as client:
            name = await cluster.stream(client, "s1")
            await in_thread(create, other.api(), name)
            async with traffic(cluster, client, name, "publish") as messages:
                while "does not have this stream" not in caplog.text:
                    assert await messages.step() == {"s0"}
                assert await messages.step() == {"s0"}

    caplog.set_level("DEBUG", "liftbridge.client")
    with Server(tmp_path / "other", {"clustering.server.id": "s1"}) as other:
        cluster.relays["s1"].server = other.address
        run("asyncio", scenario)


def test_message_with_an_ack_does_not_overtake_those_without(cluster):
    async def scenario():
        async with cluster.connect() as client:
            name = await cluster.stream(client, "s1")
            async with traffic(cluster, client, name, "publish") as messages:
                await messages.until_through("s1")
                await client.publish(name, b"<no ack>", ack_policy=lc.AckPolicy.NONE)
                messages.sent.append(b"<no ack>")
                assert await messages.step() == cluster.took(b"<no ack>") == {"s0"}

    run("asyncio", scenario)
