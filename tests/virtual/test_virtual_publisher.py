"""A publisher with default options keeps going on a slow link, behind a balancer and without a partition."""

from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest
import trio
from virtual_cluster.network import PORTS, as_stream
from virtual_cluster.scenarios import scenario
from virtual_cluster.sockets import HOST
from virtual_cluster.steps import STREAM, elect, wait_healthy, within

import liftbridge.client as lc

PORT = 8000
ADDRESS = f"{HOST}:{PORT}"
BEHIND_BALANCER = {"external.addresses": f"*={ADDRESS}"}


@asynccontextmanager
async def balancer(cluster, rate=1e9):
    """Pass new connections to the server `target`. Together they upload `rate` bytes per second."""
    state = SimpleNamespace(target="s1", uploaded=0)
    uplink = trio.StrictFIFOLock()

    async def carry(source, target, is_upload):
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while data := await source.receive_some(2048):
                if is_upload:
                    state.uploaded += len(data)
                    async with uplink:
                        await trio.sleep(len(data) / rate)
                await target.send_all(data)
        await target.aclose()

    async def serve(near):
        async with as_stream(await cluster.network.connect(PORTS[state.target])) as far:
            tasks.start_soon(carry, far, near, False)
            await carry(near, far, True)

    async with trio.open_nursery() as tasks:
        await tasks.start(trio.serve_listeners, serve, [cluster.network.listen(PORT)])
        yield state
        tasks.cancel_scope.cancel()


@pytest.mark.sample("3-200-1000-ALL", "1-1-300000-ALL", "1-400-1000-NONE")
@pytest.mark.parametrize(
    ("servers", "count", "size", "policy"),
    [
        (1, 800, 1000, "ALL"),
        (3, 200, 1000, "ALL"),
        (1, 1, 300_000, "ALL"),
        (1, 400, 1000, "NONE"),
    ],
)
@scenario
async def test_slow_link_carries_each_message_once(cluster, servers, count, size, policy):
    await cluster.form(BEHIND_BALANCER, size=servers)
    async with balancer(cluster, rate=20_000) as link, lc.connect(ADDRESS) as client:
        await client.create_stream(STREAM)
        async with client.publisher(STREAM, ack_policy=lc.AckPolicy[policy]) as publisher:
            await publisher.send_batch([bytes(size)] * count)
        assert publisher.maybe_lost == 0
        assert (await client.publish(STREAM, b"")).offset == count
        assert link.uploaded < 1.1 * count * size


@scenario
async def test_message_with_a_call_of_its_own_gets_its_answer_over_a_slow_link(cluster):
    await cluster.form(BEHIND_BALANCER, size=1)
    async with balancer(cluster, rate=100_000), lc.connect(ADDRESS) as client:
        await client.create_stream(STREAM)
        async with client.publisher(STREAM) as publisher:
            with pytest.raises(lc.MessageTooLargeError, match="max_payload"):
                await (await publisher.send(bytes(1_100_000)))


@scenario
async def test_acks_of_later_messages_do_not_postpone_a_timeout(cluster):
    await cluster.form(BEHIND_BALANCER)
    async with balancer(cluster), lc.connect(ADDRESS) as client:
        await client.create_stream(STREAM, partitions=3, replication_factor=1)
        led_by = {each.leader: each.id for each in (await client.stream(STREAM)).partitions.values()}
        async with client.publisher(STREAM, ack_timeout=2) as publisher:
            cluster.pause("s3")
            lost = await publisher.send(b"", partition=led_by["s3"])
            with within(2.5, "the message times out"):
                while not lost.done:
                    await trio.sleep(0.1)
                    await publisher.send(bytes(10_000), partition=led_by["s1"])
            with pytest.raises(lc.AckTimeoutError):
                await lost


@scenario
async def test_publisher_leaves_a_server_without_nats(cluster):
    await cluster.form(BEHIND_BALANCER)
    await wait_healthy(cluster)
    async with balancer(cluster) as link, lc.connect(ADDRESS) as client:
        await client.create_stream(STREAM, replication_factor=3)
        await elect(client, "s2")
        async with client.publisher(STREAM) as publisher:
            for _ in range(3):  # until it has a call to the leader's address too
                await publisher.send(b"")
                await trio.sleep(1)
            cluster.lose_nats("s1")
            link.target = "s2"
            for offset in range(3, 13):
                await trio.sleep(1)
                with within(5, "the message is acked"):
                    assert (await (await publisher.send(b""))).offset == offset


@pytest.mark.sample
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("route", ["direct", "balancer"])
@scenario
async def test_round_robin_goes_on_without_an_offline_partition(cluster, fault, route):
    await cluster.form(BEHIND_BALANCER if route == "balancer" else {})
    await wait_healthy(cluster)
    address = ADDRESS if route == "balancer" else cluster.addresses("s1")[0]
    async with balancer(cluster), lc.connect(address) as client:
        await client.create_stream(STREAM, partitions=3, replication_factor=1)
        (offline,) = [
            each.id for each in (await client.stream(STREAM)).partitions.values() if each.leader == "s3"
        ]
        async with client.publisher(STREAM, partitioner=lc.RoundRobin(), max_in_flight=100) as publisher:
            await publisher.send_batch([b""] * 300)
            await publisher.flush()
            getattr(cluster, fault)("s3")
            with within(15, "the other partitions get their messages"):
                futures = await publisher.send_batch([bytes(1000)] * 1000)
                for future in futures:
                    if future.partition != offline:
                        await future
            limit = lc.Options().publisher_retry_timeout + 10
            with (
                within(limit, "the stranded messages fail"),
                pytest.raises(lc.RpcError, match="nobody leads"),
            ):
                await publisher.flush()
            (cluster.start if fault == "kill" else cluster.resume)("s3")
            await wait_healthy(cluster)
            await trio.sleep(lc.Options().metadata_interval)
            assert {(await each).partition for each in await publisher.send_batch([b""] * 3)} == {0, 1, 2}
