"""Recovery after a kill or torn write: synced records are complete."""

import os
import random
import re
import shutil
import signal

import pytest
import search_path
from harness import start_python
from log_helpers import (
    BATCH_HEADER,
    SEGMENT_HEADER,
    STREAM,
    Record,
    batch,
    check_past_damage,
    indexes,
    numbered,
    numbers,
    open_log,
    read_all,
    segments,
)

from liftbridge.log import Log, LogMissingError, LogOptions, delete_log

WRITER = """
import os, sys
from pathlib import Path
from log_helpers import numbered, open_log
log = open_log(Path(sys.argv[1]), segment_max_bytes=20_000)
while True:
    for _ in range(3):
        log.writer.append(numbered(log.next_offset, 7))
    print(log.writer.sync(), flush=True)
"""


def content(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.parametrize("has_directory", [False, True])
def test_log_that_must_exist_is_not_created(tmp_path, has_directory):
    directory = tmp_path if has_directory else tmp_path / "log"
    with pytest.raises(LogMissingError):
        Log.open(directory, stream_id=STREAM, partition=3, options=LogOptions(), create=False)
    assert not any(tmp_path.iterdir())


def test_log_recovers_after_a_kill_at_any_moment(tmp_path):
    """All records reported as synced are readable, and appending continues."""
    directory = tmp_path / "log"
    chance = random.Random(1)
    synced = 0
    for _ in range(6):
        read, write = os.pipe()
        words = ["-c", WRITER, str(directory)]
        writer = start_python(words, search_path.inherited(), (0, write, 2))
        os.close(write)
        with open(read) as output:
            for _ in range(chance.randint(1, 30)):
                synced = int(output.readline())
            writer.send_signal(signal.SIGKILL)
            rest = output.read().split()
        synced = int(rest[-1]) if rest else synced
        writer.wait()
        log = open_log(directory, segment_max_bytes=20_000)
        assert log.next_offset >= synced > 0
        assert numbers(read_all(log)) == list(range(log.next_offset))
        assert log.next_offset % 7 == 0, "batches are whole"
        log.close()


def test_log_recovers_from_a_torn_write_of_any_length(scratch):
    """Recovery removes the incomplete batch, and appending continues."""
    log = open_log(scratch / "log")
    log.writer.append(numbered(0, 2))
    before = log.segments.active.end
    log.writer.append(numbered(2, 2))
    whole = segments(scratch / "log")[0].read_bytes()
    for length in range(before, len(whole)):
        directory = scratch / "copy"
        shutil.copytree(scratch / "log", directory)
        os.truncate(segments(directory)[0], length)
        recovered = open_log(directory)
        assert (recovered.next_offset, recovered.truncated_bytes) == (2, length - before)
        assert recovered.writer.append(numbered(2, 3)) == 2
        assert numbers(read_all(recovered)) == [0, 1, 2, 3, 4]
        shutil.rmtree(directory)
    log.close()


def test_torn_write_of_a_value_that_contains_a_batch_is_removed(tmp_path):
    """A published value that looks like a batch cannot make a torn write look like damage."""
    other = open_log(tmp_path / "other")
    other.writer.append(numbered(0, 1))
    other.writer.append(numbered(1, 1))
    position = other.segments.active.last_position
    other.close()
    forged = segments(tmp_path / "other")[0].read_bytes()[position:]
    log = open_log(tmp_path / "log")
    log.writer.append(numbered(0, 1))
    before = log.segments.active.end
    log.writer.append(batch([Record(forged + bytes(100), 1000)]))
    for path in segments(tmp_path / "log"):
        os.truncate(path, path.stat().st_size - 50)
    recovered = open_log(tmp_path / "log")
    assert recovered.next_offset == 1
    assert recovered.segments.active.end == before
    for each in (log, recovered):
        each.close()


@pytest.mark.parametrize("left", [0, 1, 100, SEGMENT_HEADER - 1])
@pytest.mark.parametrize("batches", [0, 3])
def test_log_recovers_after_a_kill_during_a_roll(tmp_path, left, batches):
    """The next segment exists without a header, as the last or the only file."""
    log = open_log(tmp_path)
    for n in range(batches):
        log.writer.append(numbered(n, 1))
    log.writer.sync()
    fresh = tmp_path / f"{batches:020d}.log"
    fresh.write_bytes(segments(tmp_path)[0].read_bytes()[:left])
    for _ in range(2):  # a kill right after opening changes nothing
        recovered = open_log(tmp_path)
        assert recovered.next_offset == recovered.synced_offset == batches
        assert len(segments(tmp_path)) == 1
    assert recovered.writer.append(numbered(batches, 1)) == batches
    assert numbers(read_all(recovered)) == list(range(batches + 1))
    recovered.close()


def test_offsets_continue_after_an_empty_segment(tmp_path):
    """Retention removed all earlier segments, and the file name still contains the offset."""
    (tmp_path / f"{777:020d}.log").write_bytes(b"")
    for _ in range(2):
        log = open_log(tmp_path)
        assert (log.start_offset, log.next_offset) == (777, 777)
    log.close()


def test_recovery_is_idempotent(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=300)
    for n in range(6):
        log.writer.append(numbered(n, 1, size=150))
    with segments(tmp_path)[-1].open("ab") as file:
        file.write(b"torn" * 50)
    (tmp_path / "00000000000000000000.index.tmp").write_bytes(b"half")
    (tmp_path / "00000000000000009999.index").write_bytes(b"of a segment that is gone")
    first = open_log(tmp_path, segment_max_bytes=300)
    assert first.truncated_bytes == 200
    after = content(tmp_path)
    assert all(name.endswith((".log", ".index")) and "9999" not in name for name in after)
    second = open_log(tmp_path, segment_max_bytes=300)
    assert second.truncated_bytes == 0
    assert content(tmp_path) == after
    assert numbers(read_all(second)) == list(range(6))
    second.close()


def test_index_files_only_shorten_the_scan(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=2000)
    for n in range(0, 60, 3):
        log.writer.append(numbered(n, 3, size=200))
    log.close()
    with_indexes = content(tmp_path)
    log = open_log(tmp_path, segment_max_bytes=2000)
    assert log.scanned_bytes == 0
    log.close()
    for path in indexes(tmp_path):
        path.unlink()
    log = open_log(tmp_path, segment_max_bytes=2000)
    assert log.scanned_bytes == log.size_bytes
    assert numbers(read_all(log)) == list(range(60))
    log.close()
    assert content(tmp_path) == with_indexes


def test_damage_in_a_sealed_segment_is_found_after_a_kill(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=300)
    for n in range(4):
        log.writer.append(numbered(n, 1, size=150))
    first = segments(tmp_path)[0]
    os.truncate(first, SEGMENT_HEADER + BATCH_HEADER + 3)
    log = open_log(tmp_path)
    assert [(each.path, each.position) for each in log.damage] == [(first, SEGMENT_HEADER)]
    assert check_past_damage(log, 4) == {0}
    assert first.stat().st_size == SEGMENT_HEADER + BATCH_HEADER + 3


def test_new_log_starts_at_zero_with_durable_directories(tmp_path):
    log = open_log(tmp_path / "a" / "b" / "3")
    assert (log.start_offset, log.next_offset, log.synced_offset, log.last_timestamp) == (0, 0, 0, 0)
    assert (log.size_bytes, log.writer.unsynced_bytes, log.writer.unsynced) == (0, 0, [])
    assert log.reader.offset_at_or_after(0) == 0
    assert log.reader.offset_at_or_before(2**63 - 1) == -1
    assert log.reader.read_frames(0, 10, b"") == (b"", 0)
    assert log.reader.read_frames_reverse(0, 0, b"")[0] == b""
    log.close()


def test_file_in_place_of_the_directory_is_an_error_and_stays(tmp_path):
    (tmp_path / "3").write_text("not a log")
    with pytest.raises(OSError, match=re.escape(str(tmp_path / "3"))):
        open_log(tmp_path / "3")
    assert (tmp_path / "3").read_text() == "not a log"


def test_last_timestamp_and_epoch_survive_restart(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(5, 1), epoch=9)
    log.close()
    log = open_log(tmp_path)
    assert (log.last_timestamp, log.last_epoch) == (5000, 9)
    with pytest.raises(ValueError, match="epoch"):
        log.writer.append(numbered(6, 1), epoch=8)
    log.close()


def test_deleted_log_leaves_no_files(tmp_path):
    open_log(tmp_path / "stream" / "0").close()
    delete_log(tmp_path / "stream")
    assert list(tmp_path.iterdir()) == []
    delete_log(tmp_path / "stream")


def test_directory_is_made_durable_only_before_its_first_segment(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    directory = tmp_path / "log"
    directory.mkdir()  # by a process that was killed before it synced the parent
    open_log(directory).close()
    assert synced[0] == tmp_path.stat().st_ino
    synced.clear()
    open_log(directory).close()
    assert tmp_path.stat().st_ino not in synced
