"""The ring of the write-ahead log, and what is read from a damaged one."""

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest
from disk.write_ahead import CAPACITY, Server
from log_helpers import STREAM, numbered

from liftbridge.log.write_ahead_file import identity_of, parse_content, read_content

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
    return (server.root / "write-ahead").read_bytes(), server.manifest.write_ahead_id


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
    data, file_id = stored(server)
    harmless = []
    for page in range(CAPACITY // PAGE):
        start, flipped = PAGE * (1 + page), bytearray(data)
        flipped[start + 100] ^= 1
        assert parse_content(bytes(flipped), file_id).damage
        if not parse_content(data[:start] + bytes(PAGE) + data[start + PAGE :], file_id).damage:
            harmless.append(page)
    assert harmless == [2, 3, 4]


def test_frames_are_found_without_the_header(server):
    write_frame(server)
    data, file_id = stored(server)
    content = parse_content(bytes(PAGE) + data[PAGE:], file_id)
    assert content.damage and content.logs == parse_content(data, file_id).logs


@pytest.mark.parametrize("bad_pages", [[2], range(100)], ids=["one page", "all pages"])
def test_unreadable_page_is_damage_but_a_failing_disk_is_an_error(server, monkeypatch, bad_pages):
    def fail(*_):
        raise OSError(errno.EIO, "bad sector")

    for _ in range(3):
        write_frame(server)
    pread, arguments = os.pread, (server.root / "write-ahead", server.manifest.write_ahead_id)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", fail)
        patch.setattr(os, "pread", lambda *read: fail() if read[2] // PAGE in bad_pages else pread(*read))
        if len(bad_pages) > 1:
            with pytest.raises(OSError, match="bad sector"):
                read_content(*arguments)
        else:
            content = read_content(*arguments)
            assert content.damage and len(content.logs[identity_of((STREAM, 0))]) == 2
