"""Programs that block the event loop keep their group membership for a limited time."""

from __future__ import annotations

import logging
import time

import anyio
import pytest
from calls import fresh
from client_support import both_backends, in_thread, on_asyncio, run

import liftbridge.client as lc
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    """One server for tests that leave it as it is; its streams have names of their own."""
    config = {"cursors.stream.partitions": 1}
    with deployment(tmp_path_factory.mktemp("server") / "server", config) as running:
        yield running


async def publish(client, count):
    """A new stream with so many messages."""
    await client.create_stream(name := fresh())
    async with client.publisher(name) as publisher:
        await publisher.send_batch([b""] * count)
    return name


@on_asyncio
@pytest.mark.one_address
def test_blocked_member_keeps_its_membership_and_reports_where_it_blocks(shared, backend, caplog):
    """The warning comes after the group's timeout. test_virtual_client_silence.py has the other cases."""

    async def scenario():
        async with lc.connect(shared.address) as client:
            name = await publish(client, 2)
            async with client.consumer(fresh("g"), streams=[name], start="earliest") as messages:
                assert (await anext(messages)).offset == 0
                records = caplog.records
                while not records:
                    time.sleep(0.01)
                assert (await anext(messages)).offset == 1

    with caplog.at_level(logging.WARNING, "liftbridge.client"):
        run(backend, scenario)
    (warning,) = caplog.messages
    assert "blocked the event loop" in warning
    assert "test_client_blocked.py" in warning
    assert "was silent for" not in shared.log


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
                await in_thread(remove, group, "m", messages._session.instance)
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
