"""Calls that the server has executed, but whose response was lost."""

from __future__ import annotations

import anyio
import pytest
from calls import TIMEOUT, fresh, partition_metadata, read_all
from client_support import both_backends, in_thread, on_asyncio, on_trio, run
from harness import Server
from relay import Relay
from waiting import until

import liftbridge.client as lc
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.proto import api_pb2

# What is lost is told by the connection that breaks, not by a time-out.
OPTIONS = lc.Options(timeout=TIMEOUT, ack_timeout=TIMEOUT)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """One server for tests that leave it as it is; its streams have names of their own."""
    config = {"cursors.stream.partitions": 1}
    with Server(tmp_path_factory.mktemp("server") / "server", config) as running:
        yield running


@pytest.fixture
def relay(shared):
    with Relay(shared.address) as running:
        yield running


@pytest.fixture
def earlier(monkeypatch):
    """As if the server were the original Liftbridge, which stores a message again that is sent again."""

    async def takes_numbers(_) -> bool:
        return False

    monkeypatch.setattr(RpcRouter, "takes_numbers", takes_numbers)


def exists(api, name) -> bool:
    response = api.FetchMetadata(api_pb2.FetchMetadataRequest(streams=[name]), timeout=30)
    return response.streamMetadata[0].error == api_pb2.StreamMetadata.OK


async def answered_in_vain(relay, carried_out, call):
    """Make a call whose first response is lost, and return its result."""
    outcome = []

    async def work():
        try:
            outcome.append(await call)
        except lc.LiftbridgeError as error:
            outcome.append(error)

    relay.lose_answers()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(work)
        await in_thread(until, carried_out)
        relay.cut()
    return outcome[0]


@on_asyncio
def test_missing_stream_after_a_lost_answer_counts_as_deleted(shared, relay, backend):
    api = shared.api()

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())
            call = client.delete_stream(name)
            assert await answered_in_vain(relay, lambda: not exists(api, name), call) is None

    run(backend, scenario)


@on_trio
def test_error_for_existing_stream_mentions_the_lost_answer(shared, relay, backend):
    api = shared.api()

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            call = client.create_stream(name := fresh())
            error = await answered_in_vain(relay, lambda: exists(api, name), call)
            assert type(error) is lc.StreamExistsError
            assert "may have created it" in str(error)

    run(backend, scenario)


@both_backends
def test_message_whose_ack_is_lost_is_stored_once(shared, relay, backend):
    api = shared.api()

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())

            def stored() -> bool:
                return partition_metadata(api, name).newestOffset >= 0

            assert (await answered_in_vain(relay, stored, client.publish(name, b"one"))).offset == 0
            assert (await client.publish(name, b"two")).offset == 1
            assert [m.value for m in await in_thread(read_all, api, name)] == [b"one", b"two"]

    run(backend, scenario)


@both_backends
def test_messages_of_a_publisher_whose_acks_are_lost_are_stored_once_and_in_order(shared, relay, backend):
    api = shared.api()
    values = [b"%d" % number for number in range(100)]

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name) as publisher:
                await (await publisher.send(b"first"))
                relay.lose_answers()
                futures = await publisher.send_batch(values)
                await in_thread(until, lambda: partition_metadata(api, name).newestOffset == 100)
                relay.cut(refuse=True)
                while publisher._pipeline.has_call:
                    await anyio.sleep(0.01)
                futures.append(await publisher.send(b"new"))
                relay.admit()
                assert [(await future).offset for future in futures] == list(range(1, 102))
            stored = [m.value for m in await in_thread(read_all, api, name)]
            assert stored == [b"first", *values, b"new"]

    run(backend, scenario)


@pytest.mark.parametrize(("way", "backend"), [("publish", "trio"), ("publisher", "asyncio")])
def test_connection_that_a_firewall_has_dropped_is_replaced(shared, relay, way, backend):
    options = lc.Options(ack_timeout=0.6, retry_timeout=10 * TIMEOUT, keepalive_interval=10 * TIMEOUT)

    async def scenario():
        async with lc.connect(relay.address, options=options) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name) as publisher:
                for value in (b"before", b"after"):
                    await (client.publish(name, value) if way == "publish" else await publisher.send(value))
                    relay.forget()
        return name

    assert [m.value for m in read_all(shared.api(), run(backend, scenario))] == [b"before", b"after"]


def test_message_behind_a_cancelled_one_is_not_taken_for_it(shared, relay):
    api = shared.api()

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())
            await client.publish(name, b"first")
            relay.lose_answers()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(client.publish, name, b"cancelled")
                await in_thread(until, lambda: partition_metadata(api, name).newestOffset == 1)
                tasks.cancel_scope.cancel()
            relay.cut()
            assert (await client.publish(name, b"next")).offset == 2

    run("asyncio", scenario)


def test_publisher_that_is_left_by_an_exception_warns_of_messages_without_acks(relay, caplog):
    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())
            relay.lose_answers()
            async with client.publisher(name) as publisher:
                await publisher.send_batch([b"one", b"two"])
                raise InterruptedError

    with pytest.raises(InterruptedError):
        run("asyncio", scenario)
    assert caplog.text.count("2 messages have no ack and may be lost") == 1


@on_asyncio
def test_earlier_server_gets_a_message_once_without_at_least_once(shared, relay, earlier, backend):
    api = shared.api()

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())

            def stored() -> bool:
                return partition_metadata(api, name).newestOffset >= 0

            error = await answered_in_vain(relay, stored, client.publish(name, b"one"))
            assert type(error) is lc.UnknownOutcomeError
            assert (await client.publish(name, b"two")).offset == 1
            assert [m.value for m in await in_thread(read_all, api, name)] == [b"one", b"two"]

    run(backend, scenario)


@on_trio
def test_earlier_server_gets_each_message_of_a_publisher_once_without_at_least_once(
    shared, relay, earlier, backend
):
    api = shared.api()

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name) as publisher:
                await (await publisher.send(b"zero"))
                relay.lose_answers()
                futures = await publisher.send_batch([b"one", b"two"])
                await in_thread(until, lambda: partition_metadata(api, name).newestOffset == 2)
                relay.cut()
                for future in futures:
                    with pytest.raises(lc.UnknownOutcomeError, match="its ack was lost"):
                        await future
                assert (await (await publisher.send(b"three"))).offset == 3
            values = [m.value for m in await in_thread(read_all, api, name)]
            assert values == [b"zero", b"one", b"two", b"three"]

    run(backend, scenario)


@on_asyncio
def test_messages_resent_to_an_earlier_server_keep_their_order_before_new_ones(
    shared, relay, earlier, backend
):
    api = shared.api()
    values = [b"%d" % number for number in range(10)]

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name, at_least_once=True) as publisher:
                await (await publisher.send(b"first"))
                relay.lose_answers()
                futures = await publisher.send_batch(values)
                await in_thread(until, lambda: partition_metadata(api, name).newestOffset == 10)
                relay.cut(refuse=True)
                while publisher._pipeline.has_call:
                    await anyio.sleep(0.01)
                futures.append(await publisher.send(b"new"))
                relay.admit()
                assert [(await future).offset for future in futures] == list(range(11, 22))
            stored = [m.value for m in await in_thread(read_all, api, name)]
            assert stored == [b"first", *values, *values, b"new"]

    run(backend, scenario)


@on_trio
def test_member_joins_despite_a_lost_answer(shared, relay, backend):
    api = shared.api()
    group = fresh("g")

    def joined() -> bool:
        response = api.FetchMetadata(api_pb2.FetchMetadataRequest(streams=["-"], groups=[group]), timeout=30)
        return response.groupMetadata[0].error == api_pb2.ConsumerGroupMetadata.OK

    async def scenario():
        async with lc.connect(relay.address, options=OPTIONS) as client:
            await client.create_stream(name := fresh())
            await client.publish(name, b"one")
            consuming = client.consumer(group, streams=[name], start="earliest")
            consumer = await answered_in_vain(relay, joined, consuming.__aenter__())
            assert (await anext(consumer)).value == b"one"
            await consuming.__aexit__(None, None, None)

    run(backend, scenario)
