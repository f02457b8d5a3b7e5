"""A shift of a segment beside readers, repairs, and a file system that cannot overwrite without space."""

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest
from log_helpers import STREAM, numbered, numbers, open_log, read_all

from liftbridge._log import SEGMENT_HEADER_BYTES, truncation_boundary
from liftbridge.log import Log, LogError, LogOptions, SharedLogResources, segment_shift, shortening
from liftbridge.log.accept_loss import repair
from liftbridge.log.files import segment_path
from liftbridge.log.inspect import InspectionFinding, LogInspector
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
    monkeypatch.setattr(shortening, "copy_end", fail_as_full)
    with closing(open_log(tmp_path / "log", retention_max_messages=96)) as log:
        yield log


def test_repair_keeps_a_segment_whose_shift_was_interrupted(log, tmp_path, monkeypatch):
    monkeypatch.setattr(shortening, "finish_shift", fail_as_full)
    with pytest.raises(LogError):
        log.retention.retain(0, RECORDS)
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
        log.retention.retain(0, RECORDS)
    assert log.failed is None
    assert numbers(read_all(log)) == list(range(RECORDS))


class FullXfs:
    """A disk that refuses a rename unless the reserve has just made room, which another program takes."""

    def __init__(self, monkeypatch, renames_with_reserve):
        self._left = renames_with_reserve
        self._has_room = False
        for name in ("rename", "replace"):
            monkeypatch.setattr(Path, name, lambda path, target: self._rename(path, target))

    def _rename(self, path, target):
        if not (self._has_room and self._left):
            fail_as_full()
        self._left -= 1
        os.rename(path, target)
        return target

    def with_reserve(self, write):
        self._has_room = True
        try:
            return write()
        finally:
            self._has_room = False


@pytest.mark.parametrize(("renames", "start"), [(0, 0), (1, 0), (2, START)])
def test_shift_needs_no_space_once_it_has_begun(log, tmp_path, monkeypatch, renames, start):
    log.writer.seal(0)
    with monkeypatch.context() as patch:
        log.reader._state.shared.with_reserve = FullXfs(patch, renames).with_reserve
        if start:
            log.retention.retain(0, RECORDS)
        else:
            with pytest.raises(OSError, match="has used up its reserve"):
                log.retention.retain(0, RECORDS)
    assert log.failed is None and not list(tmp_path.glob("log/*shift*"))
    assert numbers(read_all(log)) == list(range(start, RECORDS))


@pytest.mark.parametrize("steps", [0, 1, 2])
def test_shift_that_release_0_8_0_could_not_continue_is_completed(log, tmp_path, monkeypatch, steps):
    """That release failed at the rename after a step, which it had copied."""
    active = log.reader._state.segments.active
    path, end, (position, _) = active.path, active.end, truncation_boundary(active, START)
    log.writer.seal(0)
    log.close()
    content, step = bytearray(path.read_bytes()[:end]), position - SEGMENT_HEADER_BYTES
    moved = content[position : position + (steps + 1) * step]
    content[SEGMENT_HEADER_BYTES : SEGMENT_HEADER_BYTES + len(moved)] = moved
    path.unlink()
    Path(f"{segment_path(path.parent, START)}.shift-{position}-{end - position}-{steps * step}").write_bytes(
        content
    )
    shared = SharedLogResources()
    shared.with_reserve = FullXfs(monkeypatch, 2).with_reserve
    with closing(
        Log.open(
            path.parent,
            stream_id=STREAM,
            partition=log.reader._state.partition,
            options=LogOptions(),
            shared=shared,
        )
    ) as opened:
        assert numbers(read_all(opened)) == list(range(START, RECORDS)) and not opened.damage
    assert not list(tmp_path.glob("log/*shift*"))


def test_note_of_a_failed_attempt_does_not_shift_a_later_copy(log, tmp_path, monkeypatch):
    def keep_note_and_finish(path):
        notes.update({each: each.read_bytes() for each in tmp_path.glob("log/*.shift")})
        segment_shift.finish_shift(path)

    notes = {}
    monkeypatch.setattr(shortening, "finish_shift", keep_note_and_finish)
    log.retention.retain(0, RECORDS)
    log.close()
    ((note, content),) = notes.items()
    note.write_bytes(content)
    with closing(open_log(tmp_path / "log")) as opened:
        assert numbers(read_all(opened)) == list(range(START, RECORDS)) and not note.exists()


@pytest.mark.parametrize("live", [False, True])
def test_inspector_names_the_shift_instead_of_reading_its_segment(log, tmp_path, monkeypatch, live):
    monkeypatch.setattr(shortening, "finish_shift", fail_as_full)
    with pytest.raises(LogError):
        log.retention.retain(0, RECORDS)
    items = LogInspector(tmp_path / "log", live=live).items()
    (damage,) = [each for each in items if isinstance(each, InspectionFinding) and each.damage]
    assert damage.kind == "unreadable" and "log repair" in damage.advice


def test_read_of_the_active_segment_restarts_after_it_is_sealed_and_shifted(log, monkeypatch):
    read = type(log.reader)._read_around_damage

    def shift_and_read(*arguments):
        log.retention.retain(0, RECORDS)
        return read(*arguments)

    monkeypatch.setattr(type(log.reader), "_read_around_damage", shift_and_read)
    frames = log.reader._read_frames(0, RECORDS, b"", 1 << 20, False, None)
    assert log.start_offset == START
    assert frames == log.reader.read_frames(START, RECORDS, b"", 1 << 20)
