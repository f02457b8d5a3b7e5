"""Programs that block the event loop keep their group membership for a limited time."""

from __future__ import annotations

import logging
import time

import anyio
import pytest
from calls import fresh
from client_support import both_backends, in_thread, on_trio, run
from harness import Server
from rounds import soak

import liftbridge.client as lc
from liftbridge.proto import api_pb2

GROUP_TIMEOUT = 5  # the watchdog thread has less than half of it for its first heartbeat


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """One server for tests that leave it as it is; its streams have names of their own."""
    config = {"cursors.stream.partitions": 1, "groups.consumer.timeout": f"{GROUP_TIMEOUT:g}s"}
    with Server(tmp_path_factory.mktemp("server") / "server", config) as running:
        yield running


async def publish(client, count):
    """A new stream with so many messages."""
    await client.create_stream(name := fresh())
    async with client.publisher(name) as publisher:
        await publisher.send_batch([b""] * count)
    return name


def removals(server):
    return server.log.count("was silent for")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("count", "seconds", "backend"),
    [(100, 0.06, "trio"), (2, None, "asyncio"), *soak([], [(100, 0.06, "asyncio"), (2, None, "trio")])],
)
def test_member_with_a_blocking_handler_keeps_its_membership(shared, backend, count, seconds, caplog):
    """The handler blocks briefly at each message, or until the client logs a warning."""

    def blocked():
        return [each.getMessage() for each in caplog.records if "blocked the event loop" in each.msg]

    async def scenario():
        before = removals(shared)
        async with lc.connect(shared.address) as client:
            name = await publish(client, count)
            handled = []
            async with client.consumer(fresh("g"), streams=[name], start="earliest") as messages:
                async for message in messages:
                    handled.append(message.offset)
                    while seconds is None and len(blocked()) < len(handled):
                        time.sleep(0.01)
                    time.sleep(seconds or 0)
                    if len(handled) == count:
                        break
        assert handled == list(range(count))
        assert removals(shared) == before

    with caplog.at_level(logging.WARNING, "liftbridge.client"):
        run(backend, scenario)
    assert len(blocked()) == (count if seconds is None else 0)
    assert all("test_client_blocked.py" in text for text in blocked())


@on_trio
def test_member_blocked_beyond_the_timeout_is_removed(shared, backend, caplog):
    async def scenario():
        before = removals(shared)
        async with lc.connect(shared.address, options=lc.Options(blocked_timeout=0.5)) as client:
            name = await publish(client, 1)
            async with client.consumer(fresh("g"), streams=[name], start="earliest") as messages:
                await anext(messages)
                while removals(shared) == before:
                    time.sleep(0.1)

    with caplog.at_level(logging.WARNING, "liftbridge.client"):
        run(backend, scenario)
    assert "blocked_timeout" in caplog.text


@both_backends
def test_removed_member_rejoins_after_its_handled_messages(shared, backend, caplog):
    def remove(group, member, instance):
        request = api_pb2.LeaveConsumerGroupRequest(groupId=group, consumerId=member, instance=instance)
        shared.api().LeaveConsumerGroup(request, timeout=30)

    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await publish(client, 20)
            group = fresh("g")
            async with client.consumer(
                group, "m", streams=[name], start="earliest", checkpoint_interval=0
            ) as messages:
                handled = [(await anext(messages)).offset for _ in range(10)]
                assert await client.fetch_cursor(f"__group:{group}", name) < 0  # nothing is handled
                await in_thread(remove, group, "m", messages._member.membership.instance)
                while "has removed this member" not in caplog.text or not messages.assignments:
                    await anyio.sleep(0.01)
                handled += [(await anext(messages)).offset for _ in range(10)]
            assert handled == list(range(20))

    with caplog.at_level(logging.WARNING, "liftbridge.client"):
        run(backend, scenario)


@both_backends
@pytest.mark.parametrize("kind", ["subscription", "consumer"])
def test_buffered_messages_do_not_starve_other_tasks(shared, backend, kind):
    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await publish(client, 500)
            if kind == "consumer":
                reading = client.consumer(fresh("g"), streams=[name], start="earliest")
            else:
                reading = client.subscribe(name, start="earliest")
            async with reading as messages, anyio.create_task_group() as tasks:
                turns = []

                async def other():
                    while True:
                        turns.append(None)
                        await anyio.sleep(0)

                await anext(messages)
                tasks.start_soon(other)
                for _ in range(10):
                    before = len(turns)
                    time.sleep(0.005)
                    await anext(messages)
                    assert len(turns) > before
                tasks.cancel_scope.cancel()
            # A time-out that expires while a message is handled lets no other one through.
            handled = 0
            if kind == "subscription":
                async with client.subscribe(name, start="earliest") as messages:
                    with anyio.CancelScope() as scope:
                        async for _ in messages:
                            handled += 1
                            if handled == 20:
                                scope.deadline = anyio.current_time() + 0.01
                                time.sleep(0.03)
                    assert scope.cancelled_caught and handled == 20
                    assert (await anext(messages)).offset == 20  # none is lost

    run(backend, scenario)
