"""The files that store the log start distinguish retention from loss."""

import errno
import os
from pathlib import Path

import pytest
from liftbridge.log.start_note import NOTES, START_NAME, note_start, read_start
from log_helpers import STREAM, numbered, open_log, read_all, read_past_damage, segments

from liftbridge.log import CorruptBatchError
from liftbridge.log.accept_loss import repair
from liftbridge.log.files import index_path
from liftbridge.log.inspect import InspectionFinding, LogInspector
from liftbridge.log.segments import PassThroughCodecFactory


def build(directory: Path, **options: int):
    """Five segments of two records."""
    log = open_log(directory, segment_max_bytes=1, **options)
    for base in range(0, 10, 2):
        log.writer.append(numbered(base, 2))
    log.writer.sync()
    return log


def offsets(log) -> list[int]:
    return [message.offset for message in read_all(log)]


def findings(directory: Path) -> list[InspectionFinding]:
    return [item for item in LogInspector(directory).items() if isinstance(item, InspectionFinding)]


def test_start_file_exists_from_the_second_segment_on(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 2))
    log.writer.sync()
    assert read_start(tmp_path) is None
    log.close()
    build(tmp_path / "more").close()
    assert read_start(tmp_path / "more") == 0


def test_retention_updates_the_start_file(tmp_path):
    log = build(tmp_path, retention_max_messages=4)
    assert log.maintenance.retain(0, 10) == 3
    assert read_start(tmp_path) == log.start_offset == 6
    log.close()
    log = open_log(tmp_path)
    assert not log.damage
    assert offsets(log) == [6, 7, 8, 9]
    log.close()


@pytest.mark.parametrize("lost", [1, 2])
def test_missing_first_segments_are_a_hole(tmp_path, lost):
    build(tmp_path).close()
    for path in segments(tmp_path)[:lost]:
        path.unlink()
        index_path(path).unlink()
    found = findings(tmp_path)
    assert [(each.kind, each.damage, each.first_offset, each.next_offset) for each in found] == [
        ("missing", True, 0, 2 * lost)
    ]
    for _ in range(2):  # it stays known until somebody accepts it
        log = open_log(tmp_path, power_lost=True)
        assert [(each.first_offset, each.next_offset) for each in log.damage] == [(0, 2 * lost)]
        assert log.start_offset == 0
        with pytest.raises(CorruptBatchError) as error:
            log.reader.read_frames(0, 10, b"")
        assert (error.value.first_offset, error.value.next_offset) == (0, 2 * lost)
        messages, errors = read_past_damage(log)
        assert [message.offset for message in messages] == list(range(2 * lost, 10))
        assert len(errors) == 1
        log.close()
    assert len(repair(tmp_path, STREAM, 3, PassThroughCodecFactory())) == 1
    log = open_log(tmp_path)
    assert not log.damage
    assert offsets(log) == list(range(2 * lost, 10))
    log.close()


def test_leftovers_of_an_interrupted_retention_are_removed(tmp_path):
    build(tmp_path).close()
    note_start(tmp_path, 4)
    assert [(each.kind, each.damage, each.path.stem[-1]) for each in findings(tmp_path)] == [
        ("leftover", False, "0"),
        ("leftover", False, "2"),
    ]
    log = open_log(tmp_path)
    assert not log.damage
    assert log.start_offset == 4
    assert [path.stem[-1] for path in segments(tmp_path)] == ["4", "6", "8"]
    assert [path.stem[-1] for path in sorted(tmp_path.glob("*.index"))] == ["4", "6", "8"]
    log.close()


def test_last_segment_is_never_removed_as_leftover(tmp_path):
    build(tmp_path).close()
    note_start(tmp_path, 100)
    log = open_log(tmp_path)
    assert offsets(log) == [8, 9]
    log.close()


def test_log_without_segments_continues_after_the_stored_start(tmp_path):
    build(tmp_path, retention_max_messages=4).maintenance.retain(0, 10)
    for path in tmp_path.iterdir():
        if path.name not in NOTES:
            path.unlink()
    assert any(each.damage for each in findings(tmp_path))
    log = open_log(tmp_path)
    assert log.damage
    assert log.start_offset == log.next_offset == 6
    log.close()


@pytest.mark.parametrize("spoil", ["remove", "cut", "flip", "empty"])
def test_log_without_start_files_begins_at_its_first_segment(tmp_path, spoil):
    build(tmp_path).close()
    content = (tmp_path / START_NAME).read_bytes()
    for at in range(len(content)):
        spoilt = bytearray(content)
        spoilt[at] ^= 0x10
        changed = {"cut": content[:at], "flip": bytes(spoilt), "empty": b"", "remove": None}[spoil]
        for name in NOTES:
            if changed is None:
                (tmp_path / name).unlink(missing_ok=True)
            else:
                (tmp_path / name).write_bytes(changed)
        assert read_start(tmp_path) is None
    segments(tmp_path)[0].unlink()
    log = open_log(tmp_path)
    assert not log.damage
    assert offsets(log) == list(range(2, 10))
    log.close()


@pytest.mark.parametrize("name", NOTES)
def test_one_of_two_start_files_is_enough(tmp_path, name):
    log = build(tmp_path, retention_max_messages=8)
    earlier = (tmp_path / name).read_bytes()
    assert log.maintenance.retain(0, 10) == 1
    log.close()
    for content in (None, earlier):
        if content is None:
            (tmp_path / name).unlink()
        else:
            (tmp_path / name).write_bytes(content)
        log = open_log(tmp_path)
        assert (log.start_offset, log.damage) == (2, ())
        log.close()
    segments(tmp_path)[0].unlink()
    (tmp_path / name).unlink()
    assert [(each.first_offset, each.next_offset) for each in open_log(tmp_path).damage] == [(2, 4)]


def test_lost_start_files_are_rewritten_at_open(tmp_path):
    build(tmp_path).close()
    for name in NOTES:
        (tmp_path / name).unlink()
    open_log(tmp_path).close()
    segments(tmp_path)[0].unlink()
    log = open_log(tmp_path)
    assert [(each.first_offset, each.next_offset) for each in log.damage] == [(0, 2)]
    log.close()


def test_retention_works_on_a_full_disk(tmp_path, monkeypatch):
    log = build(tmp_path, retention_max_messages=4)

    def full(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

    with monkeypatch.context() as patch:
        patch.setattr("liftbridge.log.start_note.replace_log_file", full)
        assert log.maintenance.retain(0, 10) == 3
    assert read_start(tmp_path) is None
    assert len(segments(tmp_path)) == 2
    log.close()
    log = open_log(tmp_path)
    assert not log.damage
    assert log.start_offset == 6
    log.close()
