"""The limit for open files: idle logs release their descriptors and reopen them when needed."""

import gc
import os
import tempfile
import threading
from collections import OrderedDict
from pathlib import Path

import pytest
import search_path
from disk.torture import ROUNDS
from harness import run_python
from log_helpers import (
    MEMORY,
    PREFIX,
    SHARED,
    STREAM,
    messages,
    numbered,
    open_log,
    read_all,
    segments,
    shared_with,
)

from liftbridge.log import Log, LogFailedError, LogOptions, MasterKeyring
from liftbridge.log.encryption_keys import MasterKey
from liftbridge.log.open_files import MAX_EVICTION_ATTEMPTS

LOGS = 50
# As many partitions as one server is to carry, and about 3 KiB of memory each; few of them in the short form.
MANY = 100_000 if ROUNDS > 1 else 2_000


@pytest.fixture
def few(monkeypatch):
    """Limits the number of logs with open files to five."""
    gc.collect()  # logs that other tests have left must not close their files while this one counts
    # Logs that stay open until the process ends, as in fuzz targets, do not count.
    monkeypatch.setattr(SHARED.open_files, "_queue", OrderedDict())
    monkeypatch.setattr(SHARED.open_files, "capacity", 5)
    return 5


def descriptors() -> int:
    """Count open regular files. Threads that earlier tests have left may close sockets at any time."""
    return sum(Path("/dev/fd", name).is_file() for name in os.listdir("/dev/fd"))


def asleep(log: Log) -> bool:
    return log.segments.active.fileno() < 0


def values(log: Log) -> list[bytes]:
    return [message.value for message in read_all(log)]


def test_number_of_open_descriptors_is_limited(tmp_path, few):
    before = descriptors()
    logs = [open_log(tmp_path / str(number)) for number in range(LOGS)]
    assert len(SHARED.open_files) == few
    assert descriptors() == before + few
    for turn in range(3):
        for log in logs:
            assert log.writer.append(numbered(turn, 1)) == turn
            log.writer.sync()
    for log in logs:
        assert values(log) == [b"%d:" % n + b"x" * 20 for n in range(3)]
    assert descriptors() <= before + few
    for log in logs:
        log.close()
    assert not len(SHARED.open_files)
    assert descriptors() == before
    reopened = open_log(tmp_path / "0")
    assert reopened.scanned_bytes == 0, "the index that a close leaves knows everything"
    assert len(values(reopened)) == 3
    reopened.close()


def test_unsynced_log_keeps_its_descriptor_until_the_sync(tmp_path, few):
    logs = [open_log(tmp_path / str(number)) for number in range(few + 2)]
    for log in logs:
        log.writer.append(numbered(0, 1))
        assert not log.writer.release_descriptor()
    assert len(SHARED.open_files) == few + 2, "all have been appended to, and none was synced"
    SHARED.open_files.sync_waiting()
    assert len(SHARED.open_files) <= few
    resting = [log for log in logs if asleep(log)]
    assert len(resting) >= 2
    for log in resting:
        assert log.synced_offset == 1
    for log in logs:
        assert len(values(log)) == 1
        log.close()


def test_reopened_logs_exceed_the_limit_by_at_most_half(tmp_path, few):
    logs = [open_log(tmp_path / str(number)) for number in range(20)]
    for log in logs[:few]:
        log.writer.append(numbered(0, 1))
    for log in logs[few:]:
        log.writer.append(numbered(0, 1))
        assert len(SHARED.open_files) <= few + few // 2
    for log in logs:
        assert len(values(log)) == 1
        log.close()


def test_recently_used_logs_keep_their_descriptors(tmp_path, few):
    busy = [open_log(tmp_path / f"busy-{number}") for number in range(few - 1)]
    idle = []
    for number in range(MAX_EVICTION_ATTEMPTS * 4):
        for log in busy:
            log.writer.append(numbered(number, 1))
            log.writer.sync()
        idle.append(open_log(tmp_path / str(number)))
        assert not any(map(asleep, busy))
        assert sum(map(asleep, idle)) == number, "all but the newest"
    for log in busy + idle:
        log.close()


def test_dropped_log_leaves_the_queue(tmp_path, few):
    log = open_log(tmp_path)
    assert len(SHARED.open_files) == 1
    del log
    gc.collect()
    assert not len(SHARED.open_files)


def test_nonblocking_read_does_not_open_the_file(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 3))
    log.writer.sync()
    assert log.writer.release_descriptor()
    assert log.writer.release_descriptor(), "it is at rest already"
    for read in (log.reader.read_frames, log.reader.read_frames_reverse):
        with pytest.raises(BlockingIOError):
            read(2, 3, PREFIX, nowait=True) if read == log.reader.read_frames else read(
                2, 0, PREFIX, nowait=True
            )
    assert asleep(log)
    assert [message.offset for message in messages(log.reader.read_frames(1, 3, PREFIX)[0])] == [1, 2]
    assert not asleep(log)
    assert log.reader.read_frames(1, 3, PREFIX, nowait=True)[0]
    log.close()


def test_all_operations_work_on_a_log_without_descriptor(tmp_path):
    log = open_log(tmp_path, segment_max_age_ns=5_000)

    def rested() -> Log:
        log.writer.sync()
        assert log.writer.release_descriptor()
        assert asleep(log)
        return log

    assert rested().writer.append(numbered(0, 3)) == 0
    rested().writer.begin_epoch(7)
    assert rested().writer.append(numbered(3, 2), epoch=7) == 3
    assert rested().epochs == ((0, 0), (7, 3)) or rested().epochs == ((7, 3),)
    assert rested().reader.offset_at_or_after(2_000) == 2
    assert rested().truncation.truncate(3) == 3
    assert len(values(rested())) == 3
    assert rested().writer.append(numbered(3, 2), epoch=8) == 3
    rested().retention.retain(100_000, 5)
    assert len(segments(tmp_path)) == 3, "what is old is sealed, also when it is at rest"
    assert rested().writer.append(numbered(5, 1), epoch=8) == 5
    assert rested().writer.sync() == 6
    rested().close()
    log.close()
    again = open_log(tmp_path, segment_max_age_ns=5_000)
    assert len(values(again)) == 6
    assert again.last_epoch == 8
    again.close()


def test_encrypted_log_releases_and_reopens_its_descriptor(tmp_path):
    options = LogOptions(encryption=True, compression="zstd")
    keyring = MasterKeyring(MasterKey.of(b"0123456789abcdef0123456789abcdef", "test"))
    log = Log.open(
        tmp_path, stream_id=STREAM, partition=3, options=options, keyring=keyring, shared=shared_with()
    )
    for n in range(5):
        log.writer.append(numbered(n, 1))
        log.writer.sync()
        assert log.writer.release_descriptor()
    assert len(values(log)) == 5
    log.close()


def test_preallocated_space_is_released_with_the_descriptor(tmp_path):
    log = open_log(tmp_path, preallocate_bytes=1 << 20)
    for n in range(4):
        log.writer.append(numbered(n, 1, size=5_000))
        log.writer.sync()
        path = segments(tmp_path)[0]
        assert path.stat().st_size > log.segments.active.end
        assert log.writer.release_descriptor()
        assert path.stat().st_size == log.segments.active.end
    assert len(values(log)) == 4
    log.close()


def test_log_with_shortened_file_refuses_appends(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 3))
    log.writer.sync()
    assert log.writer.release_descriptor()
    path = segments(tmp_path)[0]
    whole = path.read_bytes()
    os.truncate(path, len(whole) - 1)
    with pytest.raises(OSError, match="another process has changed it; restart the server"):
        log.writer.append(numbered(3, 1))
    with pytest.raises(OSError, match="another process"):
        log.reader.read_frames(0, 3, PREFIX)
    assert log.next_offset == 3
    path.write_bytes(whole)
    assert log.writer.append(numbered(3, 1)) == 3
    log.writer.sync()
    assert log.writer.release_descriptor()
    path.unlink()
    with pytest.raises(FileNotFoundError):
        log.writer.append(numbered(4, 1))


def test_a_failed_log_keeps_its_descriptor(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 1))
    log.writer.sync()
    log._state.failed = OSError(5, "an fsync failed")
    assert not log.writer.release_descriptor()
    with pytest.raises(LogFailedError):
        log.writer.append(numbered(1, 1))
    assert values(log)
    log._state.failed = None
    log.close()


@pytest.mark.slow
def test_threads_use_more_logs_than_the_descriptor_limit(tmp_path, few):
    """Six threads append to, sync and read 30 logs, of which five may have open files."""
    logs = [open_log(tmp_path / str(number)) for number in range(30)]
    failures: list[BaseException] = []
    appending = threading.Event()
    appending.set()

    def append(mine: list[Log]) -> None:
        for n in range(40):
            for log in mine:
                assert log.writer.append(numbered(n, 1)) == n
                if n % 3 == 0:
                    log.writer.sync()

    def read() -> None:
        while appending.is_set():
            for log in logs:
                read_all(log, max(0, log.next_offset - 3))

    def settle() -> None:
        while appending.is_set():
            SHARED.open_files.sync_waiting()

    def guarded(work, *arguments) -> None:
        try:
            work(*arguments)
        except BaseException as error:
            failures.append(error)
            appending.clear()

    writers = [threading.Thread(target=guarded, args=(append, logs[at::3])) for at in range(3)]
    others = [threading.Thread(target=guarded, args=(work,)) for work in (read, read, settle)]
    for thread in (*writers, *others):
        thread.start()
    for thread in writers:
        thread.join()
    appending.clear()
    for thread in others:
        thread.join()
    assert not failures
    SHARED.open_files.sync_waiting()
    assert len(SHARED.open_files) <= few
    for log in logs:
        assert [int(value.partition(b":")[0]) for value in values(log)] == list(range(40))
        log.close()


@pytest.mark.timeout(1800)
@pytest.mark.slow
def test_thousands_of_logs_work_with_few_descriptors(tmp_path):
    """It runs in its own process, because earlier tests may have left threads."""
    code = f"import {__name__}; {__name__}.use_thousands_of_logs()"
    done = run_python("-c", code, folder=tmp_path, seconds=1700, environment=search_path.inherited())
    assert done.status == 0, done.err


def use_thousands_of_logs() -> None:
    """The number of descriptors stays constant, and no thread works for idle logs."""
    SHARED.open_files.capacity = 100
    with tempfile.TemporaryDirectory(dir=MEMORY) as name:
        files = descriptors()
        logs = [open_log(Path(name) / str(number)) for number in range(MANY)]
        for log in logs:
            log.writer.append(numbered(0, 1))
            log.writer.sync()
        assert descriptors() < files + 150, "the capacity, and half of it while logs were just used"
        assert threading.active_count() == 1
        for log in (logs[0], logs[MANY // 2], logs[-1]):
            assert log.writer.append(numbered(1, 1)) == 1
            assert len(values(log)) == 2
        for log in logs:
            log.close()
    assert descriptors() == files
