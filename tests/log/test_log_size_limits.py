"""Limits by bytes and messages bound the files of a log, and leave its newest messages."""

import errno
import os
import shutil
from functools import partial

import pytest
from log_helpers import STREAM, numbered, numbers, open_log, open_recorded, read_all, segments

from liftbridge.log import (
    DiskBandwidthThrottle,
    Log,
    LogFailedError,
    LogOptions,
    MasterKeyring,
    segment_shift,
    shortening,
    size_limits,
    writer,
)
from liftbridge.log.encryption_keys import MasterKey
from liftbridge.log.inspect import LogInspector
from liftbridge.log.inspection_results import InspectionFinding
from liftbridge.log.manifest import Manifest
from liftbridge.log.reader import LogReader

MESSAGE = 10_000
LIMITS = [{"retention_max_bytes": 600 * MESSAGE}, {"retention_max_messages": 600}]
SMALL_LIMITS = [{"retention_max_bytes": 40 * MESSAGE}, {"retention_max_messages": 40}]


def fill(log, count, *, retain=False):
    for _ in range(count // 2):
        log.writer.append(numbered(log.next_offset, 2, MESSAGE))
        if retain:
            log.retention.retain(0, log.next_offset)


def kept(log) -> int:
    """The number of messages, after checking that they are the newest."""
    assert numbers(read_all(log)) == list(range(log.start_offset, log.next_offset))
    return log.next_offset - log.start_offset


def on_disk(directory) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


@pytest.mark.parametrize("limit", LIMITS)
def test_limit_is_spread_over_segments(tmp_path, limit):
    log = open_log(tmp_path, **limit)
    filled = []
    log.writer.on_segment_full = lambda: filled.append(log.next_offset)
    fill(log, 2000, retain=True)
    assert len(filled) == 13
    assert 440 <= kept(log) <= 600
    assert on_disk(tmp_path) < 650 * MESSAGE
    log.close()


@pytest.mark.parametrize("limit", SMALL_LIMITS)
def test_limit_below_the_smallest_segment_keeps_the_newest_messages(tmp_path, limit):
    log = open_log(tmp_path, **limit)
    fill(log, 40)
    for _ in range(100):
        fill(log, 2, retain=True)
        assert 20 <= log.next_offset - log.start_offset <= 40
    kept(log)
    log.close()


@pytest.mark.parametrize("limit", [*SMALL_LIMITS, {"retention_max_bytes": 1}, {"retention_max_messages": 1}])
def test_new_limit_shortens_the_active_segment(tmp_path, limit):
    log = open_log(tmp_path)
    fill(log, 500)
    log.configure(LogOptions(**limit))
    assert log.retention.exceeds_limits()
    assert log.retention.due_ns(0) == 0
    log.retention.retain(0, 100)
    assert log.start_offset == 100, "what is not committed stays"
    log.retention.retain(0, 500)
    count = kept(log)
    assert 28 <= count <= 30 if limit in SMALL_LIMITS else count == 2
    assert on_disk(tmp_path) < 40 * MESSAGE
    log.close()
    log = open_log(tmp_path, **limit)
    fill(log, 2)
    assert (kept(log), log.damage) == (count + 2, ())
    log.close()


def test_follower_shortens_its_segment_to_the_start_of_the_leader(tmp_path):
    log = open_log(tmp_path)
    fill(log, 100)
    assert not log.retention.ends_before(71)
    log.configure(LogOptions(retention_max_messages=40))
    assert log.retention.ends_before(71)
    log.retention.drop_before(71)
    assert kept(log) == 30
    log.close()


def test_crash_at_any_step_of_shortening_leaves_a_whole_log(tmp_path, monkeypatch):
    root, copies = tmp_path / "root", []
    manifest = Manifest(root / "manifest")
    log = open_log(root / "log", manifest=manifest, retention_max_messages=40)
    fill(log, 100)
    log.record_commit(100, trusted=True)
    manifest.flush()

    def copying(function):
        def call(*arguments):
            copies.append(shutil.copytree(root, tmp_path / str(len(copies))))
            return function(*arguments)

        return call

    monkeypatch.setattr(manifest, "flush_before_deletion", copying(manifest.flush_before_deletion))
    for name in "copy_end", "sync_directory":
        monkeypatch.setattr(shortening, name, copying(getattr(shortening, name)))
    log.retention.retain(0, 100)
    log.close()
    starts = []
    for copy in copies:
        log = open_recorded(copy / "log", False)
        assert (log.next_offset, log.damage) == (100, ())
        starts.append(100 - kept(log))
        log.close()
    assert starts == [0, 0, 70, 70]


def full(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_segment_is_not_copied_without_the_manifest(tmp_path, monkeypatch):
    """After a crash, nothing would tell recovery that the copy replaces the segment."""
    log = open_log(tmp_path / "log", manifest=Manifest(tmp_path / "manifest"), retention_max_messages=40)
    fill(log, 100)
    monkeypatch.setattr("liftbridge.log.manifest.sync_data", full)
    monkeypatch.setattr(shortening, "copy_end", None)
    log.retention.retain(0, 100)
    assert kept(log) == 30
    log.close()


@pytest.mark.parametrize("limit", [8, 40, 96])
def test_shift_on_a_full_disk_leaves_the_same_file_as_a_copy(tmp_path, monkeypatch, limit):
    log = open_log(tmp_path / "copied")
    fill(log, 100)
    log.close()
    shutil.copytree(tmp_path / "copied", tmp_path / "shifted")
    for name in "copied", "shifted":
        log = open_log(tmp_path / name, retention_max_messages=limit)
        log.retention.retain(0, 100)
        assert kept(log) == limit * 3 // 4
        log.close()
        assert not [
            each for each in LogInspector(log.directory).items() if isinstance(each, InspectionFinding)
        ]
        monkeypatch.setattr(size_limits, "write_all", full)
    copied, shifted = (segments(tmp_path / name)[0] for name in ("copied", "shifted"))
    assert (copied.name, copied.read_bytes()) == (shifted.name, shifted.read_bytes())


@pytest.mark.parametrize("offset", [0, 20, 80])
@pytest.mark.parametrize("read", ["forwards", "backwards", "batches"])
def test_read_that_a_shift_overtakes_is_repeated(tmp_path, monkeypatch, read, offset):
    """The batches have equal sizes, so the reader finds another valid one where it looks."""
    log = open_log(tmp_path, retention_max_messages=40)
    fill(log, 100)
    log.retention.retain(0, 0)  # seals the segment
    reads = {
        "forwards": partial(log.reader.read_frames, offset, 100, b""),
        "backwards": partial(log.reader.read_frames_reverse, offset, 0, b""),
        "batches": partial(log.reader.read_batches, offset, 0),
    }
    original = LogReader._read_around_damage

    def shift_first(*arguments):
        monkeypatch.setattr(LogReader, "_read_around_damage", original)
        log.retention.retain(0, 100)
        return original(*arguments)

    monkeypatch.setattr(size_limits, "write_all", full)
    monkeypatch.setattr(LogReader, "_read_around_damage", shift_first)
    assert reads[read]() == reads[read]()
    assert kept(log) == 30
    log.close()


def test_failed_shift_is_reported_and_completed_by_recovery(tmp_path, monkeypatch):
    log = open_log(tmp_path, retention_max_messages=40)
    fill(log, 100)
    with monkeypatch.context() as patch:
        patch.setattr(size_limits, "write_all", full)
        patch.setattr(segment_shift, "sync_directory", full)
        with pytest.raises(LogFailedError, match="No space"):
            log.retention.retain(0, 100)
    log.close()
    findings = [each for each in LogInspector(tmp_path).items() if isinstance(each, InspectionFinding)]
    (damage,) = [each for each in findings if each.damage]
    assert damage.kind == "unreadable" and "start it" in damage.advice
    log = open_log(tmp_path)
    assert (kept(log), log.damage) == (30, ())
    log.close()


def test_older_segments_make_room_for_sealing_the_active_one(tmp_path, monkeypatch):
    log = open_log(tmp_path, segment_max_bytes=60 * MESSAGE)
    fill(log, 100)
    log.configure(LogOptions(retention_max_messages=20))
    first, create = segments(tmp_path)[0], writer.create_segment
    monkeypatch.setattr(writer, "create_segment", lambda *each: full() if first.exists() else create(*each))
    log.retention.retain(0, 100)
    assert 14 <= kept(log) <= 16
    log.close()


def test_segment_that_may_not_be_shifted_stays_whole_on_a_full_disk(tmp_path, monkeypatch):
    log = open_log(tmp_path, retention_max_messages=40)
    fill(log, 100)
    os.link(segments(tmp_path)[0], tmp_path / "snapshot")
    with monkeypatch.context() as patch:
        patch.setattr(size_limits, "write_all", full)
        with pytest.raises(OSError, match=r"No space.* needs 1 MiB .* because .*link"):
            log.retention.retain(0, 100)
    assert (kept(log), list(tmp_path.glob("*.cleaned"))) == (100, [])
    log.retention.retain(0, 100)
    assert (kept(log), len(segments(tmp_path))) == (30, 2)
    log.close()


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("erased", [False, True])
def test_encrypted_segment_with_epochs_and_gaps_is_shortened(tmp_path, monkeypatch, erased, is_full):
    if is_full:
        monkeypatch.setattr(size_limits, "write_all", full)
    options = LogOptions(encryption=True, retention_max_messages=40)
    keyring = MasterKeyring(MasterKey.of(b"sixteen bytes ok", "key"))
    reopen = partial(Log.open, tmp_path, stream_id=STREAM, partition=3, options=options, keyring=keyring)
    log = reopen()
    for first in range(0, 100, 2):
        if first % 20 == 0:
            log.writer.begin_epoch(first + 1)
        log.writer.append(numbered(first, 2, MESSAGE), log.last_epoch)
    if erased:
        log.erasure.erase([90, 91], DiskBandwidthThrottle(0))
    log.retention.retain(0, 100)
    log.writer.append(numbered(100, 2), log.last_epoch)
    log.close()
    assert not [each for each in LogInspector(tmp_path).items() if isinstance(each, InspectionFinding)]
    log = reopen()
    start = log.start_offset
    assert start in (68, 70)
    assert numbers(read_all(log)) == [n for n in range(start, 102) if not (erased and n in (90, 91))]
    assert (log.epochs, log.damage) == (((61, start), (81, 80)), ())
    log.close()
