"""Publishers use constant memory, and a refused message does not affect others."""

from __future__ import annotations

import ctypes
import sys

import anyio
import pytest
from calls import fresh
from client_support import both_backends, on_asyncio, run
from harness import Server

import liftbridge.client as lc

pytestmark = pytest.mark.quick

LIMIT = 20_000


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    """One server for tests that leave it as it is; its streams have names of their own."""
    with deployment(tmp_path_factory.mktemp("server") / "server") as running:
        yield running


@pytest.fixture(scope="module")
def strict(tmp_path_factory):
    """A server that ends calls with longer requests than usual clients expect."""
    with Server(tmp_path_factory.mktemp("strict") / "server", {"limits.request.max.bytes": LIMIT}) as running:
        yield running


async def stored(client, name):
    async with client.subscribe(name, start="earliest", stop="latest") as messages:
        return [message.value async for message in messages]


@both_backends
@pytest.mark.parametrize("at_least_once", [False, True])
def test_oversized_message_does_not_affect_the_rest_of_a_batch(shared, backend, at_least_once):
    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name := fresh())
            values = [b"%d" % number for number in range(20)]
            values[5] = bytes(1_100_000)  # too large for NATS
            values[10] = bytes(5_000_000)  # and for the server, which ends the call
            async with client.publisher(name, at_least_once=at_least_once) as publisher:
                futures = await publisher.send_batch(values)
                for number in (5, 10):
                    with pytest.raises(lc.MessageTooLargeError, match="split it"):
                        await futures[number]
            for value in (values[5], values[10]):
                with pytest.raises(lc.MessageTooLargeError):
                    await client.publish(name, value, at_least_once=at_least_once)
            assert await stored(client, name) == [value for value in values if len(value) < 10]

    run(backend, scenario)


@both_backends
def test_low_message_limit_of_a_server_costs_one_call(strict, backend):
    """Messages in flight lose their acks, and are sent again once."""

    async def scenario():
        async with lc.connect(strict.address) as client:
            await client.create_stream(name := fresh())
            values = [b"%d" % number for number in range(20)]
            values[10] = bytes(LIMIT + 1)
            async with client.publisher(name, at_least_once=True) as publisher:
                futures = await publisher.send_batch(values)
                with pytest.raises(lc.MessageTooLargeError):
                    await futures[10]
            found = await stored(client, name)
            assert set(found) == {value for value in values if len(value) < 10}
            assert len(found) <= 2 * len(set(found))

    run(backend, scenario)


@both_backends
def test_concurrent_senders_wait_for_space_and_for_flush(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name, max_in_flight=2) as publisher:

                async def send():
                    for _ in range(20):
                        await publisher.send(b"")
                    await publisher.flush()

                async with anyio.create_task_group() as tasks:
                    for _ in range(10):
                        tasks.start_soon(send)
            assert (await client.partition(name)).newest_offset == 199

    run(backend, scenario)


class Mallinfo(ctypes.Structure):
    """The result of mallinfo2 in glibc."""

    _fields_ = (
        *((name, ctypes.c_size_t) for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd")),
        *((name, ctypes.c_size_t) for name in ("usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")),
    )


def allocated() -> int:
    """Bytes that this process has allocated and not freed, in Python and C."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = Mallinfo
    found = mallinfo()
    return found.uordblks + found.hblkhd


GLIBC = sys.platform == "linux" and hasattr(ctypes.CDLL(None), "mallinfo2")


@pytest.mark.skipif(not GLIBC, reason="asks glibc for the memory in use")
@on_asyncio
def test_publisher_releases_the_memory_of_acked_messages(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name := fresh())
            async with client.publisher(name) as publisher:
                sizes = []
                for _ in range(4):
                    for _ in range(10_000):
                        await publisher.send(bytes(1_000), key=b"key", headers={"name": b"value"})
                    await publisher.flush()
                    sizes.append(allocated())
            # 10 MB were sent between two measurements.
            assert max(sizes[1:]) - sizes[0] < 3_000_000, sizes

    run(backend, scenario)


@both_backends
def test_an_unknown_ack_policy_is_refused_with_the_known_ones(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name := fresh())
            refused = pytest.raises(ValueError, match=r"AckPolicy\.ALL, AckPolicy\.NONE, not 'all'")
            with refused:
                await client.publish(name, b"", ack_policy="all")
            with refused:
                await client.publish_to_subject(name, b"", ack_policy="all")
            with refused:
                await client.publisher(name, ack_policy="all").__aenter__()
            assert await client.publish_to_subject(name, b"", ack_policy=int(lc.AckPolicy.NONE)) is None
            assert await client.publish(name, b"", ack_policy="1") is not None  # as from the environment

    run(backend, scenario)


@both_backends
def test_text_instead_of_bytes_is_refused(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name := fresh())
            with pytest.raises(TypeError, match="the value of a message must be bytes, not str"):
                await client.publish(name, "text")
            with pytest.raises(TypeError, match="the key of a message must be bytes, not int"):
                await client.publish_to_subject(name, b"", key=7)
            async with client.publisher(name) as publisher:
                with pytest.raises(TypeError, match="the header 'b' of a message must be bytes, not str"):
                    await publisher.send(b"", headers={"a": b"1", "b": "2"})
                await publisher.send(b"good")
            async with client.subscribe(name, start="earliest", stop="latest") as messages:
                (message,) = [message async for message in messages]
            assert message.value == b"good"
            assert message.headers.keys() == {"subject", "reply"}

    run(backend, scenario)


@both_backends
def test_a_name_instead_of_a_list_is_refused(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            for call in (client.metadata, client.cluster.streams, client.cluster.contents):
                with pytest.raises(TypeError, match=r"write \['orders'\]"):
                    await call("orders")
            with pytest.raises(TypeError, match=r"write \['orders'\]"):
                async with client.consumer("billing", streams="orders"):
                    pass

    run(backend, scenario)
