"""Truncated messages stay readable for a while, and no longer than they would have in the log."""

import errno
import os
import shutil
import time
from functools import partial

import pytest
from keyed_helpers import KEYRING, MASTER_KEY
from log_helpers import numbered, numbers, open_log, read_all, segments
from repair_helpers import LIMITS, RECORDS, build

from liftbridge.admin.logs.files import read_records
from liftbridge.broker.datadir import reserve
from liftbridge.log import DiskBandwidthThrottle, discard_log
from liftbridge.log.files import replace_log_file
from liftbridge.log.inspect import InspectionFinding, LogInspector
from liftbridge.log.set_aside import KEPT_DAYS


def offsets_in(kept):
    records = list(read_records(LogInspector(kept), pytest.fail))
    assert all(each.value.startswith(b"%d:" % each.offset) for each in records)
    return [each.offset for each in records]


@pytest.mark.parametrize("kind", ["plain", "compressed", "encrypted", "sparse"])
def test_copy_has_what_the_truncation_removes(scratch, monkeypatch, kind):
    monkeypatch.setenv("LIFTBRIDGE_ENCRYPTION_KEY", MASTER_KEY)
    options = {"compressed": {"compression": "lz4"}, "encrypted": {"encryption": True, "keyring": KEYRING}}
    erased = list(range(1, RECORDS, 6)) if kind == "sparse" else []
    for offset in range(0, RECORDS, 2):
        log = build(scratch / str(offset), **options.get(kind, {}))
        log.erasure.erase(erased, DiskBandwidthThrottle())
        kept, end = log.truncation.set_aside(offset), log.truncation.truncate(offset)
        log.writer.append(numbered(end, 2, size=99), log.last_epoch)
        log.close()
        assert offsets_in(kept) == [each for each in range(end, RECORDS) if each not in erased]
        assert kind != "encrypted" or not any(b"xxxxx" in each.read_bytes() for each in kept.iterdir())
        findings = [
            each for each in LogInspector(log.directory).items() if isinstance(each, InspectionFinding)
        ]
        assert [(each.kind, each.damage, each.path) for each in findings] == [("kept", False, kept)]


def test_nothing_is_set_aside_without_a_message(scratch):
    log = build(scratch)
    log.writer.begin_epoch(99)
    assert log.truncation.set_aside(RECORDS) is log.truncation.set_aside(RECORDS + 1) is None
    log.close()


def test_two_copies_at_the_same_time_get_two_names(scratch, monkeypatch):
    log = build(scratch)
    monkeypatch.setattr(time, "time_ns", lambda: 5)
    assert log.truncation.set_aside(30) != log.truncation.set_aside(30)
    log.close()


def test_failed_copy_leaves_nothing_behind(scratch, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    log = build(scratch)
    monkeypatch.setattr("liftbridge.log.set_aside.replace_log_file", full)
    with pytest.raises(OSError, match="No space"):
        log.truncation.set_aside(3)
    assert not list(scratch.glob("*.truncated"))
    assert numbers(read_all(log)) == list(range(RECORDS))
    log.close()


@pytest.mark.parametrize("size", [100, 1 << 20])
def test_reserve_lets_a_full_disk_truncate_only_a_little(tmp_path, monkeypatch, size):
    """A large copy would use up the reserve, which deleting a stream needs."""

    def needs_reserve(*arguments):
        if (tmp_path / reserve.RESERVE_FILE).stat().st_size == reserve.RESERVE_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        replace_log_file(*arguments)

    log = open_log(tmp_path / "log")
    for offset in range(3):
        log.writer.append(numbered(offset, 1, size))
    reserve.fill(tmp_path)
    log._state.shared.with_reserve = partial(reserve.write_with_reserve, tmp_path)
    monkeypatch.setattr("liftbridge.log.set_aside.replace_log_file", needs_reserve)
    if size == 100:
        assert offsets_in(log.truncation.set_aside(1)) == [1, 2]
        assert log.truncation.truncate(1) == 1
    else:
        with pytest.raises(OSError, match="No space"):
            log.truncation.set_aside(1)
    log.close()


@pytest.mark.parametrize("reopens", [False, True])
@pytest.mark.parametrize("cause", ["age", "retention", "purge", "erasure", "operator"])
def test_copy_is_deleted_when_its_messages_would_be(scratch, cause, reopens):
    log = build(scratch)
    kept = log.truncation.set_aside(30)
    log.truncation.truncate(30)
    log.writer.append(numbered(30, 9), log.last_epoch)
    if reopens:
        log.close()
        log = open_log(scratch, **LIMITS)
    last_ns = int(kept.stem.partition("-")[2]) + KEPT_DAYS * 86400 * 10**9
    log.erasure.erase([29], DiskBandwidthThrottle())
    log.retention.drop_before(30)
    assert log.copies.due_ns(30) > last_ns
    log.copies.drop_expired(last_ns, 30)
    assert kept.exists()
    if cause == "erasure":
        log.erasure.erase([45], DiskBandwidthThrottle())  # only the copy has this offset
    else:
        if cause == "retention":
            log.retention.drop_before(39)
        elif cause == "operator":
            shutil.rmtree(kept)
        due = last_ns + (cause in ("age", "operator")), 31 if cause == "purge" else 0
        assert log.copies.due_ns(due[1]) <= due[0]
        log.copies.drop_expired(*due)
    assert not kept.exists() and log.copies.due_ns(99) > 2**62
    log.close()


def test_discarded_log_is_kept_only_on_request(scratch):
    directory = scratch / "log"
    build(directory).close()
    kept = discard_log(directory, keep=True)
    assert discard_log(directory, keep=True) is None, "a repetition, as after a crash"
    assert (list(directory.iterdir()), offsets_in(kept)) == ([kept], list(range(RECORDS)))
    log = open_log(directory)
    assert (log.next_offset, log.damage, len(segments(directory))) == (0, (), 1)
    log.close()
    assert discard_log(directory, keep=False) is None
    assert not directory.exists()
