"""Positions of consumer groups that do not fit the log any more."""

import anyio
import pytest
from calls import fresh
from client_support import both_backends, run, take

import liftbridge.client as lc


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    with deployment(
        tmp_path_factory.mktemp("server") / "server", {"cursors.stream.partitions": 1}
    ) as running:
        yield running


@both_backends
@pytest.mark.parametrize("stored", [0, 3])
def test_group_continues_at_the_end_of_a_log_that_has_lost_messages(shared, backend, stored, caplog):
    """After an unclean election, a group may have handled more than the log has."""
    name, group = fresh(), fresh("group")

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name)
            for _ in range(stored):
                await client.publish(name, b"old")
            await client.set_cursor(f"__group:{group}", name, 0, 10**9)  # `publish` must not reach it
            options = {"streams": [name], "handover": 0.01}
            async with client.consumer(group, "c", **options) as messages:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(publish, client)
                    found = [message.offset for message in await take(messages, 3)]
                    tasks.cancel_scope.cancel()
            assert found == [found[0], found[0] + 1, found[0] + 2]
            # The last one was being handled when the member left.
            assert await client.fetch_cursor(f"__group:{group}", name, 0) == found[1]
            return found[0]

    async def publish(client):
        while True:
            await client.publish(name, b"new")

    first = run(backend, scenario)
    (text,) = [text for text in caplog.messages if "has lost messages" in text]
    assert f"continues at offset {first}" in text


@both_backends
def test_new_group_gets_what_is_published_after_it_was_joined(shared, backend):
    async def scenario():
        async with lc.connect(shared.address) as client:
            for _ in range(5):
                await client.create_stream(name := fresh())
                async with client.consumer(fresh("group"), streams=[name], start="new") as messages:
                    await client.publish(name, b"first")
                    assert [message.value for message in await take(messages, 1)] == [b"first"]

    run(backend, scenario)
