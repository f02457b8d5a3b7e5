"""The manifest, and the notes of earlier releases, distinguish retention from loss."""

import errno
import os
from operator import attrgetter
from pathlib import Path

import pytest
from log_helpers import (
    KEY,
    SEGMENT_HEADER,
    STREAM,
    numbered,
    open_log,
    read_all,
    read_past_damage,
    segments,
    write_old_note,
)
from repair_helpers import spoil

from liftbridge.log import CorruptBatchError
from liftbridge.log.accept_loss import repair
from liftbridge.log.files import index_path
from liftbridge.log.inspect import InspectionFinding, LogInspector
from liftbridge.log.manifest import UNKNOWN_START, Manifest, ManifestEntry, read_manifest
from liftbridge.log.segments import PassThroughCodecFactory

START_NOTES = ("start", "start.copy")


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "log"


def stored(directory: Path) -> ManifestEntry | None:
    return read_manifest(directory.with_name("manifest")).entries.get(KEY)


def reopen(directory: Path, **options):
    """Open the log with the manifest beside it, and write that."""
    path = directory.with_name("manifest")
    manifest = Manifest(path, read_manifest(path).entries)
    log = open_log(directory, manifest=manifest, power_lost=True, **options)
    manifest.flush()
    return log


def build(directory: Path, opener=reopen, **options: int):
    """Five segments of two records."""
    log = opener(directory, segment_max_bytes=1, **options)
    for base in range(0, 10, 2):
        log.writer.append(numbered(base, 2))
    log.writer.sync()
    return log


def offsets(log) -> list[int]:
    return [message.offset for message in read_all(log)]


def findings(directory: Path) -> list[InspectionFinding]:
    items = LogInspector(directory, promised=stored(directory)).items()
    return [item for item in items if isinstance(item, InspectionFinding)]


def flip_first_batch(directory: Path) -> None:
    spoil(segments(directory)[0], SEGMENT_HEADER + 90)
    index_path(segments(directory)[0]).unlink()  # or recovery would not scan the segment


def promise_start(directory: Path, source: str, offset: int) -> None:
    if source == "manifest":
        Manifest(directory.with_name("manifest"), {KEY: ManifestEntry(start=offset)}).flush()
    else:
        write_old_note(directory, source, offset)


def test_entry_follows_commits_syncs_and_truncations(directory):
    log = reopen(directory)
    assert stored(directory) == ManifestEntry(start=0)
    for epoch in (1, 2, 3):
        log.writer.begin_epoch(epoch)
        log.writer.append(numbered(log.next_offset, 2), epoch)
        log.writer.append(numbered(log.next_offset, 2), epoch)
    assert log.record_commit(6, trusted=True), "the offsets are not synced yet"
    assert log.promised == ManifestEntry(6, 0, 11_000, 0, True, ((1, 0), (2, 4)))
    log.writer.sync()
    assert not log.record_commit(99, trusted=True)
    log.record_commit(2, trusted=True)
    assert log.promised == ManifestEntry(12, 12, 11_000, 0, True, ((1, 0), (2, 4), (3, 8)))
    assert log.truncation.truncate(7) == 6
    assert stored(directory) == ManifestEntry(6, 6, 11_000, 0, True, ((1, 0), (2, 4)))
    log.truncation.begin_at(50)
    assert stored(directory) == ManifestEntry(start=50)
    log.close()


def test_retention_stores_the_new_start(directory):
    log = build(directory, retention_max_messages=4)
    assert log.retention.retain(0, 10) == 3
    assert stored(directory).start == log.start_offset == 6
    log.close()
    log = reopen(directory, replicated=True)
    assert not log.damage
    assert offsets(log) == [6, 7, 8, 9]
    log.close()


def test_log_that_is_truncated_to_its_start_has_no_epoch(directory):
    log = reopen(directory, segment_max_bytes=1)
    for base in (0, 2):
        log.writer.append(numbered(base, 2), 5)
    log.record_commit(4, trusted=True)
    log.retention.drop_before(2)
    log.truncation.truncate(2)
    log.close()
    log = reopen(directory)
    assert (log.epochs, log.last_epoch) == ((), 0)
    log.close()


@pytest.mark.parametrize("lost", [1, 2])
def test_missing_first_segments_are_a_hole(directory, lost):
    build(directory).close()
    for path in segments(directory)[:lost]:
        path.unlink()
        index_path(path).unlink()
    found = findings(directory)
    assert [(each.kind, each.damage, each.first_offset, each.next_offset) for each in found] == [
        ("missing", True, 0, 2 * lost)
    ]
    for _ in range(2):  # it stays known until somebody accepts it
        log = reopen(directory)
        assert [(each.first_offset, each.next_offset) for each in log.damage] == [(0, 2 * lost)]
        assert log.start_offset == 0
        with pytest.raises(CorruptBatchError) as error:
            log.reader.read_frames(0, 10, b"")
        assert (error.value.first_offset, error.value.next_offset) == (0, 2 * lost)
        messages, errors = read_past_damage(log)
        assert [message.offset for message in messages] == list(range(2 * lost, 10))
        assert len(errors) == 1
        log.close()
    manifest = Manifest(entries={KEY: stored(directory)})
    assert len(repair(directory, STREAM, 3, PassThroughCodecFactory(), manifest)) == 1
    log = reopen(directory)
    assert not log.damage
    assert offsets(log) == list(range(2 * lost, 10))
    log.close()


@pytest.mark.parametrize("source", ["manifest", *START_NOTES])
def test_leftovers_of_an_interrupted_retention_are_removed(directory, source):
    build(directory).close()
    promise_start(directory, source, 4)
    assert [(each.kind, each.damage, each.path.stem[-1]) for each in findings(directory)] == [
        ("leftover", False, "0"),
        ("leftover", False, "2"),
    ]
    log = reopen(directory)
    assert not log.damage
    assert log.start_offset == 4
    assert [path.stem[-1] for path in segments(directory)] == ["4", "6", "8"]
    assert [path.stem[-1] for path in sorted(directory.glob("*.index"))] == ["4", "6", "8"]
    log.close()


@pytest.mark.parametrize("source", ["manifest", "start"])
def test_last_segment_is_never_removed_as_leftover(directory, source):
    """Its records stay readable, but the offsets up to the start are not used again."""
    build(directory).close()
    promise_start(directory, source, 100)
    log = reopen(directory)
    assert [message.offset for message in read_past_damage(log)[0]] == [8, 9]
    assert log.next_offset == 100
    log.close()


@pytest.mark.parametrize("source", ["manifest", "start"])
def test_log_without_segments_continues_at_the_stored_start(directory, source):
    directory.mkdir()
    promise_start(directory, source, 6)
    if source == "start":  # the migration found the log in the inventory, and none of its files
        Manifest(directory.with_name("manifest"), {KEY: ManifestEntry(trusted=False)}).flush()
    assert any(each.damage for each in findings(directory)) == (source == "start")
    log = reopen(directory)
    assert log.start_offset == log.next_offset == 6
    log.close()


def test_lost_directory_is_a_hole_even_if_its_start_is_unknown(directory):
    Manifest(directory.with_name("manifest"), {KEY: ManifestEntry(10, 10, trusted=False)}).flush()
    assert [(each.first_offset, each.next_offset) for each in findings(directory) if each.damage] == [(0, 10)]
    log = reopen(directory)
    assert (log.holes, log.doubtful_end) == (((0, 10),), 0)
    log.close()


@pytest.mark.parametrize("damage", ["cut", "flip"])
def test_damaged_note_counts_as_missing(directory, damage):
    build(directory, open_log).close()
    segments(directory)[0].unlink()
    for at in range(20):
        write_old_note(directory, "start", 0)
        (os.truncate if damage == "cut" else spoil)(directory / "start", at)
        log = open_log(directory)
        assert not log.damage
        assert offsets(log) == list(range(2, 10))
        log.close()


@pytest.mark.parametrize("name", START_NOTES)
@pytest.mark.parametrize("other", ["missing", "outdated"])
def test_one_of_two_notes_is_enough(directory, name, other):
    build(directory, open_log).close()
    for each in START_NOTES if other == "outdated" else ():
        write_old_note(directory, each, 0)
    write_old_note(directory, name, 2)
    for path in segments(directory)[:2]:
        path.unlink()
    log = reopen(directory)
    assert (log.start_offset, log.holes, stored(directory).start) == (2, ((2, 4),), 2)
    log.close()


@pytest.mark.parametrize("removal", ["retention.drop_before", "truncation.truncate"])
def test_notes_stay_for_a_rollback_until_they_would_be_wrong(directory, removal):
    build(directory, open_log).close()
    notes = {"start": 0, "start.copy": 0, "incomplete": 11}
    for name, offset in notes.items():
        write_old_note(directory, name, offset)
    log = reopen(directory)
    assert log.holes == ((10, 12),)
    assert all((directory / name).exists() for name in notes)
    attrgetter(removal)(log)(4)
    assert not any((directory / name).exists() for name in notes)
    log.close()
    log = reopen(directory)
    assert (log.start_offset, log.holes) == ((0, ()) if "truncate" in removal else (4, ((10, 12),)))
    log.close()


def test_log_without_an_entry_gets_the_start_of_its_first_file(directory):
    build(directory, open_log).close()
    segments(directory)[0].unlink()
    reopen(directory).close()
    assert stored(directory).start == 2
    segments(directory)[0].unlink()
    log = reopen(directory)
    assert log.holes == ((2, 4),)
    log.close()


def test_offsets_before_the_first_file_of_a_replica_are_doubtful_until_decided(directory):
    build(directory, open_log).close()
    for path in segments(directory)[:2]:
        path.unlink()
    flip_first_batch(directory)
    for _ in range(2):
        log = reopen(directory, replicated=True)
        assert (log.holes, log.doubtful_end, stored(directory).start) == (((0, 6),), 4, UNKNOWN_START)
        log.close()
    log = reopen(directory, replicated=True)
    log.retention.shorten_first_hole(4)
    assert (log.holes, log.doubtful_end, stored(directory).start) == (((4, 6),), 0, 4)
    log.close()


@pytest.mark.parametrize("replicated", [False, True])
@pytest.mark.parametrize("damage", ["flipped", "cut"])
def test_damage_in_the_first_file_is_never_doubtful(directory, replicated, damage):
    build(directory, open_log).close()
    if damage == "flipped":
        flip_first_batch(directory)
    else:
        os.truncate(segments(directory)[0], SEGMENT_HEADER)
    for _ in range(2):
        log = reopen(directory, replicated=replicated)
        assert (log.holes, log.doubtful_end, stored(directory).start) == (((0, 2),), 0, 0)
        log.close()


def test_retention_works_on_a_full_disk(directory, monkeypatch):
    log = build(directory, retention_max_messages=4)

    def full(*_) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr("liftbridge.log.manifest.write_all", full)
        assert log.retention.retain(0, 10) == 3
    assert stored(directory) is None
    assert len(segments(directory)) == 2
    log.close()
    log = reopen(directory)
    assert not log.damage
    assert log.start_offset == 6
    log.close()


@pytest.mark.parametrize("power_lost", [False, True])
@pytest.mark.parametrize("replicated", [False, True])
def test_recovery_stops_trusting_a_replica_before_it_removes_a_bad_last_batch(
    directory, replicated, power_lost
):
    build(directory).close()
    with segments(directory)[-1].open("ab") as file:
        file.write(b"a damaged batch")
    manifest = Manifest(directory.with_name("manifest"), {KEY: stored(directory)})
    log = open_log(directory, manifest=manifest, replicated=replicated, power_lost=power_lost)
    is_marked = replicated and not power_lost
    assert log.truncated_bytes
    assert stored(directory).trusted == log.promised.trusted == (not is_marked)
    assert manifest.is_torn(KEY) == is_marked
    log.record_commit(log.next_offset, trusted=True)
    assert not manifest.is_torn(KEY)
    log.close()
