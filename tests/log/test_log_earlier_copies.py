"""Logs with a file that was replaced by an earlier copy open and report it."""

import shutil

import pytest
from compaction_helpers import compact
from log_helpers import STREAM, Record, batch, indexes, numbered, numbers, open_log, read_all, segments

from liftbridge.log import Log, LogOptions, SharedLogResources
from liftbridge.log.inspect import LogInspector
from liftbridge.log.inspection_results import InspectionFinding

LIMITS = {"segment_max_bytes": 1500}


def build(directory, count=30, **options):
    log = open_log(directory, **LIMITS, **options)
    for first in range(log.next_offset, count, 3):
        log.writer.append(numbered(first, 3), epoch=1)
    return log


def restore(path, copy):
    """Put back an earlier copy of a file. Its index is that of the present file."""
    shutil.copy(copy / path.name, path)


def test_offsets_repeated_by_an_earlier_copy_are_skipped(tmp_path):
    log = build(tmp_path / "log")
    log.close()
    copy = shutil.copytree(tmp_path / "log", tmp_path / "copy")
    log = open_log(tmp_path / "log", **LIMITS)
    log.truncation.truncate(6)
    for first in range(6, 30, 2):  # other batches, so that it matters whose they are
        log.writer.append(numbered(first, 2), epoch=2)
    log.close()
    restore(segments(tmp_path / "log")[0], copy)
    log = open_log(tmp_path / "log", **LIMITS)
    (damage,) = log.damage
    assert "an earlier copy with offsets up to" in damage.reason
    assert damage.first_offset == damage.next_offset
    assert numbers(read_all(log)) == list(range(30))
    assert log.epochs == ((1, 0), (2, 6))
    log.close()
    assert open_log(tmp_path / "log", **LIMITS).damage == ()


def test_copy_that_lacks_only_an_epoch_marker_is_reported_once(tmp_path):
    build(tmp_path / "log", count=3).close()
    copy = shutil.copytree(tmp_path / "log", tmp_path / "copy")
    log = open_log(tmp_path / "log", **LIMITS)
    log.writer.begin_epoch(2)
    log.close()
    restore(segments(tmp_path / "log")[0], copy)
    log = open_log(tmp_path / "log", **LIMITS)
    assert [(each.first_offset, each.next_offset) for each in log.damage] == [(3, 3)]
    log.writer.append(numbered(3, 3), epoch=2)
    assert numbers(read_all(log)) == list(range(6))
    log.close()
    assert not any(isinstance(each, InspectionFinding) for each in LogInspector(tmp_path / "log").items())
    assert open_log(tmp_path / "log", **LIMITS).damage == ()


def test_batch_that_overlaps_the_next_segment_is_damage(tmp_path):
    log = build(tmp_path / "log")
    log.close()
    copy = shutil.copytree(tmp_path / "log", tmp_path / "copy")
    first = segments(tmp_path / "log")[0]
    log = open_log(tmp_path / "log", **LIMITS)
    log.truncation.truncate(3)
    log.writer.append(numbered(3, 1), epoch=1)
    log.close()
    log = open_log(tmp_path / "log", segment_max_bytes=1)
    log.writer.append(numbered(4, 3), epoch=2)
    log.close()
    assert [int(path.stem) for path in segments(tmp_path / "log")] == [0, 3, 4]
    segments(tmp_path / "log")[1].unlink()
    restore(first, copy)
    log = open_log(tmp_path / "log", **LIMITS)
    assert {(each.first_offset, each.next_offset) for each in log.damage} == {(3, 4), (4, 4)}
    assert numbers(read_all(log, limit=3)) == [0, 1, 2]


def test_restored_files_replaced_by_compaction_are_removed(tmp_path):
    log = open_log(tmp_path / "log", **LIMITS, compact=True)
    for n in range(60):
        log.writer.append(batch([Record(b"%d" % n, 1000 * n, key=b"%d" % (n % 5))]), epoch=1)
    log.close()
    copy = shutil.copytree(tmp_path / "log", tmp_path / "copy")
    log = open_log(tmp_path / "log", **LIMITS, compact=True)
    compact(log)
    kept = read_all(log)
    log.close()
    gone = [path.name for path in segments(copy) if not (tmp_path / "log" / path.name).exists()]
    assert gone
    for name in gone:
        restore(tmp_path / "log" / name, copy)
    log = open_log(tmp_path / "log", **LIMITS, compact=True)
    assert [each.path.name for each in log.damage] == gone
    assert read_all(log) == kept
    assert not any((tmp_path / "log" / name).exists() for name in gone)


def test_index_of_a_replaced_segment_of_equal_size_is_ignored(tmp_path):
    log = build(tmp_path / "log")
    log.close()
    other = build(tmp_path / "other", count=3)
    other.writer.append(numbered(3, 3), epoch=2)
    for first in range(6, 30, 3):
        other.writer.append(numbered(first, 3), epoch=2)
    other.close()
    path = segments(tmp_path / "log")[0]
    assert path.stat().st_size == (tmp_path / "other" / path.name).stat().st_size
    restore(path, tmp_path / "other")
    log = open_log(tmp_path / "log", **LIMITS)
    assert log.scanned_bytes > 0


def test_segment_from_an_earlier_copy_is_repaired_without_loss(tmp_path):
    """The earlier copy has the same messages, in batches with other headers."""
    log = build(tmp_path / "log")
    log.close()
    other = open_log(tmp_path / "other", **LIMITS)
    for first in range(0, 30, 3):
        other.writer.append(numbered(first, 3), epoch=1)
        other.writer.sync()
    other.close()
    restore(segments(tmp_path / "log")[0], tmp_path / "other")
    for index in indexes(tmp_path / "log"):
        index.unlink()
    log = open_log(tmp_path / "log", **LIMITS)
    (damage,) = log.damage
    assert damage.reason == "it was written after a different batch than the one that precedes it"
    assert numbers(read_all(log)) == list(range(30))
    assert log.reader.damage_at(damage.first_offset) == [damage]
    assert log.repair.fill(damage.first_offset, []) == []
    log.close()
    log = open_log(tmp_path / "log", **LIMITS)
    assert log.damage == ()
    assert numbers(read_all(log)) == list(range(30))


@pytest.mark.parametrize("reopened", [True, False])
@pytest.mark.parametrize("is_last", [True, False])
def test_truncated_messages_in_an_earlier_copy_become_a_hole(tmp_path, is_last, reopened):
    settings = {"stream_id": STREAM, "partition": 0, "options": LogOptions(), "shared": SharedLogResources()}
    log = Log.open(tmp_path / "log", **settings)
    log.writer.append(numbered(0, 3), epoch=1)
    for epoch in (1, 2):
        log.writer.append(numbered(log.next_offset, 3), epoch=1)
        log.truncation.truncate(3)
        log.writer.append(numbered(3, 3), epoch=epoch)
        log.writer.sync()
        shutil.copytree(tmp_path / "log", tmp_path / f"epoch{epoch}")
    if not is_last:
        log.writer.append(numbered(6, 3), epoch=2)
        log.truncation.truncate(6)
    log.record_commit(6, trusted=True)
    if reopened:
        log.close()
    restore(segments(tmp_path / "log")[1], tmp_path / "epoch1")
    if reopened:
        log = Log.open(tmp_path / "log", **settings)
        assert log.holes == ((3, 6),)
        assert log.epochs == ((1, 0), (2, 3))
    assert [(each.first_offset, each.next_offset) for each in log.reader.damage_at(3)] == [(3, 6)]
    assert numbers(read_all(log, limit=3)) == [0, 1, 2]
