"""A shift of a segment beside readers, repairs, and a file system that cannot overwrite without space."""

import errno
from contextlib import closing

import pytest
from log_helpers import numbered, numbers, open_log, read_all

from liftbridge.log import LogError, maintenance, segment_shift
from liftbridge.log.accept_loss import repair
from liftbridge.log.manifest import Manifest
from liftbridge.log.segments import PassThroughCodecFactory

RECORDS, START = 100, 28


def fail_as_full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture
def log(tmp_path, monkeypatch):
    """A log on a full disk, whose only segment exceeds the limit."""
    with closing(open_log(tmp_path / "log")) as log:
        for first in range(0, RECORDS, 2):
            log.writer.append(numbered(first, 2, 1000))
    monkeypatch.setattr(maintenance, "copy_end", fail_as_full)
    with closing(open_log(tmp_path / "log", retention_max_messages=96)) as log:
        yield log


def test_repair_keeps_a_segment_whose_shift_was_interrupted(log, tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "finish_shift", fail_as_full)
    with pytest.raises(LogError):
        log.maintenance.retain(0, RECORDS)
    log.close()
    state = log.reader._state
    assert (
        repair(state.directory, state.stream_id, state.partition, PassThroughCodecFactory(), Manifest()) == []
    )
    with closing(open_log(tmp_path / "log")) as repaired:
        assert numbers(read_all(repaired)) == list(range(START, RECORDS))


def test_log_stays_usable_if_overwriting_needs_space(log, monkeypatch):
    monkeypatch.setattr(segment_shift, "write_all", fail_as_full)
    with pytest.raises(OSError, match="No space"):
        log.maintenance.retain(0, RECORDS)
    assert log.failed is None
    assert numbers(read_all(log)) == list(range(RECORDS))


def test_read_of_the_active_segment_restarts_after_it_is_sealed_and_shifted(log, monkeypatch):
    read = type(log.reader)._read_around_damage

    def shift_and_read(*arguments):
        log.maintenance.retain(0, RECORDS)
        return read(*arguments)

    monkeypatch.setattr(type(log.reader), "_read_around_damage", shift_and_read)
    frames = log.reader._read_frames(0, RECORDS, b"", 1 << 20, False, None)
    assert log.start_offset == START
    assert frames == log.reader.read_frames(START, RECORDS, b"", 1 << 20)
