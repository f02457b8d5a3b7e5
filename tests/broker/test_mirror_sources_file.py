"""Calls that create mirrors at the same time all see a source that was just added to the file."""

import threading

import trio
from trio.testing import wait_all_tasks_blocked

from liftbridge.broker.mirrors import sources


async def test_refresh_waits_for_one_that_is_reading_the_file(tmp_path, monkeypatch):
    path = tmp_path / "sources.yaml"
    path.write_text("")
    registry = sources.MirrorSourceRegistry(path)
    await registry.load()
    path.write_text("new:\n  servers: ['127.0.0.1:9292']\n")
    read_sources, reading, may_read = sources.read_sources, trio.Event(), threading.Event()

    def read_slowly(path):
        trio.from_thread.run_sync(reading.set)
        may_read.wait()
        return read_sources(path)

    async def find():
        await registry.refresh()
        assert registry.find("new").servers == ("127.0.0.1:9292",)

    monkeypatch.setattr(sources, "read_sources", read_slowly)
    async with trio.open_nursery() as calls:
        try:
            calls.start_soon(find)
            await reading.wait()
            calls.start_soon(find)
            await wait_all_tasks_blocked(0.01)
        finally:
            may_read.set()
