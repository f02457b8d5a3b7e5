"""Sealed segments are checked completely, and at most once per interval."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from log_helpers import numbered, open_log, segments
from repair_helpers import LIMITS, RECORDS, build, follow, repair, spoil, zero

from liftbridge.log import CleaningStoppedError, differing_digests, reader, truncation


def ignore(size):
    """Do not limit the rate."""


def test_every_flipped_byte_is_found(tmp_path):
    log = build(tmp_path)
    sealed = log.segments.sealed[1]
    size = sealed.path.stat().st_size
    assert log.reader.check(sealed, 1000.0, ignore) == []
    for position in (0, 40, *range(4096, size, 37), size - 1):
        spoil(sealed.path, position)
        assert log.reader.check(sealed, 1000.0, ignore), position
        spoil(sealed.path, position)
    assert log.reader.check(sealed, 1000.0, ignore) == []
    log.close()


@pytest.mark.parametrize("finder", ["scrub", "repair"])
def test_files_that_a_running_truncation_has_deleted_are_no_damage(tmp_path, monkeypatch, finder):
    """A follower that retention has overtaken resets its log just when the scrub of its start begins."""
    log, examined, found = build(tmp_path), threading.Event(), []
    sealed, examine, write_segment = log.segments.sealed[1], reader.examine, truncation.write_segment
    look = {
        "scrub": lambda: log.reader.check(sealed, 1000.0, ignore),
        "repair": lambda: log.reader.damage_at(sealed.base_offset),
    }[finder]

    def examine_and_tell(*arguments):
        result = examine(*arguments)
        examined.set()
        return result

    def write_after_a_look(*arguments):
        found.append(pool.submit(look))
        examined.wait()
        return write_segment(*arguments)

    monkeypatch.setattr(reader, "examine", examine_and_tell)
    monkeypatch.setattr(truncation, "write_segment", write_after_a_look)
    with ThreadPoolExecutor(1) as pool:
        log.truncation.truncate(0)
        assert found[0].result() == []
    log.close()


def test_segment_behind_an_earlier_copy_of_its_neighbour_is_found(tmp_path):
    """Both files are whole, but the batches of one do not follow those of the other."""
    for name, synced in (("one", False), ("other", True)):  # which each batch tells of those before it
        log = open_log(tmp_path / name, **LIMITS)
        for n in range(0, RECORDS, 3):
            log.writer.append(numbered(n, 3))
            if synced:
                log.writer.sync()
        log.close()
    first = segments(tmp_path / "one")[0]
    first.write_bytes(segments(tmp_path / "other")[0].read_bytes())
    first.with_suffix(".index").unlink()
    log = open_log(tmp_path / "one", **LIMITS)
    behind = log.segments.sealed[1]
    (damage,) = log.reader.check(behind, 1000.0, ignore)
    assert damage.reason == "it was written after a different batch than the one that precedes it"
    repair(log, log)
    assert log.reader.check(log.segments.sealed[1], 1000.0, ignore) == []
    log.close()


@pytest.mark.parametrize(
    "fault", [lambda path: os.truncate(path, 4500), lambda path: zero(path, 4500, 90), os.unlink]
)
def test_missing_and_truncated_files_are_found(tmp_path, fault):
    log = build(tmp_path)
    sealed = log.segments.sealed[1]
    fault(sealed.path)
    damage = log.reader.check(sealed, 1000.0, ignore)
    assert all(
        sealed.base_offset <= each.first_offset < each.next_offset <= sealed.next_offset for each in damage
    )
    assert damage
    log.close()


def test_time_of_the_last_check_survives_restart(tmp_path):
    log = build(tmp_path)
    for sealed in log.segments.sealed:
        log.reader.check(sealed, 1000.0, ignore)
    log.close()
    log = open_log(tmp_path, **LIMITS)
    assert [sealed.last_check for sealed in log.segments.sealed[:3]] == [1000.0] * 3
    log.close()


def test_check_keeps_its_rate_and_can_be_stopped(tmp_path):
    log = open_log(tmp_path, segment_max_bytes=5 << 20)
    while not log.segments.sealed:
        log.writer.append(numbered(log.next_offset, 100, size=4000))
    log.writer.sync()
    spent = []
    log.reader.check(log.segments.sealed[0], 1000.0, spent.append)
    assert sum(spent) == log.segments.sealed[0].size
    assert max(spent) <= 1 << 20

    def stop(size):
        raise CleaningStoppedError("stop")

    with pytest.raises(CleaningStoppedError):
        log.reader.check(log.segments.sealed[0], 2000.0, stop)
    assert log.segments.sealed[0].last_check == 1000.0
    log.close()


def digests_of(log):
    found, place = b"", 0
    while place < log.next_offset:
        digests, place, _ = log.reader.digests(place, log.next_offset, 300)
        found += digests
    return found


def test_digests_depend_only_on_messages(tmp_path):
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log", compression="lz4")
    own = digests_of(leader)
    assert len(own) == 16 * RECORDS
    assert digests_of(log) == own
    log.retention.drop_before(20)
    assert len(digests_of(log)) < len(own)
    assert differing_digests(own, digests_of(log)) == []
    changed = bytearray(own)
    changed[16 * 7 + 8] ^= 1
    ((offset, _, _),) = differing_digests(own, bytes(changed))
    assert offset == 7
    leader.close()
    log.close()
