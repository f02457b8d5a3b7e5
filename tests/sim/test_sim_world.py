"""The simulated network, clocks and disks."""

from __future__ import annotations

from random import Random

import pytest
from raft_simulator.clock import HostClock
from raft_simulator.disk import (
    DAMAGED,
    DiskFullError,
    FsyncLatencySettings,
    InjectedCrashError,
    SimulatedDisk,
)
from raft_simulator.network import NetworkConditions, SimulatedNetwork
from raft_simulator.scheduler import MILLISECOND, SECOND, EventScheduler
from raft_simulator.world import SimulatedWorld


class Chance(Random):
    """Chance whose `random` and `choice` are given; the rest follows from a seed."""

    def __init__(self, *, roll, keep=None):
        super().__init__(1)
        self.rolls = roll
        self.keep = keep

    def random(self):
        return self.rolls.pop(0) if isinstance(self.rolls, list) else self.rolls

    def choice(self, seq):
        return self.keep if self.keep is not None else seq[0]


def disk(random=None):
    scheduler = EventScheduler()
    return scheduler, SimulatedDisk(scheduler, random or Random(1), FsyncLatencySettings())


def nothing():
    pass


def synced(scheduler, what):
    what.sync(nothing)
    scheduler.run(scheduler.now + SECOND)


# ---- time ----


def test_events_run_in_order_of_time_and_creation():
    scheduler = EventScheduler()
    seen = []
    scheduler.after(20, seen.append, "late")
    scheduler.after(10, seen.append, "first")
    scheduler.after(10, seen.append, "second")
    scheduler.run(15)
    assert (seen, scheduler.now, len(scheduler)) == (["first", "second"], 15, 1)
    scheduler.run(100)
    assert (seen, scheduler.now, scheduler.handled) == (["first", "second", "late"], 100, 3)


def test_event_can_schedule_others():
    scheduler = EventScheduler()
    seen = []

    def again():
        seen.append(scheduler.now)
        scheduler.after(5, again)

    scheduler.after(0, again)
    scheduler.run(10)
    assert (seen, scheduler.now) == ([0, 5, 10], 10)


def test_event_in_the_past_raises_an_error():
    with pytest.raises(ValueError, match="3 us ago"):
        EventScheduler().after(-3, nothing)


def test_clocks_can_change_their_rate():
    scheduler = EventScheduler()
    clock = HostClock(scheduler, rate=2.0)
    fired = []
    clock.after(100, lambda: fired.append(scheduler.now))
    scheduler.run(1000)
    assert (fired, clock.monotonic()) == ([50], 2000)
    clock.set_rate(0.5)
    scheduler.run(2000)
    assert clock.monotonic() == 2500


# ---- network ----


def network(random=None, **conditions):
    scheduler = EventScheduler()
    net = SimulatedNetwork(scheduler, random or Random(1), NetworkConditions(**conditions))
    got = []
    for host in range(3):
        net.attach(host, lambda source, message, host=host: got.append((source, host, message)))
    return scheduler, net, got


def test_a_message_arrives_after_its_delay():
    scheduler, net, got = network(delay_from=100, delay_to=200)
    net.send(0, 1, "hello")
    scheduler.run(99)
    assert got == []
    scheduler.run(200)
    assert got == [(0, 1, "hello")]


def test_messages_can_be_lost_duplicated_and_reordered():
    scheduler, net, got = network(loss=0.3, double=0.3, late=0.3)
    for number in range(200):
        net.send(0, 1, number)
    scheduler.run(SECOND)
    numbers = [message for _, _, message in got]
    assert 0 < net.lost < 200
    assert len(set(numbers)) == 200 - net.lost
    assert len(numbers) > len(set(numbers))
    assert numbers != sorted(numbers)


def test_message_can_be_delayed_for_long():
    scheduler, net, got = network(hold=1.0, hold_from=SECOND, hold_to=2 * SECOND)
    net.send(0, 1, "late")
    scheduler.run(SECOND)
    assert got == []
    scheduler.run(3 * SECOND)
    assert got == [(0, 1, "late")]


def test_cut_has_one_direction_and_keeps_messages_in_flight():
    scheduler, net, got = network()
    net.send(0, 1, "before")
    net.cut([0], [1])
    net.send(0, 1, "lost")
    net.send(1, 0, "back")
    scheduler.run(SECOND)
    assert sorted(got) == [(0, 1, "before"), (1, 0, "back")]
    net.mend([0], [1])
    net.send(0, 1, "after")
    scheduler.run(2 * SECOND)
    assert got[-1] == (0, 1, "after")


def test_isolated_server_is_disconnected_in_both_directions():
    scheduler, net, got = network()
    net.isolate([0, 1])
    for source, target in ((0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)):
        net.send(source, target, "m")
    scheduler.run(SECOND)
    assert sorted(got) == [(0, 1, "m"), (1, 0, "m")]
    net.heal()
    net.send(2, 0, "healed")
    scheduler.run(2 * SECOND)
    assert got[-1] == (2, 0, "healed")


def test_old_messages_are_replayed_but_not_through_a_cut():
    scheduler, net, got = network()
    net.send(0, 1, "one")
    net.send(0, 2, "two")
    scheduler.run(SECOND)
    got.clear()
    net.replay(10, target=2)
    scheduler.run(2 * SECOND)
    assert got == [(0, 2, "two")]
    net.cut([0], [2])
    net.replay(10)
    scheduler.run(3 * SECOND)
    assert got == [(0, 2, "two"), (0, 1, "one")]


def test_a_slow_link_is_slow_in_one_direction():
    scheduler, net, got = network()
    net.slow(0, 1, SECOND)
    net.send(0, 1, "slow")
    net.send(1, 0, "quick")
    scheduler.run(100 * MILLISECOND)
    assert got == [(1, 0, "quick")]


# ---- disks ----


def test_write_is_visible_at_once_and_durable_after_a_sync():
    scheduler, store = disk()
    store.append("log", "a")
    assert (list(store.read("log")), list(store.durable("log")), store.unsynced) == (["a"], [], 1)
    synced(scheduler, store)
    assert (list(store.durable("log")), store.unsynced) == (["a"], 0)


def test_sync_covers_only_writes_before_its_start():
    scheduler, store = disk()
    done = []
    store.append("log", "a")
    store.sync(lambda: done.append(list(store.durable("log"))))
    store.append("log", "b")
    scheduler.run(SECOND)
    assert done == [["a"]]
    assert store.unsynced == 1


def test_power_loss_removes_unsynced_writes():
    scheduler, store = disk(Chance(roll=0.9, keep=0.0))
    store.append("log", "a")
    synced(scheduler, store)
    store.append("log", "b")
    store.cut("log", 0)
    store.replace("other", ["x"])
    store.power_loss()
    assert list(store.read("log")) == ["a"]
    assert list(store.read("other")) == []


def test_kill_neither_loses_nor_syncs_writes():
    scheduler, store = disk(Chance(roll=0.9, keep=0.0))
    done = []
    store.append("log", "a")
    store.sync(lambda: done.append("reported"))
    store.kill()
    scheduler.run(SECOND)
    assert done == [], "whoever waited is gone"
    assert (list(store.read("log")), store.unsynced) == (["a"], 1)
    store.power_loss()
    assert list(store.read("log")) == []


def test_any_subset_of_unsynced_writes_can_survive():
    # Not in order; the second of three is lost; the last one is whole.
    _, store = disk(Chance(roll=[0.9, 0.1, 0.9, 0.1, 0.9], keep=0.5))
    for record in "abc":
        store.append("log", record)
    store.power_loss()
    assert list(store.read("log")) == ["a", DAMAGED, "c"]


def test_last_surviving_write_can_be_torn():
    _, store = disk(Chance(roll=[0.1, 0.1, 0.1, 0.1], keep=0.5))
    store.append("log", "a")
    store.append("log", "b")
    store.power_loss()
    assert list(store.read("log")) == ["a", DAMAGED]


def test_file_replacement_is_atomic():
    scheduler, store = disk(Chance(roll=[0.0, 0.9, 0.9, 0.1], keep=0.5))
    store.replace("file", ["old"])
    synced(scheduler, store)
    store.replace("file", ["new", "newer"])
    store.append("file", "newest")
    store.append("log", "a")
    store._random.rolls = [0.9, 0.9, 0.1, 0.9]
    store.power_loss()
    assert list(store.read("file")) == ["old"]
    assert list(store.read("log")) == ["a"]


def test_lost_truncation_restores_old_records_after_new_ones():
    scheduler, store = disk(Chance(roll=0.9, keep=0.5))
    for record in "abc":
        store.append("log", record)
    synced(scheduler, store)
    store.cut("log", 1)
    store.append("log", "B")
    assert list(store.read("log")) == ["a", "B"]
    store._random.rolls = [0.9, 0.9, 0.1, 0.9]
    store.power_loss()
    assert list(store.read("log")) == ["a", "B", "c"]


@pytest.mark.parametrize("seed", range(50))
def test_synced_writes_are_never_lost(seed):
    """Random writes, syncs, kills and power losses keep the synced part of an append-only file."""
    chance = Random(seed)
    scheduler, store = disk(chance)
    covered = []
    written = 0
    for _ in range(200):
        what = chance.randrange(10)
        if what < 6:
            store.append("log", written)
            written += 1
        elif what < 8:
            now = list(store.read("log"))
            store.sync(lambda now=now: covered.append(len(now)))
        elif what < 9:
            scheduler.run(scheduler.now + 2 * MILLISECOND)
        else:
            if chance.random() < 0.5:
                store.kill()
            else:
                store.power_loss()
            # As a process that starts does: what is damaged is cut off, and what is left is synced.
            records = list(store.read("log"))
            good = records.index(DAMAGED) if DAMAGED in records else len(records)
            assert good >= max(covered, default=0)
            store.cut("log", good)
            written = good
            synced(scheduler, store)
            covered.append(good)
        assert list(store.read("log")) == list(range(written))


def test_full_disk_refuses_writes_but_not_truncation():
    _, store = disk()
    store.append("log", "a")
    store.full = True
    for write in (lambda: store.append("log", "b"), lambda: store.replace("log", ["b"])):
        with pytest.raises(DiskFullError, match="no room"):
            write()
    assert list(store.read("log")) == ["a"]
    store.cut("log", 0)
    assert list(store.read("log")) == []


def test_fuse_ends_the_process_before_the_chosen_write():
    _, store = disk()
    store.crash_after(2)
    store.append("log", "a")
    store.append("log", "b")
    with pytest.raises(InjectedCrashError):
        store.append("log", "c")
    assert list(store.read("log")) == ["a", "b"]
    store.append("log", "c")  # the fuse is gone


def test_flipped_bit_survives_a_restart():
    scheduler, store = disk()
    store.append("log", "a")
    store.append("log", "b")
    synced(scheduler, store)
    store.flip("log", 0)
    store.kill()
    assert list(store.read("log")) == [DAMAGED, "b"]
    assert list(store.durable("log")) == [DAMAGED, "b"]


def test_slow_syncs_take_longer():
    scheduler, store = disk(Chance(roll=0.5))
    store.speed.slow, store.speed.slow_to = 1.0, SECOND
    done = []
    store.append("log", "a")
    store.sync(lambda: done.append(scheduler.now))
    scheduler.run(100 * MILLISECOND)
    assert done == []
    scheduler.run(SECOND)
    assert len(done) == 1


def test_new_disk_is_empty():
    scheduler, store = disk()
    store.append("log", "a")
    synced(scheduler, store)
    store.wipe()
    assert (list(store.read("log")), list(store.durable("log"))) == ([], [])


# ---- the record of a world ----


def test_trace_is_bounded_but_the_digest_is_complete():
    def world(first):
        made = SimulatedWorld(7, trace_length=2, digest=True)
        for what in (first, "b", "c"):
            made.log_event(what, 1)
        return made

    one, other = world("a"), world("x")
    assert [line.split() for line in one.trace()] == [["0.000000", "b", "1"], ["0.000000", "c", "1"]]
    assert one.trace() == other.trace()
    assert one.digest != other.digest
    assert one.digest == world("a").digest
    with pytest.raises(ValueError, match="digest=True"):
        _ = SimulatedWorld(7).digest
