"""Repair without other replicas keeps all intact records and skips lost ones."""

import fcntl
import json
import os
import random

import pytest
from harness import run_command
from keyed_helpers import KEYRING
from log_helpers import (
    SEGMENT_HEADER,
    STREAM,
    check_past_damage,
    indexes,
    numbered,
    numbers,
    open_log,
    read_all,
    read_all_reverse,
    segments,
    starting_at,
    write_old_note,
)

from liftbridge.log.accept_loss import repair
from liftbridge.log.manifest import Manifest
from liftbridge.log.segments import PassThroughCodecFactory

LIMITS = {"segment_max_bytes": 1500}
RECORDS = 60


def build(directory, *, close=True, **options):
    log = open_log(directory, **LIMITS, **options)
    for n in range(0, RECORDS, 3):
        log.writer.append(numbered(n, 3))
    log.writer.sync()
    if close:
        log.close()


def spoil(path, position, length=1):
    with path.open("r+b") as file:
        file.seek(position)
        old = file.read(length)
        file.seek(position)
        file.write(bytes(byte ^ 0x41 for byte in old))


def accept(directory):
    return repair(directory, STREAM, 3, PassThroughCodecFactory(), Manifest())


@pytest.mark.parametrize("seed", range(25))
def test_repair_keeps_intact_records_and_skips_lost_ones(scratch, seed):
    chance = random.Random(seed)
    build(scratch, close=chance.random() < 0.5)
    for _ in range(chance.randint(1, 4)):
        path = chance.choice(segments(scratch))
        spoil(path, chance.randrange(path.stat().st_size), chance.choice([1, 1, 400]))
    if chance.random() < 0.3:
        chance.choice(segments(scratch)[1:-1]).unlink()
    log = open_log(scratch, **LIMITS)
    end = log.next_offset
    lost = check_past_damage(log, end)
    log.close()
    repaired = accept(scratch)
    assert {each.path for each in repaired} <= set(segments(scratch))
    assert all(each.kept.exists() for each in repaired)
    kept = [offset for offset in range(end) if offset not in lost]
    for _ in range(2):
        log = open_log(scratch, **LIMITS)
        assert log.damage == ()
        assert (log.start_offset, log.next_offset) == (0, end)
        assert numbers(read_all(log)) == kept
        assert numbers(read_all_reverse(log, end - 1)) == kept[::-1]
        for offset in range(end):
            behind = next((each for each in kept if each >= offset), end)
            assert log.reader.offset_at_or_after(1000 * offset) == behind
        log.close()
        for index in indexes(scratch):
            index.unlink()
    assert accept(scratch) == []
    log = open_log(scratch, **LIMITS)
    assert log.writer.append(numbered(end, 3)) == end
    assert numbers(read_all(log)) == [*kept, end, end + 1, end + 2]
    log.close()


def test_repair_without_the_master_key_rewrites_only_the_damaged_segment(tmp_path):
    options = {"encryption": True, "keyring": KEYRING}
    build(tmp_path, **options)
    spoil(first := segments(tmp_path)[0], SEGMENT_HEADER + 100)
    (repaired,) = accept(tmp_path)
    assert [(each.path, each.first_offset, each.next_offset) for each in repaired.damage] == [(first, 0, 3)]
    log = open_log(tmp_path, **LIMITS, **options)
    assert numbers(read_all(log)) == list(range(3, RECORDS))
    log.close()


def test_intact_log_is_not_repaired(tmp_path):
    build(tmp_path)
    before = {path.name: path.read_bytes() for path in segments(tmp_path)}
    assert accept(tmp_path) == []
    assert {path.name: path.read_bytes() for path in segments(tmp_path)} == before


def test_damaged_file_is_kept_after_repair(tmp_path):
    build(tmp_path)
    path = segments(tmp_path)[0]
    spoil(path, SEGMENT_HEADER + 90)
    damaged = path.read_bytes()
    (repaired,) = accept(tmp_path)
    assert repaired.kept.read_bytes() == damaged
    assert [(each.first_offset, each.next_offset) for each in repaired.damage] == [(0, 3)]
    assert path.stat().st_size < len(damaged)


@pytest.mark.parametrize("step", ["link", "replace"])
def test_interrupted_repair_loses_nothing(tmp_path, monkeypatch, step):
    build(tmp_path)
    spoil(segments(tmp_path)[0], SEGMENT_HEADER + 90)

    class CrashError(Exception):
        pass

    def crash(*_):
        raise CrashError

    target = os if step == "link" else type(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(target, step, crash)
        with pytest.raises(CrashError):
            accept(tmp_path)
    log = open_log(tmp_path, **LIMITS)
    assert check_past_damage(log, RECORDS) == {0, 1, 2}
    log.close()
    assert len(accept(tmp_path)) == 1
    log = open_log(tmp_path, **LIMITS)
    assert numbers(read_all(log)) == list(range(3, RECORDS))
    log.close()


# ---- the command ----


def command(*arguments, status):
    done = run_command("log", "repair", *map(str, arguments))
    assert done.status == status, done
    return done.out + done.err


def test_repair_command_changes_files_only_on_request(tmp_path):
    data = tmp_path / "data"
    directory = data / "streams" / str(STREAM) / "3"
    build(directory)
    (data / "lock").write_text("1\n")
    assert command(data, status=0) == ""
    path = segments(directory)[0]
    spoil(path, SEGMENT_HEADER + 90)
    damaged = path.read_bytes()
    text = command(data, status=1)
    assert "offsets 0 to 2" in text
    assert "--accept-loss" in text
    assert path.read_bytes() == damaged
    listed = run_command("log", "repair", str(data), "--json")
    assert (listed.status, json.loads(listed.out)["type"]) == (1, "damaged")
    with (data / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "a server runs on" in command(data, "--accept-loss", status=2)
        assert path.read_bytes() == damaged
    text = command(data, "--accept-loss", status=0)
    assert "the offsets 0 to 2 are given up" in text
    assert "was rewritten" in text
    assert command(data, status=0) == ""
    log = open_log(directory, **LIMITS)
    assert numbers(read_all(log)) == list(range(3, RECORDS))
    log.close()


def test_commands_report_a_log_that_lacks_committed_messages(tmp_path):
    directory = tmp_path / "streams" / str(STREAM) / "3"
    build(directory)
    write_old_note(directory, "incomplete", RECORDS - 1)
    assert run_command("log", "verify", str(directory)).status == 0
    write_old_note(directory, "incomplete", RECORDS)
    verified = run_command("log", "verify", str(directory))
    assert verified.status == 1
    assert f"the log ends at offset {RECORDS}, but messages up to offset {RECORDS} were" in verified.out
    assert f"the offsets {RECORDS} to {RECORDS} are given up" in command(directory, "--accept-loss", status=0)
    log = open_log(directory, **LIMITS)
    assert (log.damage, log.next_offset) == ((), RECORDS + 1), "the lost offset is not used again"
    log.close()


@pytest.mark.parametrize("loss", ["cut", "deleted"])
def test_index_shows_the_epochs_of_lost_messages(scratch, loss):
    log = open_log(scratch, **LIMITS)
    for epoch in range(1, 21):
        log.writer.begin_epoch(epoch)
        intact = log.segments.active.end
        log.writer.append(numbered(3 * (epoch - 1), 3), epoch)
    log.writer.begin_epoch(21)
    epochs = log.epochs
    log.close()
    if loss == "cut":
        os.truncate(segments(scratch)[-1], intact)
    else:
        for file in segments(scratch)[-2:]:
            file.unlink()
    for is_indexed in (True, False):  # opening the log deletes the index of a damaged segment
        log = open_log(scratch, **LIMITS)
        assert log.holes[-1][1] == RECORDS
        assert (log.epochs == epochs, log.unrecorded_holes) == (is_indexed, () if is_indexed else log.holes)
        log.close()


def test_damage_ends_when_truncation_or_retention_removes_it(scratch):
    build(scratch)
    files = segments(scratch)
    files[0].unlink()
    files[-2].unlink()
    log = open_log(scratch, manifest=starting_at(0), **LIMITS)
    older, newer = log.damage
    log.truncation.truncate(newer.first_offset)
    assert log.damage == (older,)
    log.retention.drop_before(older.next_offset)
    assert log.damage == ()
    log.close()
