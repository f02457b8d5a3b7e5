"""The write-ahead log under power failures after every write and sync, and under failing syncs.

`disk/write_ahead.py` has the workload and the verdict.
"""

import errno
import itertools
import shutil
from copy import deepcopy

import pytest
from disk.machine import CALLS, Action, plan
from disk.powerloss import Disk, Kind, Order, materialise
from disk.torture import ROUNDS, SEED
from disk.write_ahead import CAPACITY, MUTANTS, REMOVALS, Expected

WRAP_AROUND = ["start", *["round"] * 12, "alone", "round", "bulk", *["round"] * 14, "stop"]
FAILING = ["start", *["round"] * 10, "reopen", "reopen", "round", "round"]
THREADS = pytest.mark.parametrize("native", [True, False], ids=["native", "workers"])
pytestmark = [pytest.mark.slow, pytest.mark.timeout(100 * ROUNDS + 60)]


def around(step):
    return ["start", *["round"] * 3, step, *["round"] * 3, step, "round"]


class Trial:
    """Runs scripts on simulated disks, and judges what power failures leave."""

    def __init__(self, machine, scratch, mutant=""):
        self.machine, self.scratch, self.mutant = machine, scratch, mutant
        self.seeds = itertools.count(SEED)
        self.events = []

    def run(self, script, *, tree=None, expected=None, how=None, **arguments):
        """Yield the disk and the expectation after each event. The directory begins as `tree`."""
        root = self._directory("second" if tree else "first", tree or {})
        disk, expected = Disk(root), deepcopy(expected or Expected())
        arguments |= {
            "script": script,
            "seed": arguments.get("seed", next(self.seeds)),
            "mutant": self.mutant,
        }
        events = self.machine.run("write-ahead", root, how or plan(CALLS), **arguments).events
        self.events = events
        for at, event in enumerate(events):
            disk.apply(event)
            expected.apply(events, at)
            yield disk, expected

    def lose_power(self, disk):
        seed = next(self.seeds)
        return disk.lose_power(seed, list(Order)[seed % len(Order)])

    def judge(self, disk, expected):
        expected.judge(self._directory("left", self.lose_power(disk)))

    def _directory(self, name, tree):
        shutil.rmtree(self.scratch / name, ignore_errors=True)
        materialise(tree, self.scratch / name)
        return self.scratch / name

    def cut_everywhere(self, script, **arguments):
        for _ in range(ROUNDS):
            for disk, expected in self.run(script, **arguments):
                self.judge(disk, expected)

    def cut_during_replay(self):
        for _ in range(2 * ROUNDS):
            *_, (disk, expected) = self.run(WRAP_AROUND[:-1])
            for after in self.run(["start", "round", "round"], tree=self.lose_power(disk), expected=expected):
                self.judge(*after)

    def fail_each_sync(self, **arguments):
        """Let one sync fail, after the logs have opened. Nothing that was acked may be lost."""
        seed = next(self.seeds)

        def count_syncs(script):
            list(self.run(script, seed=seed, **arguments))
            return sum(each.kind is Kind.SYNC for each in self.events)

        for at in range(count_syncs(["start"]) + 1, count_syncs(FAILING) + 1):
            how = plan([Kind.SYNC], at, Action.FAIL, errno.EIO)
            states = self.run(FAILING, how=how, seed=seed, tolerant=True, **arguments)
            for number, (disk, expected) in enumerate(states):
                if any(each.error for each in self.events[:number]) and next(self.seeds) % 4 == 0:
                    self.judge(disk, expected)


@pytest.fixture
def trial(machine, scratch):
    return Trial(machine, scratch)


@THREADS
def test_acked_messages_survive_a_wrap_around(trial, native):
    trial.cut_everywhere(WRAP_AROUND, native=native)
    (ring,) = {each.inode for each in trial.events if each.kind is Kind.CREATE and each.name == "write-ahead"}
    assert sum(len(each.data) for each in trial.events if each.inode == ring) > 1.5 * CAPACITY


def test_acked_messages_survive_an_interrupted_replay(trial):
    trial.cut_during_replay()


@pytest.mark.parametrize("step", [*REMOVALS, "reopen"])
def test_replay_brings_nothing_back(trial, step):
    trial.cut_everywhere(around(step))


@THREADS
def test_failed_sync_releases_no_entry(trial, native):
    trial.fail_each_sync(native=native)


def test_full_disk_does_not_block_acks(trial):
    """If the file cannot be created, the segments are synced directly."""
    how = plan([Kind.ALLOCATE], 1, Action.FAIL, errno.ENOSPC, onwards=True)
    *_, (disk, expected) = trial.run(["start", "round", "round"], how=how, tolerant=True)
    assert len(expected.required) >= 8
    trial.judge(disk, expected)


PLANTED = {
    "frames are not synced": ("lost", lambda trial: trial.cut_everywhere(WRAP_AROUND, native=False)),
    "nothing is replayed": ("lost", lambda trial: trial.cut_everywhere(WRAP_AROUND)),
    "a replay is not synced": ("lost|damaged", lambda trial: trial.fail_each_sync()),
    "a replay trusts the page cache": ("lost|damaged", lambda trial: trial.fail_each_sync()),
    "a replay writes into any file": (
        "damaged|returned",
        lambda trial: trial.cut_everywhere(around("compact")),
    ),
    "entries are released without a sync": (
        "lost|damaged",
        lambda trial: trial.cut_everywhere(WRAP_AROUND, native=False),
    ),
    "a failed sync releases entries": ("lost|damaged", lambda trial: trial.fail_each_sync()),
    "a truncation keeps the entries": (
        "damaged|returned|lost",
        lambda trial: trial.cut_everywhere(around("truncate")),
    ),
    "nothing is forgotten": ("not erased", lambda trial: trial.cut_everywhere(around("erase"))),
    "the manifest keeps the id": ("not trusted", lambda trial: trial.cut_everywhere(WRAP_AROUND)),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_planted_bug_is_found(machine, scratch, monkeypatch, mutant):
    finding, search = PLANTED[mutant]
    MUTANTS[mutant](monkeypatch.setattr)
    with pytest.raises(AssertionError, match=f"^({finding})"):
        search(Trial(machine, scratch, mutant))
