"""`create_stream(..., exist_ok=True)` with a stream that exists."""

from datetime import timedelta

import anyio
import pytest
from calls import fresh
from client_support import both_backends, run

import liftbridge.client as lc


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server") / "server") as running:
        yield running


@both_backends
def test_same_stream_is_created_once(shared, backend, caplog):
    name = fresh()
    settings = {"partitions": 2, "retention_max_age": timedelta(hours=1), "compression": "lz4"}

    async def scenario():
        async with lc.connect(shared.address) as client:
            assert await client.create_stream(name, f"{name}.x", exist_ok=True, **settings)
            ack = await client.publish(name, b"one")
            assert not await client.create_stream(name, f"{name}.x", exist_ok=True, **settings)
            assert (await client.publish(name, b"two")).offset == ack.offset + 1

    run(backend, scenario)
    assert not caplog.messages


def test_differences_are_named_and_change_nothing(shared, caplog):
    name = fresh()

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name, retention_max_messages=5)
            assert not await client.create_stream(
                name, partitions=3, retention_max_messages=7, min_isr=1, exist_ok=True
            )
            assert len((await client.stream(name)).partitions) == 1

    run("asyncio", scenario)
    (text,) = caplog.messages
    assert f"{name!r} exists" in text
    assert "partitions: 1, not 3" in text
    assert "retention_max_messages: 5, not 7" in text
    assert "min_isr" not in text


def test_other_subject_is_an_error(shared):
    name = fresh()

    async def scenario():
        async with lc.connect(shared.address) as client:
            await client.create_stream(name, "one.subject")
            with pytest.raises(lc.StreamExistsError, match=r"'one\.subject', not 'another'"):
                await client.create_stream(name, "another", exist_ok=True)

    run("asyncio", scenario)


def test_several_programs_start_at_the_same_time(shared):
    name = fresh()
    results = []

    async def start():
        async with lc.connect(shared.address) as client:
            results.append(await client.create_stream(name, partitions=4, exist_ok=True))
            await client.publish(name, b"", partition=3)

    async def scenario():
        async with anyio.create_task_group() as tasks:
            for _ in range(8):
                tasks.start_soon(start)

    run("asyncio", scenario)
    assert sorted(results) == [False] * 7 + [True]


def test_existing_stream_needs_all_subjects_and_may_have_more(shared, caplog):
    name = fresh()
    a, b = f"{name}.a", f"{name}.b"

    async def scenario():
        async with lc.connect(shared.address) as client:
            assert await client.create_stream(name, [a, b])
            assert not await client.create_stream(name, [b, a], exist_ok=True)
            assert not caplog.records
            assert not await client.create_stream(name, a, exist_ok=True)
            assert f"it records {a!r} and {b!r}" in caplog.text
            with pytest.raises(lc.StreamExistsError, match="not 'c'"):
                await client.create_stream(name, [a, "c"], exist_ok=True)

    run("trio", scenario)
