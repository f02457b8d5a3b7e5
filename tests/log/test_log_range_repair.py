"""Damaged offsets are replaced by those of other replicas."""

import os
import random
import shutil

import pytest
from disk.machine import CHANGES, KILLS, plan
from log_helpers import (
    KEY,
    SEGMENT_HEADER,
    STREAM,
    check_past_damage,
    indexes,
    numbered,
    numbers,
    open_log,
    read_all,
    segments,
    starting_at,
)
from repair_helpers import (
    LIMITS,
    RECORDS,
    build,
    check_whole,
    copied_from,
    damage_of,
    follow,
    repair,
    spoil,
    zero,
)
from rounds import calls_of

from liftbridge._log import truncation_boundary
from liftbridge.log import (
    CorruptBatchError,
    Log,
    LogOptions,
    MasterKeyring,
    RangeMismatchError,
    ReceivedBatches,
    ReplicaBatchRange,
)
from liftbridge.log.encryption_keys import MasterKey
from liftbridge.log.inspect import LogInspector
from liftbridge.log.inspection_results import InspectionFinding
from liftbridge.log.manifest import Manifest, ManifestEntry


def harm(chance, directory):
    """One fault in a random file."""
    path = chance.choice(segments(directory))
    size = path.stat().st_size
    match chance.randrange(6):
        case 0 | 1:
            spoil(path, chance.randrange(size), chance.choice([1, 1, 400]))
        case 2:
            zero(path, chance.randrange(size), 300)
        case 3:
            os.truncate(path, chance.randrange(size))
        case 4:
            path.unlink()
        case 5 if indexes(directory):
            spoil(chance.choice(indexes(directory)), 60)


@pytest.mark.parametrize("running", [False, True], ids=["stopped", "running"])
@pytest.mark.parametrize("seed", range(40))
def test_random_faults_are_repaired(scratch, seed, running):
    chance = random.Random(seed)
    leader = build(scratch / "leader")
    log = follow(leader, scratch / "log")
    log.close()
    if running:
        log = open_log(scratch / "log", **LIMITS)
    for _ in range(chance.randint(1, 4)):
        harm(chance, scratch / "log")
    if not running:
        log = open_log(scratch / "log", manifest=starting_at(0), **LIMITS)
    if log.next_offset < RECORDS:
        log.close()
        pytest.skip("the end of the log is lost without a trace, which replication repairs")
    repair(log, leader)
    assert (log.epochs, log.last_epoch) == (leader.epochs, leader.last_epoch)
    check_whole(log, scratch / "log")
    leader.close()


def test_log_without_any_batch_keeps_the_last_epoch_through_its_repair(tmp_path):
    """Without it, the leader would tell the follower to truncate its log to nothing."""
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log")
    log.close()
    for path in segments(tmp_path / "log"):
        path.unlink()
    log = open_log(tmp_path / "log", **LIMITS)
    assert (log.next_offset, log.last_epoch) == (RECORDS, leader.last_epoch)
    repair(log, leader)
    assert log.last_epoch == leader.last_epoch > 0
    log.close()
    log = open_log(tmp_path / "log", **LIMITS)
    assert log.last_epoch == leader.last_epoch
    log.close()
    leader.close()


def test_unrecorded_hole_at_the_end_refuses_a_later_epoch(tmp_path):
    """The log may continue in its last known epoch at any time."""
    leader = build(tmp_path / "leader")
    log = open_log(tmp_path / "log", manifest=Manifest(None, {KEY: ManifestEntry(RECORDS, start=0)}))
    assert (log.unrecorded_holes, log.last_epoch) == (((0, RECORDS),), 0)
    with pytest.raises(RangeMismatchError):
        repair(log, leader)
    log.close()
    leader.close()


def batch_position(log, offset):
    """Where the batch with an offset lies: its file and the position in it."""
    sealed = log.segments.holder(offset)
    opened = sealed.open() if sealed else log.segments.active
    return opened.path, truncation_boundary(opened, offset)[0]


def lose(log, *offsets):
    """Damage the batches with these offsets."""
    for path, position in [batch_position(log, offset) for offset in offsets]:
        spoil(path, position + 90)


def test_replicas_damaged_in_different_places_repair_each_other(tmp_path):
    leader = build(tmp_path / "leader")
    first, second = follow(leader, tmp_path / "first"), follow(leader, tmp_path / "second")
    lose(leader, *range(18, 42, 3))
    lose(first, *range(0, 30, 3))
    lose(second, *range(30, 60, 3))
    repair(leader, first, second)
    check_whole(leader, tmp_path / "leader")


def test_only_offsets_missing_everywhere_stay_lost(tmp_path):
    leader = build(tmp_path / "leader")
    first, second = follow(leader, tmp_path / "first"), follow(leader, tmp_path / "second")
    for log, offsets in ((leader, range(6, 30)), (first, range(12, 45)), (second, range(3, 24))):
        lose(log, *offsets[::3])
    for log, others in ((leader, (first, second)), (first, (second, leader)), (second, (leader, first))):
        repair(log, *others)
        assert check_past_damage(log, RECORDS) == set(range(12, 24))
    for log in (leader, first, second):
        log.close()
        log = open_log(log.directory, **LIMITS)
        assert check_past_damage(log, RECORDS) == set(range(12, 24))
        log.close()


def test_lost_offsets_are_not_replicated_as_removed(tmp_path):
    leader = build(tmp_path / "leader")
    lost = segments(tmp_path / "leader")[1]
    leader.close()
    lost.unlink()
    leader = open_log(tmp_path / "leader", **LIMITS)
    (damage,) = leader.damage
    with pytest.raises(CorruptBatchError):
        leader.reader.read_batches(damage.first_offset, 0)
    _, described = leader.reader.read_batches(damage.next_offset, 0)
    assert described[0][0] == damage.next_offset
    leader.close()


def test_offsets_removed_on_the_source_are_removed_by_repair(tmp_path):
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log")
    lose(log, 0, 3, 6)
    leader.retention.drop_before(20)
    start = leader.start_offset
    assert 9 <= start <= 20
    repair(log, leader)
    assert damage_of(log) == []
    assert numbers(read_all(log)) == list(range(9, RECORDS))
    log.close()


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_repaired_batches_are_encrypted_with_the_logs_own_key(tmp_path, compression):
    def opened(name, text):
        options = LogOptions(**LIMITS, encryption=True, compression=compression)
        keyring = MasterKeyring(MasterKey.of(text, "a test"))
        return Log.open(tmp_path / name, stream_id=STREAM, partition=3, options=options, keyring=keyring)

    leader, log = opened("leader", b"k" * 32), opened("log", b"m" * 32)
    for n in range(0, RECORDS, 3):
        leader.writer.append(numbered(n, 3, size=60), epoch=1)
    while log.next_offset < RECORDS:
        payload, described = leader.reader.read_batches(log.next_offset, log.last_epoch, 400)
        log.writer.append_batches(ReceivedBatches(payload, log.next_offset), len(described))
    log.writer.sync()
    lose(log, 3, 21, 57)
    repair(log, leader)
    log.close()
    assert b"xxxxxxxx" not in b"".join(path.read_bytes() for path in segments(tmp_path / "log"))
    log = opened("log", b"m" * 32)
    assert numbers(read_all(log)) == list(range(RECORDS))
    log.close()
    spoil(segments(tmp_path / "log")[0], 1024 + 60)  # the data key
    log = opened("log", b"m" * 32)
    repair(log, leader)
    assert numbers(read_all(log)) == list(range(RECORDS))
    log.close()
    leader.close()


def test_batches_of_a_wrong_epoch_are_rejected(tmp_path):
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log")
    lose(log, 27)
    before = {path.name: path.read_bytes() for path in segments(tmp_path / "log")}
    for epoch in (1, 99):
        other = open_log(tmp_path / f"other{epoch}")
        other.truncation.begin_at(27)
        other.writer.append(numbered(27, 3), epoch=epoch)
        payload, _ = other.reader.read_batches(27, epoch)
        with pytest.raises(RangeMismatchError, match=f"epoch {epoch}"):
            log.repair.fill(27, [ReplicaBatchRange(27, 30, ReceivedBatches(payload, 27))])
        other.close()
    assert {path.name: path.read_bytes() for path in segments(tmp_path / "log")} == before
    repair(log, leader)
    check_whole(log, tmp_path / "log")


def test_repair_does_not_replace_intact_messages(tmp_path):
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log")
    other = open_log(tmp_path / "other")
    for n in range(0, RECORDS, 3):
        other.writer.append(numbered(n, 3, size=21), epoch=0)
    lose(log, 3)
    copied = copied_from(other, 0, 3) + copied_from(leader, 3, 6) + copied_from(other, 6, 30)
    assert log.repair.fill(3, copied) == []
    assert all(len(message.value) < 24 for message in read_all(log))
    check_whole(log, tmp_path / "log")


def test_inspector_finds_no_damage_in_a_repaired_log(tmp_path):
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log")
    lose(log, 3, 21, 45)
    repair(log, leader)
    log.close()
    findings = [
        item for item in LogInspector(tmp_path / "log").items() if isinstance(item, InspectionFinding)
    ]
    assert findings == []


RUN = """
from pathlib import Path
from log_helpers import open_log
from repair_helpers import LIMITS, repair

log, leader = (open_log(Path(name).absolute(), **LIMITS) for name in ("log", "leader"))
repair(log, leader)
log.close()
"""


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("action", KILLS, ids=lambda action: action.name)
def test_repair_survives_a_kill_at_every_call(machine, scratch, action):
    """Either the old or the new file exists, and the next repair finishes the work."""
    leader = build(scratch / "origin" / "leader")
    log = follow(leader, scratch / "origin" / "log")
    lose(log, 3, 6, 21)
    log.close()
    leader.close()
    os.truncate(segments(scratch / "origin" / "log")[2], SEGMENT_HEADER + 300)
    segments(scratch / "origin" / "log")[-2].unlink()
    log = open_log(scratch / "origin" / "log", **LIMITS)
    lost = check_past_damage(log, RECORDS)
    log.close()
    sizes = set()
    for at in calls_of(action, KILLS):
        root = scratch / "root"
        shutil.copytree(scratch / "origin", root)
        ended = machine.run("code", root, plan(CHANGES, at, action), code=RUN)
        log, leader = open_log(root / "log", **LIMITS), open_log(root / "leader", **LIMITS)
        left = check_past_damage(log, RECORDS)
        assert left <= lost
        sizes.add(len(left))
        repair(log, leader)
        check_whole(log, root / "log")
        leader.close()
        shutil.rmtree(root)
        if ended.code == 0:
            break
    assert at > 30
    assert len(sizes) > 2


@pytest.mark.parametrize("seed", range(12))
def test_lost_offsets_stay_known_after_truncation_inside_damage(scratch, seed):
    """This includes files that were written by a repair."""
    chance = random.Random(seed)
    leader = build(scratch / "leader")
    log = follow(leader, scratch / "log")
    path = chance.choice(segments(scratch / "log"))
    spoil(path, SEGMENT_HEADER + 90)
    for offset, damage in damage_of(log):
        log.repair.fill(offset, copied_from(leader, damage[0].first_offset, damage[0].next_offset))
    log.close()
    for path in segments(scratch / "log")[-chance.randint(1, 2) :]:
        path.unlink()
    log = open_log(scratch / "log", **LIMITS)
    damaged = check_past_damage(log, RECORDS)
    assert damaged
    cut = chance.randint(min(damaged), RECORDS - 1)
    end = log.truncation.truncate(cut)
    lost = {offset for offset in damaged if offset < end}
    assert check_past_damage(log, end) == lost
    log.close()
    log = open_log(scratch / "log", **LIMITS)
    assert check_past_damage(log, end) == lost


def test_garbage_in_unused_key_slots_is_header_damage(tmp_path):
    leader = build(tmp_path / "leader")
    log = follow(leader, tmp_path / "log")
    log.close()
    path = segments(tmp_path / "log")[1]
    spoil(path, 1100)
    log = open_log(tmp_path / "log", **LIMITS)
    (damage,) = log.damage
    assert (damage.path, damage.reason) == (path, "the header block is damaged")
    assert damage.first_offset == damage.next_offset
    repair(log, leader)
    check_whole(log, tmp_path / "log")
    assert not path.read_bytes()[1024:4096].strip(b"\0")
