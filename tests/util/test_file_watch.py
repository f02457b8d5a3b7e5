"""Files that are replaced in the ways that people and programs do it."""

import math
import os

import pytest
import trio
import trio.testing

from liftbridge.util import file_watch
from liftbridge.util.file_watch import FileChangeWatcher


def write_in_place(path):
    path.write_text("new text")


def rename_over(path):
    new = path.with_name("new")
    new.write_text("new")
    os.utime(new, ns=(path.stat().st_atime_ns, path.stat().st_mtime_ns))
    new.replace(path)


def remove(path):
    path.unlink()


def exchange_link(path):
    (path.parent / "..2").mkdir()
    (path.parent / "..2" / "file").write_text("old")
    (path.parent / "..new").symlink_to("..2")
    (path.parent / "..new").replace(path.parent / "..data")


@pytest.fixture(name="path")
def _path(tmp_path):
    """A file behind the links that Kubernetes makes."""
    (tmp_path / "..1").mkdir()
    (tmp_path / "..1" / "file").write_text("old")
    (tmp_path / "..data").symlink_to("..1")
    (tmp_path / "file").symlink_to("..data/file")
    return tmp_path / "file"


@pytest.mark.parametrize("change", [write_in_place, rename_over, remove, exchange_link])
async def test_each_way_to_replace_a_file_is_noticed_once(path, change, autojump_clock):
    watch = FileChangeWatcher([path])
    change(path)
    await watch.wait_changed()
    watch.record_states()
    with trio.move_on_after(10 * file_watch.POLL_INTERVAL) as waiting:
        await watch.wait_changed()
    assert waiting.cancelled_caught


async def test_file_is_left_alone_while_it_is_written(tmp_path, autojump_clock):
    path = tmp_path / "file"
    path.write_text("")
    watch = FileChangeWatcher([path])

    async def write_slowly():
        with path.open("w") as file:
            for _ in range(20):
                await trio.sleep(file_watch.POLL_INTERVAL / 2)
                file.write("a line\n")
                file.flush()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write_slowly)
        await watch.wait_changed()
        assert len(path.read_text().splitlines()) == 20


async def test_nothing_wakes_up_without_files(nursery):
    nursery.start_soon(FileChangeWatcher([]).wait_changed)
    await trio.testing.wait_all_tasks_blocked()
    assert trio.lowlevel.current_statistics().seconds_to_next_deadline == math.inf
