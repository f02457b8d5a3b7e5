"""Full disks and failed syncs: the caller gets an error, and unsafe retries are avoided."""

import errno
import os
import resource
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from log_helpers import (
    SEGMENT_HEADER,
    descriptor_replaced,
    indexes,
    numbered,
    numbers,
    open_log,
    read_all,
    segments,
)

from liftbridge.log import LogClosedError, LogFailedError


@contextmanager
def file_size_limit(limit):
    """No file of this process can grow beyond `limit`: writes stop short there, as on a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.mark.parametrize("written", [0, 1, 79, 80, 200])
def test_short_write_is_truncated_and_log_continues(tmp_path, written):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 2))
    end = log.segments.active.end
    with file_size_limit(end + written), pytest.raises(OSError) as caught:
        log.writer.append(numbered(2, 50))
    assert caught.value.errno == errno.EFBIG
    assert caught.value.filename == str(segments(tmp_path)[0])
    assert segments(tmp_path)[0].stat().st_size == end
    assert (log.next_offset, log.failed) == (2, None)
    assert log.writer.append(numbered(2, 3)) == 2
    assert numbers(read_all(log)) == [0, 1, 2, 3, 4]
    assert log.writer.sync() == 5
    recovered = open_log(tmp_path)
    assert (recovered.next_offset, recovered.truncated_bytes) == (5, 0)
    log.close()


def test_missing_space_for_a_segment_refuses_the_append(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=200)
    log.writer.append(numbered(0, 3))
    with file_size_limit(SEGMENT_HEADER - 1), pytest.raises(OSError):
        log.writer.append(numbered(3, 3))
    assert len(segments(tmp_path)) == 1, "a segment that could not be begun leaves no file"
    assert log.failed is None
    assert log.writer.append(numbered(3, 3)) == 3
    assert len(segments(tmp_path)) == 2
    log.close()


def test_missing_space_for_an_index_is_harmless(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=200)
    log.writer.append(numbered(0, 3))
    log.writer.append(numbered(3, 3))
    with file_size_limit(100):
        assert log.writer.sync() == 6
    assert list(tmp_path.glob("*.index*")) == []
    with file_size_limit(100):
        log.close()
    with file_size_limit(100):
        log = open_log(tmp_path)
    assert numbers(read_all(log)) == list(range(6))
    log.close()
    assert len(indexes(tmp_path)) == 1


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs a device that is always full")
def test_failed_truncation_after_a_short_write_fails_the_log(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 2))
    with descriptor_replaced(log.segments.active.fileno(), "/dev/full", os.O_RDWR):
        with pytest.raises(LogFailedError) as caught:
            log.writer.append(numbered(2, 2))
    assert str(tmp_path) in str(caught.value)
    assert caught.value.__cause__.errno == errno.ENOSPC
    assert log.failed is caught.value.__cause__
    with pytest.raises(LogFailedError):
        log.writer.append(numbered(2, 2))
    with pytest.raises(LogFailedError):
        log.writer.sync()
    assert numbers(read_all(log)) == [0, 1], "what is there can still be read"
    log.close()
    recovered = open_log(tmp_path)
    assert recovered.next_offset == 2
    recovered.close()


def test_log_fails_permanently_after_a_failed_sync(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 2))
    log.writer.sync()
    log.writer.append(numbered(2, 2))
    with descriptor_replaced(log.segments.active.fileno(), "/dev/null", os.O_RDWR):
        with pytest.raises(LogFailedError, match="check the disk"):
            log.writer.sync()
    # The descriptor is good again; a second try would report success for bytes the kernel may have dropped.
    with pytest.raises(LogFailedError):
        log.writer.sync()
    with pytest.raises(LogFailedError):
        log.writer.append(numbered(4, 2))
    with pytest.raises(LogFailedError):
        log.retention.retain(10**18, 4)
    assert log.synced_offset == 2
    log.close()
    assert indexes(tmp_path) == [], "a failed log leaves no word that all was well"


def test_sync_covers_only_records_before_its_start(tmp_path, monkeypatch):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 2))
    sync_files = log.writer._sync_files

    def append_first(_, unsynced, active):
        log.writer.append(numbered(log.next_offset, 1))
        sync_files(unsynced, active)

    monkeypatch.setattr(type(log.writer), "_sync_files", append_first)
    assert log.writer.unsynced_bytes == log.size_bytes
    before = log.size_bytes
    assert log.writer.sync() == 2
    assert (log.synced_offset, log.next_offset) == (2, 3)
    assert log.writer.unsynced_bytes == log.size_bytes - before
    assert log.writer.sync() == 3
    log.close()


def test_closed_log_refuses_all_operations(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 2))
    fd = log.segments.active.fileno()
    log.close()
    with pytest.raises(OSError):
        os.fstat(fd)
    assert (log.start_offset, log.next_offset, log.synced_offset) == (0, 2, 2)
    assert log.writer.sync() == 2
    log.close()
    with pytest.raises(LogClosedError):
        log.writer.append(numbered(2, 2))
    with pytest.raises(LogClosedError):
        log.reader.read_frames(0, 2, b"")
    with pytest.raises(LogClosedError):
        log.retention.retain(0, 0)


def test_log_on_a_read_only_file_system_can_be_read(tmp_path, monkeypatch):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 3))
    log.writer.sync()
    flags = os.statvfs(tmp_path).f_flag
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=flags | os.ST_RDONLY))
    check_failed_write, active = log.writer._check_failed_write, log.segments.active

    def as_read_only(_, segment, error):
        error.errno = errno.EROFS
        check_failed_write(segment, error)

    monkeypatch.setattr(type(log.writer), "_check_failed_write", as_read_only)
    with descriptor_replaced(active.fileno(), active.path, os.O_RDONLY):  # neither a write nor a cut works
        for _ in range(2):
            with pytest.raises(OSError) as caught:
                log.writer.append(numbered(3, 1))
            assert caught.value.errno == errno.EROFS
    assert (log.failed, log.writer.sync()) == (None, 3)
    assert numbers(read_all(log)) == [0, 1, 2]
    # The failed write may have left something, so the log has to be opened again.
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=flags & ~os.ST_RDONLY))
    with pytest.raises(LogFailedError):
        log.writer.append(numbered(3, 1))
    log.close()
