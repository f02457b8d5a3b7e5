"""Erasing single records from the files of a log."""

from __future__ import annotations

import random

import pytest
from compaction_helpers import compact, keyed, open_compacted
from log_helpers import numbered, numbers, open_log, read_all, read_all_reverse, segments
from repair_helpers import LIMITS, RECORDS, build, follow, repair, spoil

from liftbridge.log import DiskBandwidthThrottle
from liftbridge.log.erasure import read_completed, write_completed


def erase(log, *offsets):
    return log.erasure.erase(offsets, DiskBandwidthThrottle())


def in_files(log, offset):
    field = b"\x1a%c%d:x" % (21 + len(str(offset)), offset)
    return any(field in path.read_bytes() for path in log.directory.iterdir())


def check(log, erased):
    left = [each for each in range(RECORDS) if each not in erased]
    assert numbers(read_all(log)) == left
    assert numbers(read_all_reverse(log, RECORDS)) == left[::-1]
    assert log.next_offset == RECORDS


@pytest.mark.parametrize("seed", range(8))
def test_erased_records_are_in_no_file_and_all_others_stay(tmp_path, seed):
    chance, log, erased = random.Random(seed), build(tmp_path / "log"), set()
    epochs = log.epochs
    for _ in range(4):
        first = chance.randrange(RECORDS)
        offsets = {*range(first, min(RECORDS, first + chance.randrange(7))), chance.randrange(RECORDS)}
        done = erase(log, *offsets)
        assert (set(done.gone), set(done.removed)) == (offsets, offsets - erased)
        erased |= offsets
        check(log, erased)
    log.close()
    log = open_log(tmp_path / "log", **LIMITS)
    assert not log.damage and log.epochs == epochs
    for each in (log, follow(log, tmp_path / "copy")):
        check(each, erased)
        assert {offset for offset in range(RECORDS) if not in_files(each, offset)} == erased


@pytest.mark.parametrize("seed", range(8))
def test_hidden_records_are_skipped_while_the_files_have_them(tmp_path, seed):
    log = build(tmp_path / "log")
    hidden = {*random.Random(seed).sample(range(RECORDS), 5 * seed), 0, RECORDS - 1}
    log.hide(tuple(sorted(hidden)))
    check(log, hidden)
    assert all(log.reader.has(each) for each in hidden)


def test_offset_beyond_the_end_is_left_for_later(tmp_path):
    done = erase(build(tmp_path / "log"), RECORDS)
    assert not (done.gone or done.damaged)


def test_follower_gets_behind_an_erased_last_batch_also_after_compaction(tmp_path):
    log = open_compacted(tmp_path / "log")
    for key in (b"a", b"a", b"b"):
        keyed(log, (key, b"value"))
    erase(log, 2)
    assert compact(log).records_removed == 1
    _, described = log.reader.read_batches(0, 0)
    assert described[-1][1] == log.next_offset == 3


def test_damaged_segment_is_erased_after_its_repair(tmp_path):
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log")
    spoil(segments(log.directory)[0], 4096 + 200)
    done = erase(log, 0, 5, RECORDS - 1)
    assert (sorted(done.damaged), done.gone) == ([0, 5], [RECORDS - 1])
    before = log.replacements
    repair(log, leader)
    assert log.replacements > before
    assert erase(log, 0, 5).removed == [0, 5]
    check(log, {0, 5, RECORDS - 1})


def test_retention_keeps_a_segment_that_an_erasure_has_sealed(tmp_path):
    log = open_log(tmp_path / "log", retention_max_messages=5, segment_max_bytes=10_000)
    log.writer.append(numbered(0, 20))
    log.hide((7,))
    erase(log, 7)
    assert log.retention.retain(0, 20) == 0 and len(read_all(log)) == 19
    log.writer.append(numbered(20, 100))
    assert log.retention.retain(0, 120) == 1


def test_lost_note_counts_no_erasure_as_complete(tmp_path):
    assert read_completed(tmp_path) == 0
    write_completed(tmp_path, 7)
    assert read_completed(tmp_path) == 7
    spoil(tmp_path / "erased", 9)
    assert read_completed(tmp_path) == 0
