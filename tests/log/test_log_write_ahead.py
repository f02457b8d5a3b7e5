"""The ring of the write-ahead log, and what is read from a damaged one."""

import errno
import os
import shutil
import tracemalloc
from contextlib import closing

import pytest
from disk.write_ahead import CAPACITY, Server
from log_helpers import STREAM, Record, batch, numbered, numbers, read_all

from liftbridge.log import DiskBandwidthThrottle, LogOptions, write_ahead
from liftbridge.log.write_ahead_file import identity_of, read_content

PAGE = 4096


@pytest.fixture
def server(tmp_path):
    with closing(Server(tmp_path)) as server:
        for partition in range(2):
            server.open(partition)
        server.write_ahead.renew()
        yield server


def write_frame(server, size=20):
    """Append to both logs, and return how many of them the frame has taken."""
    ring = server.write_ahead.open_ring()
    for log in server.logs.values():
        log.writer.append(numbered(log.next_offset, 1, size))
    copied = ring.begin_frame([log.writer for log in server.logs.values()])
    return len(ring.end_frame(copied, 0))


def stored(server):
    return (server.root / "write-ahead").read_bytes()


def parse(server, data):
    """Return the damage of a file with these bytes, and the pieces of its logs."""
    (server.root / "other").write_bytes(data)
    content = read_content(server.root / "other", server.manifest.write_ahead_id)
    return content.damage, {identity: list(content.pieces(identity)) for identity in content.logs}


def copy_without_messages(server, target):
    """Copy the directory as a power failure could leave it, with the messages only in the ring."""
    shutil.copytree(server.root, target)
    for segment in target.rglob("*.log"):
        os.truncate(segment, PAGE)
    return target


def test_full_ring_takes_no_frame_until_its_logs_are_synced(server):
    assert [write_frame(server) for _ in range(CAPACITY // PAGE)] == [2] * 14 + [0] * 2
    for log in server.write_ahead.open_ring().take_overdue():
        log.sync()
    assert write_frame(server) == 2


def test_log_keeps_its_file_open_until_its_segment_is_synced(server):
    write_frame(server)
    writer = server.logs[0].writer
    assert writer.synced_offset == 1 and not writer.release_descriptor()
    writer.sync()
    assert writer.release_descriptor()


def test_only_an_interrupted_write_explains_a_missing_frame(server):
    """Nineteen frames have wrapped around, so the pages 0 to 2 have the newest ones."""
    for _ in range(19):
        for log in server.logs.values():
            log.writer.sync()
        assert write_frame(server) == 2
    data = stored(server)
    harmless = []
    for page in range(CAPACITY // PAGE):
        start, flipped = PAGE * (1 + page), bytearray(data)
        flipped[start + 100] ^= 1
        assert parse(server, flipped)[0]
        if not parse(server, data[:start] + bytes(PAGE) + data[start + PAGE :])[0]:
            harmless.append(page)
    assert harmless == [2, 3, 4]


def test_frames_are_found_without_the_header(server):
    write_frame(server)
    data = stored(server)
    damage, logs = parse(server, bytes(PAGE) + data[PAGE:])
    assert damage and len(logs) == 2 and logs == parse(server, data)[1]


@pytest.mark.parametrize("bad_pages", [[2], range(100)], ids=["one page", "all pages"])
def test_unreadable_page_is_damage_but_a_failing_disk_is_an_error(server, monkeypatch, bad_pages):
    def failing_pread(fd, length, position):
        if any(position < (page + 1) * PAGE and page * PAGE < position + length for page in bad_pages):
            raise OSError(errno.EIO, "bad sector")
        return pread(fd, length, position)

    for _ in range(3):
        write_frame(server)
    pread, arguments = os.pread, (server.root / "write-ahead", server.manifest.write_ahead_id)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", failing_pread)
        if len(bad_pages) > 1:
            with pytest.raises(OSError, match="bad sector"):
                read_content(*arguments)
        else:
            content = read_content(*arguments)
            assert content.damage and len(list(content.pieces(identity_of((STREAM, 0))))) == 2


def test_entries_that_are_overwritten_after_the_scan_are_left_out(server):
    write_frame(server)
    content = read_content(server.root / "write-ahead", server.manifest.write_ahead_id)
    assert not content.has_grown()
    for _ in range(CAPACITY // PAGE):
        for log in server.logs.values():
            log.writer.sync()
        write_frame(server)
    identity = identity_of((STREAM, 0))
    assert content.has_grown() and not list(content.pieces(identity)) and content.changed == {identity}


def test_replay_does_not_load_the_file(tmp_path):
    capacity, rounds = 32 << 20, 450
    with closing(Server(tmp_path / "data", capacity)) as server:
        for partition in range(2):
            server.open(partition, LogOptions())
        server.write_ahead.renew()
        assert all(write_frame(server, 30_000) == 2 for _ in range(rounds))
        copy = copy_without_messages(server, tmp_path / "copy")
    with closing(Server(copy)) as server:
        tracemalloc.start()
        try:
            server.write_ahead.clear()
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak < capacity // 4
        assert all(server.open(partition, LogOptions()).next_offset == rounds for partition in range(2))


@pytest.mark.parametrize("lack", ["function", "EOPNOTSUPP", "EINVAL", "imitated"])
def test_ring_works_without_fallocate(tmp_path, monkeypatch, lack):
    def posix_fallocate(fd, _, size):
        if lack != "imitated":
            raise OSError(getattr(errno, lack), "not supported")
        os.pread(fd, 1, 0)  # as glibc does
        os.pwrite(fd, bytes(size - PAGE), PAGE)

    monkeypatch.setattr(os, "posix_fallocate", posix_fallocate, raising=False)
    if lack == "function":
        monkeypatch.delattr(os, "posix_fallocate")
    with closing(Server(tmp_path / "data")) as server:
        for partition in range(2):
            server.open(partition)
        server.write_ahead.renew()
        assert write_frame(server) == 2 and len(stored(server)) == PAGE + CAPACITY
        copy = copy_without_messages(server, tmp_path / "copy")
    with closing(Server(copy)) as server:
        assert numbers(read_all(server.open(0))) == [0] and not server.write_ahead.damage


@pytest.mark.parametrize("other_log", ["intact", "failing"])
def test_erasure_clears_the_file_although_no_segment_has_the_message(server, monkeypatch, other_log):
    def replay_unless_failing(directory, key, pieces):
        if key[1] == 1:
            raise OSError(errno.EIO, "bad sector")
        return replay(directory, key, pieces)

    path, log, replay = server.root / "write-ahead", server.logs[0], write_ahead.replay
    log.writer.append(batch([Record(b"1 Old Street", 1)]))
    write_frame(server)
    log.retention.drop_before(log.next_offset)
    assert log.start_offset == 2 and b"Old Street" in path.read_bytes()
    with monkeypatch.context() as patch:
        if other_log == "failing":
            patch.setattr(server.logs[1].writer._state, "failed", OSError(errno.EIO, "bad sector"))
            patch.setattr(write_ahead, "replay", replay_unless_failing)
        log.erasure.erase([0], DiskBandwidthThrottle(0))
    assert path.exists() == (other_log == "failing")
    assert not any(b"Old Street" in each.read_bytes() for each in server.root.rglob("*") if each.is_file())
    if other_log == "failing":
        damage, logs = parse(server, path.read_bytes())
        assert not damage and list(logs) == [identity_of((STREAM, 1))]


def test_erasure_succeeds_only_once_a_torn_frame_is_gone(server, tmp_path_factory, monkeypatch):
    """The frame has its log's only entry, and the failing replay of another log keeps the file."""

    def fail(*_):
        raise OSError(errno.EIO, "bad sector")

    ring = server.write_ahead.open_ring()
    for partition, value in (1, b"other"), (0, b"1 Old Street".ljust(2000)):
        server.logs[partition].writer.append(batch([Record(value, 1)]))
        assert ring.end_frame(ring.begin_frame([server.logs[partition].writer]), 0)
    copy = shutil.copytree(server.root, tmp_path_factory.mktemp("copy"), dirs_exist_ok=True)
    with (copy / "write-ahead").open("r+b") as file:
        os.pwrite(file.fileno(), bytes(512), 2 * PAGE + 1024)
    with closing(Server(copy)) as restarted, monkeypatch.context() as failing:
        failing.setattr(write_ahead, "replay", lambda _, key, __: key[1] == 0 or fail())
        with monkeypatch.context() as patch:
            patch.setattr(write_ahead, "replace_log_file", fail)
            log = restarted.open(0)
            with pytest.raises(OSError, match="bad sector"):
                log.erasure.erase([0], DiskBandwidthThrottle(0))
        log.erasure.erase([0], DiskBandwidthThrottle(0))
        assert not any(b"Old Street" in each.read_bytes() for each in copy.rglob("*") if each.is_file())
        assert list(parse(server, (copy / "write-ahead").read_bytes())[1]) == [identity_of((STREAM, 1))]
