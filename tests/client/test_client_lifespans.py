"""Context managers of the client can be entered and left by different tasks."""

from __future__ import annotations

import threading

import anyio
import pytest
from calls import fresh
from client_support import both_backends, run

import liftbridge.client as lc
from liftbridge.client._util.background import BackgroundTaskGroup, ScopedTask


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    """One server for tests that leave it as it is; its streams have names of their own."""
    config = {"cursors.stream.partitions": 1}
    with deployment(tmp_path_factory.mktemp("server") / "server", config) as running:
        yield running


async def in_task(work, *args):
    """Run something in a task that ends with it."""
    result = []

    async def main():
        result.append(await work(*args))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(main)
    return result[0]


@both_backends
def test_context_managers_can_be_left_by_another_task(shared, backend):
    async def scenario():
        connecting = lc.connect(shared.address)
        client = await in_task(connecting.__aenter__)
        await in_task(client.create_stream, name := fresh())
        publishing = client.publisher(name)
        publisher = await in_task(publishing.__aenter__)
        ack = await (await in_task(publisher.send, b"one"))
        assert ack.offset == 0
        consuming = client.consumer("g", streams=[name], start="earliest")
        consumer = await in_task(consuming.__aenter__)
        assert (await in_task(anext, consumer)).value == b"one"
        for block in (consuming, publishing, connecting):
            await in_task(block.__aexit__, None, None, None)
        with pytest.raises(lc.ClientClosedError):
            await client.publish(name, b"two")

    threads = threading.active_count()
    run(backend, scenario)
    assert not [each for each in threading.enumerate() if each.name.startswith("heartbeats")], threads


@both_backends
def test_timeout_around_connect_closes_the_client(shared, backend):
    async def scenario():
        with anyio.CancelScope() as scope:
            async with lc.connect(shared.address):
                scope.deadline = anyio.current_time() + 0.05
                await anyio.sleep_forever()
        assert scope.cancelled_caught
        with anyio.CancelScope() as scope:
            scope.cancel()
            async with lc.connect(shared.address):
                pytest.fail("it was cancelled before")
        assert scope.cancelled_caught

    run(backend, scenario)


@both_backends
def test_exception_of_a_background_task_is_raised_at_block_exit(backend):
    async def fail():
        raise KeyError("mine")

    async def scenario():
        async with BackgroundTaskGroup() as tasks:
            with pytest.raises(KeyError, match="mine"):
                async with ScopedTask(tasks, fail):
                    await anyio.wait_all_tasks_blocked()
        with pytest.raises(lc.ClientClosedError):
            tasks.start_soon(fail)

    run(backend, scenario)


OTHER_LOOP = "belongs to another event loop"


@both_backends
def test_other_event_loop_is_refused(shared, backend):
    async def use(client, name):
        calls = (client.metadata(), client.publish(name, b""), anext(aiter_of(client, name)))
        for call in calls:
            with pytest.raises(lc.ClientClosedError, match=OTHER_LOOP):
                await call

    async def aiter_of(client, name):
        async with client.subscribe(name) as messages:
            async for message in messages:
                yield message

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name := fresh())
            await anyio.to_thread.run_sync(run, backend, use, client, name)
            assert (await client.publish(name, b"")).offset == 0

    run(backend, scenario)


@both_backends
def test_client_of_an_event_loop_that_has_ended_is_refused(shared, backend):
    connecting = lc.connect(shared.address)
    client = run(backend, connecting.__aenter__)
    with pytest.raises(lc.ClientClosedError, match=OTHER_LOOP):
        run(backend, client.metadata)
    run(backend, connecting.__aexit__, None, None, None)
