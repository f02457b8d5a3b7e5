"""The client leaves a server that is silent or cut off, and stays with one that is only quiet.

Tests in which a limit must not expire are in tests/virtual/test_virtual_client_silence.py.
"""

from __future__ import annotations

import contextlib
import re
import socket
from types import SimpleNamespace

import anyio
import grpc
import pytest
from calls import TIMEOUT, create, publish, refused
from client_support import in_thread, on_asyncio, on_trio, run, take
from cluster import STREAM, Cluster
from harness import Server
from ports import free_port
from proxies import NGINX, documented, running
from relay import Relay

import liftbridge.client as lc
from liftbridge.client._connections.addresses import AddressRotation
from liftbridge.proto import api_pb2
from liftbridge.protocol.heartbeats import HEARTBEAT, HEARTBEAT_HEADER

IMPATIENT = lc.Options(keepalive_interval=0.1, keepalive_timeout=1.0, timeout=TIMEOUT)
LONGER_THAN_THE_LIMIT = 1.5  # seconds for which a test keeps quiet


@pytest.fixture(name="server", scope="module")
def _server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("silence"), {"cursors.stream.partitions": 1}) as server:
        yield server


def behind_proxy(address):
    return SimpleNamespace(address=address, config={"http.listen": ""})


@contextlib.contextmanager
def nginx_before(address, directory):
    with running(documented(NGINX)[0], free_port(), [behind_proxy(address)], directory) as proxy:
        yield proxy


@pytest.fixture(name="proxied")
def _proxied(server, tmp_path):
    """nginx, and the relay between it and the server. After `forget`, the server's machine seems dead."""
    with Relay(server.address) as relay, nginx_before(relay.address, tmp_path) as address:
        yield SimpleNamespace(address=address, relay=relay)


@pytest.fixture(name="resolves")
def _resolves(monkeypatch):
    """Sets the IP addresses of every name."""

    def set_addresses(*addresses):
        async def resolve(host, port, **_):
            return [(0, 0, 0, "", (address, port)) for address in addresses]

        monkeypatch.setattr(anyio, "getaddrinfo", resolve)

    return set_addresses


def test_only_a_subscription_that_asks_gets_heartbeats(server):
    api = server.api()
    request = api_pb2.SubscribeRequest(stream=create(api))
    plain = api.Subscribe(request, timeout=TIMEOUT)
    asking = api.Subscribe(request, timeout=TIMEOUT, metadata=[(HEARTBEAT_HEADER, "1")])
    assert next(plain) == next(asking) == api_pb2.Message()
    assert (HEARTBEAT_HEADER, "100") in asking.initial_metadata()
    assert next(asking) == next(asking) == api_pb2.Message(offset=-1) == api_pb2.Message.FromString(HEARTBEAT)
    publish(api, request.stream, b"first")
    assert next(plain).value == b"first"
    plain.cancel()
    asking.cancel()
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "milliseconds"):
        next(api.Subscribe(request, timeout=TIMEOUT, metadata=[(HEARTBEAT_HEADER, "5s")]))


@on_asyncio
def test_subscriptions_leave_a_dead_machine_behind_a_proxy(server, proxied, backend):
    stream = create(server.api())

    async def scenario():
        async with (
            lc.connect(proxied.address, options=IMPATIENT) as client,
            contextlib.AsyncExitStack() as stack,
        ):
            readers = [
                await stack.enter_async_context(client.subscribe(stream, **how))
                for how in ({}, {"keys": [b"key"]}, {"start": "earliest"})
            ]
            proxied.relay.forget()
            await in_thread(publish, server.api(), stream, b"after", key=b"key")
            for reader in readers:
                assert [each.value for each in await take(reader, 1)] == [b"after"]
                assert reader.faults

    run(backend, scenario)


@on_trio
def test_worker_leaves_a_dead_machine_behind_a_proxy(server, proxied, backend):
    stream = create(server.api())
    options = lc.Options(keepalive_timeout=2.0, timeout=TIMEOUT)

    async def scenario():
        async with lc.connect(proxied.address, options=options) as client:
            async with client.queue(stream, group="workers") as jobs:
                proxied.relay.forget()
                await in_thread(publish, server.api(), stream, b"after")
                job = await anext(jobs)
                assert job.value == b"after"
                await job.done()

    run(backend, scenario)


@on_trio
def test_lookup_that_a_proxy_sends_to_a_dead_machine_is_repeated(server, proxied, backend):
    stream = create(server.api())

    async def scenario():
        async with lc.connect(proxied.address, options=IMPATIENT) as client:
            await client.set_cursor("page", stream, 0, 7)
            proxied.relay.forget()  # nginx keeps its idle connections to the server
            assert await client.fetch_cursor("page", stream, 0) == 7

    run(backend, scenario)


def test_subscription_opens_although_a_proxy_sends_every_second_call_to_a_frozen_server(server, tmp_path):
    stream = create(server.api())
    publish(server.api(), stream, b"first")
    config = re.sub(r".*10\.0\.0\.3.*\n", "", documented(NGINX)[0])

    async def scenario():
        async with lc.connect(address, options=IMPATIENT) as client:
            async with client.subscribe(stream, start="earliest") as reader:
                assert (await anext(reader)).value == b"first"

    with socket.create_server(("127.0.0.1", 0)) as frozen:
        backends = [behind_proxy(server.address), behind_proxy(f"127.0.0.1:{frozen.getsockname()[1]}")]
        with running(config, free_port(), backends, tmp_path) as address:
            run("trio", scenario)


def test_heartbeats_pass_through_a_proxy(server, proxied):
    request = api_pb2.SubscribeRequest(stream=create(server.api())).SerializeToString()
    with grpc.insecure_channel(proxied.address) as channel:
        subscribe = channel.unary_stream("/proto.API/Subscribe")
        call = subscribe(request, timeout=TIMEOUT, metadata=[(HEARTBEAT_HEADER, "100")])
        assert [next(call) for _ in range(3)] == [b"", HEARTBEAT, HEARTBEAT]


def test_quiet_partition_of_a_server_without_heartbeats_raises_no_alarm(server, tmp_path, monkeypatch):
    async def scenario():
        async with lc.connect(address, options=IMPATIENT) as client, client.subscribe(stream) as reader:
            with anyio.move_on_after(LONGER_THAN_THE_LIMIT):
                pytest.fail(f"{await anext(reader)} was never published")
            await client.publish(stream, b"late")
            assert ((await anext(reader)).value, reader.faults) == (b"late", 0)

    # Our server does not know this header, just as the original server does not know the real one.
    monkeypatch.setattr("liftbridge.client._connections.connection.HEARTBEAT_HEADER", "unknown-header")
    with nginx_before(server.address, tmp_path) as address:
        stream = create(server.api())
        run("trio", scenario)


@on_asyncio
def test_frozen_server_at_the_first_address_of_a_name_is_passed_over(server, resolves, backend):
    port = int(server.address.rpartition(":")[2])
    resolves("127.0.0.2", "127.0.0.1")

    async def scenario():
        async with lc.connect(
            f"logs.test:{port}", options=lc.Options(connect_timeout=1.0, timeout=TIMEOUT)
        ) as client:
            assert list((await client.metadata()).brokers) == [server.server_id]

    with socket.create_server(("127.0.0.2", port)):  # its kernel accepts connections, and nothing answers
        run(backend, scenario)


@pytest.mark.parametrize("alias", [False, True])
@pytest.mark.parametrize("method", ["Subscribe", "FetchPartitionMetadata"])
def test_cut_off_server_that_names_itself_as_leader_is_not_asked_again(resolves, method, alias):
    resolves("127.0.0.1")

    async def scenario():
        first = cluster.nodes["a"]
        async with lc.connect(f"logs.test:{first.port}" if alias else first.address) as client:
            first.stale_leader, cluster.leader = "a", "b"
            cluster.refusals["a", method] = grpc.StatusCode.UNAVAILABLE
            if method == "Subscribe":
                async with client.subscribe(STREAM, start=9, stop=9) as messages:
                    assert [each.offset async for each in messages] == [9]
            else:
                await client.partition(STREAM)
            assert cluster.calls[-1] == ("b", method)

    with Cluster() as cluster:
        run("trio", scenario)


def test_connection_through_a_balancer_to_a_cut_off_server_is_replaced():
    async def scenario():
        async with lc.connect(balancer.address) as client:
            cluster.nodes["a"].stale_leader, cluster.leader = "a", "b"
            cluster.refusals["a", "Subscribe"] = grpc.StatusCode.UNAVAILABLE
            balancer.server = cluster.nodes["b"].address
            async with client.subscribe(STREAM, start=9, stop=9) as messages:
                assert [each.offset async for each in messages] == [9]

    with Cluster() as cluster, Relay(cluster.nodes["a"].address) as balancer:
        for node in cluster.nodes.values():
            node.port = int(balancer.address.rpartition(":")[2])  # the port that it advertises
        run("trio", scenario)


def test_failures_that_are_reported_together_do_not_lead_back_to_the_same_server():
    rotation = AddressRotation(["a", "b", "c"])
    for _ in range(3):
        rotation.avoid("a")
    rotation.update(["a", "c", "b", "d"])
    assert rotation.ordered == ["b", "c", "a", "d"]
