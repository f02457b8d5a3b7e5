"""Streamed output keeps its order, and a slow reader does not block the event loop."""

import os

import pytest
import trio
import trio.testing

from liftbridge.cli.common.output import CommandOutput

pytestmark = pytest.mark.quick


async def test_small_and_large_writes_reach_a_file_in_order(tmp_path):
    parts = [b"a", b"b" * 100_000, b"c"]
    with (tmp_path / "out").open("wb") as file:
        output = CommandOutput(as_json=False, descriptor=file.fileno())
        for part in parts:
            await output.stream(part)
    assert (tmp_path / "out").read_bytes() == b"".join(parts)


async def test_small_write_to_a_full_pipe_lets_other_tasks_run():
    reading, writing = os.pipe()
    async with trio.lowlevel.FdStream(reading) as reader, trio.lowlevel.FdStream(writing):
        capacity = os.write(writing, bytes(16 << 20))
        received = b""
        async with trio.open_nursery() as tasks:
            tasks.start_soon(CommandOutput(as_json=False, descriptor=writing).stream, b"last")
            await trio.testing.wait_all_tasks_blocked()
            while not received.endswith(b"last"):
                received += await reader.receive_some()
    assert received == bytes(capacity) + b"last"
