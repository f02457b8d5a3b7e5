"""A log with holes has the epochs and timestamps of an intact one, and becomes one when they are filled."""

import os
import random
import shutil

import pytest
from keyed_helpers import KEYRING
from log_helpers import (
    KEY,
    SEGMENT_HEADER,
    Record,
    batch,
    indexes,
    numbers,
    open_log,
    read_all,
    read_past_damage,
    segments,
)
from repair_helpers import copied_from, damage_of, repair, spoil
from rounds import soak

from liftbridge._log import truncation_boundary
from liftbridge.admin.logs.files import read_records
from liftbridge.core.epochs import agreed_end
from liftbridge.log import CorruptBatchError, DiskBandwidthThrottle, ReceivedBatches, given_up_range
from liftbridge.log.files import index_path
from liftbridge.log.inspect import InspectionFinding, LogInspector
from liftbridge.log.manifest import Manifest

END = 60
KINDS = {
    "plain": {},
    "encrypted": {"encryption": True, "keyring": KEYRING},
    "keyed": {"keyed": True},
    "compacted": {"compact": True},
}
PLACES = {"start": slice(0, 2), "middle": slice(2, 4), "end": slice(-2, None), "all": slice(None)}
UNTHROTTLED = DiskBandwidthThrottle()


def extend(log, end):
    """Append batches of three numbered records, and begin an epoch before every third."""
    for first in range(log.next_offset, end, 3):
        if first % 9 == 0:
            log.writer.begin_epoch(first // 9 + 1)
        builder = batch(
            Record(b"%d:" % n + b"x" * 20, 1000 * n, key=b"%d" % (n if n % 4 else 0))
            for n in range(first, first + 3)
        )
        builder.linked = log.options.keyed
        log.writer.append(builder, log.last_epoch)
    log.writer.sync()


class Replica:
    """A follower's `log` with its manifest, and the log of its `leader`."""

    def __init__(self, root, kind="plain", committed=END):
        self.options = {"segment_max_bytes": 1000, **KINDS[kind]}
        self.leader = open_log(root / "leader", **self.options)
        extend(self.leader, END)
        self.directory, self.manifest = root / "log", Manifest()
        self.open()
        self.catch_up()
        if kind == "compacted":
            for log in (self.leader, self.log):
                log.compaction.compact(2**62, END, UNTHROTTLED)
                assert len(read_all(log)) < END
        self.log.record_commit(committed, trusted=True)
        self.log.close()

    def open(self):
        self.log = open_log(self.directory, manifest=self.manifest, replicated=True, **self.options)
        return self.log

    def reopen(self):
        self.log.close()
        return self.open()

    def lose(self, place):
        """Delete segments with their indexes, open the log, and return the lost offsets."""
        paths = segments(self.directory)
        bases = [*(int(each.stem) for each in paths), END]
        first, following, _ = PLACES[place].indices(len(paths))
        for path in paths[first:following]:
            path.unlink()
            index_path(path).unlink(missing_ok=True)
        if place == "all":
            shutil.rmtree(self.directory)
        self.open()
        return bases[first], bases[following]

    def catch_up(self):
        log, leader = self.log, self.leader
        while log.next_offset < leader.next_offset or log.last_epoch < leader.last_epoch:
            payload, _ = leader.reader.read_batches(log.next_offset, log.last_epoch, 400)
            received = ReceivedBatches(payload, log.next_offset)
            log.writer.append_batches(received, len(received))
        log.writer.sync()

    def check(self, without=()):
        """The log equals the leader's, also for the inspector and after a scan of its segments."""
        start = self.log.start_offset
        wanted = [each for each in read_all(self.leader, start) if each.offset not in without]
        end, epochs = self.leader.next_offset, dict(self.leader.epoch_ends)
        for step in ("running", "reopened", "scanned"):
            log = self.log
            assert (log.damage, damage_of(log), log.next_offset) == ((), [], end), step
            assert read_all(log, start) == wanted, step
            assert dict(log.epoch_ends) == {epoch: at for epoch, at in epochs.items() if at > start}, step
            for offset in range(start, end):
                found = next((each.offset for each in wanted if each.offset >= offset), end)
                assert log.reader.offset_at_or_after(1000 * offset) == found, step
            for key, offset in {each.key: each.offset for each in wanted if log.keys is not None}.items():
                assert log.keys.newest(key) == offset, step
            log.close()
            items = LogInspector(self.directory, promised=self.manifest.get(KEY)).items()
            assert not [each for each in items if isinstance(each, InspectionFinding) and each.damage], step
            if step == "reopened":
                self.manifest = Manifest(None, {KEY: log.promised._replace(epochs=(), timestamp=0)})
                for index in indexes(self.directory):
                    index.unlink()
            self.open()
        self.log.close()
        self.leader.close()


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", KINDS)
def test_hole_keeps_its_epochs_and_is_filled(scratch, kind, place):
    replica = Replica(scratch, kind)
    lost, leader = replica.lose(place), replica.leader
    for _ in range(2):
        log = replica.log
        assert (log.holes, log.unrecorded_holes, log.doubtful_end) == ((lost,), (), 0)
        assert (log.epochs, log.epoch_ends) == (leader.epochs, leader.epoch_ends)
        assert (log.last_epoch, log.last_timestamp) == (leader.last_epoch, leader.last_timestamp)
        replica.reopen()
    repair(replica.log, leader)
    replica.check()


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("reopens", [False, True])
def test_hole_is_filled_after_further_appends(scratch, place, reopens):
    replica = Replica(scratch)
    replica.lose(place)
    extend(replica.leader, END + 12)
    replica.catch_up()
    if reopens:
        replica.reopen()
    assert replica.log.epochs == replica.leader.epochs
    repair(replica.log, replica.leader)
    replica.check()


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("reopens", [False, True])
def test_truncation_into_a_hole_keeps_the_rest_of_it(scratch, place, reopens):
    replica = Replica(scratch)
    first, following = replica.lose(place)
    end = following - 6
    assert replica.log.truncation.truncate(end) == end
    log = replica.reopen() if reopens else replica.log
    assert (log.holes, log.next_offset) == (((first, end),), end)
    assert log.epochs == tuple(each for each in replica.leader.epochs if each[1] < end)
    replica.catch_up()
    repair(log, replica.leader)
    replica.check()


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("seed", range(soak(40, 600)))
def test_any_sequence_of_damage_and_use_ends_in_an_equal_log(scratch, seed):
    chance = random.Random(seed)
    replica = Replica(scratch, chance.choice(list(KINDS)))
    leader = replica.leader
    replica.open()
    for step in chance.choices(["damage", "damage", "append", "truncate", "fill", "reopen"], k=8):
        log = replica.log
        if step == "damage":
            log.close()
            path = chance.choice(segments(replica.directory))
            at = chance.randint(SEGMENT_HEADER, path.stat().st_size)
            how = chance.choice(["delete", "cut", "flip"])
            if how == "delete":
                path.unlink()
            elif how == "cut":
                os.truncate(path, at)
            else:
                spoil(path, at)
            if how == "flip" or (chance.random() < 0.5 and (how == "delete" or not log.options.compact)):
                index_path(path).unlink(missing_ok=True)
            replica.open()
        elif step == "append":
            extend(leader, leader.next_offset + 6)
            replica.catch_up()
        elif step == "truncate" and not log.options.compact:
            log.truncation.truncate(chance.randrange(0, log.next_offset + 1, 3))
        elif step == "fill" and (damage := damage_of(log)):
            offset, (hole, *_) = chance.choice(damage)
            log.repair.fill(offset, copied_from(leader, hole.first_offset, hole.next_offset)[:1])
        elif step == "reopen":
            replica.reopen()
        log = replica.log
        log.record_commit(log.next_offset, trusted=True)
        assert not log.unrecorded_holes, step
        assert agreed_end(log.epoch_ends, leader.epoch_ends) == log.next_offset, step
    replica.catch_up()
    repair(replica.log, leader)
    replica.check()


def test_lost_marker_of_the_last_epoch_is_restored(scratch):
    replica = Replica(scratch)
    log = replica.open()
    size = log.segments.active.end
    log.writer.begin_epoch(50)
    log.record_commit(END, trusted=True)
    log.close()
    os.truncate(segments(replica.directory)[-1], size)
    indexes(replica.directory)[-1].unlink()
    log = replica.open()
    assert (log.holes, log.last_epoch, log.epochs[-1]) == ((), 50, (50, END))


@pytest.mark.parametrize("keeps_index", [False, True])
def test_no_epoch_seems_to_reach_into_an_unrecorded_hole(scratch, keeps_index):
    """An index after the unknown offsets does not change that."""
    replica = Replica(scratch, committed=3)
    one, two, following = segments(replica.directory)[1:4]
    for path in (one, index_path(one)):
        path.unlink()
    os.truncate(two, SEGMENT_HEADER)
    if not keeps_index:
        index_path(two).unlink()
    log, hole = replica.open(), (int(one.stem), int(following.stem))
    assert log.holes == log.unrecorded_holes == (hole,)
    real = dict(replica.leader.epoch_ends)
    assert all(end <= real[epoch] for epoch, end in log.epoch_ends)
    log.record_commit(END, trusted=True)
    assert log.promised.committed == hole[0], "the manifest gets no assumption"
    repair(log, replica.leader)
    log.record_commit(END, trusted=True)
    assert (log.promised.committed, log.promised.epochs) == (END, replica.leader.epochs)
    replica.check()


@pytest.mark.parametrize("rest", [0, 6])
@pytest.mark.parametrize("kind", ["plain", "encrypted"])
def test_first_hole_is_shortened_to_the_start_of_another_replica(scratch, kind, rest):
    replica = Replica(scratch, kind)
    _, following = replica.lose("start")
    start = following - rest
    replica.log.retention.shorten_first_hole(start)
    for _ in range(2):
        log = replica.log
        assert (log.start_offset, log.promised.start) == (start, start)
        assert log.holes == (((start, following),) if rest else ())
        replica.reopen()
    repair(replica.log, replica.leader)
    replica.check()


def test_shortening_a_hole_keeps_the_batches_after_it(scratch):
    replica = Replica(scratch)
    spoil(segments(replica.directory)[0], SEGMENT_HEADER + 200)
    indexes(replica.directory)[0].unlink()
    log = replica.open()
    assert log.holes == ((0, 3),)
    log.retention.shorten_first_hole(3)
    assert log.promised.start == 3
    assert numbers(read_past_damage(replica.reopen())[0]) == list(range(3, END))


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", ["plain", "encrypted", "keyed"])
def test_given_up_hole_keeps_its_epochs_and_offsets(scratch, kind, place):
    replica = Replica(scratch, kind)
    first, following = replica.lose(place)
    log = replica.log
    assert log.repair.fill(first, [given_up_range(first, following, log.epochs)]) == []
    extend(replica.leader, END + 6)
    replica.catch_up()
    replica.check(without=range(first, following))


@pytest.mark.parametrize("given_up", [(0, 3), (9, 39), (51, END), (0, END + 9)])
@pytest.mark.parametrize("kind", ["plain", "keyed"])
def test_replica_that_has_given_up_messages_sets_them_aside(scratch, kind, given_up):
    replica = Replica(scratch, kind)
    kept = replica.open().erasure.give_up(*given_up, UNTHROTTLED)
    found = {each.offset for path in kept for each in read_records(LogInspector(path), pytest.fail)}
    assert found >= set(range(*given_up)) & set(range(END))
    assert replica.log.erasure.give_up(*given_up, UNTHROTTLED) == []
    replica.check(without=range(*given_up))


def test_messages_of_a_damaged_segment_are_not_given_up(scratch):
    replica = Replica(scratch)
    spoil(segments(replica.directory)[0], SEGMENT_HEADER + 200)
    log = replica.open()
    with pytest.raises(CorruptBatchError):
        log.erasure.give_up(3, 6, UNTHROTTLED)
    assert numbers(read_all(log, 3)) == list(range(3, END))


@pytest.mark.parametrize("is_cut", [True, False])
def test_end_of_a_compacted_segment_with_a_damaged_index_is_copied_again(tmp_path, is_cut):
    replica = Replica(tmp_path, "compacted")
    first = replica.log.segments.sealed[0]
    os.truncate(index_path(first.path), 50)
    if is_cut:
        os.truncate(first.path, truncation_boundary(first.open(), 3)[0])
    replica.open()
    assert replica.reopen().holes == (((3, first.next_offset),) if is_cut else ())
    repair(replica.log, replica.leader)
    replica.check()
