"""Short simulated runs of the Raft core with faults. `make sim` runs more."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from harness import run_python
from raft_simulator.disk import FsyncLatencySettings, SimulatedDisk
from raft_simulator.faults import PROFILES, RaftFaultInjector
from raft_simulator.host import RaftHost
from raft_simulator.scheduler import SECOND, EventScheduler
from raft_simulator.seeds import SimulationTotals, runs
from raft_simulator.simulation import run
from raft_simulator.storage import RaftStorage
from rounds import soak

from liftbridge.core.raft import (
    EntryKind,
    RaftLogEntry,
    RaftMembership,
    RaftReadyBatch,
    RaftStateMachine,
    RaftStateSnapshot,
    SnapshotMeta,
)

HERE = Path(__file__).parent
SEEDS = soak(10, 20)  # of each profile


@pytest.mark.slow
@pytest.mark.parametrize("profile", PROFILES)
@pytest.mark.soak
def test_simulated_raft_groups_keep_the_invariants(profile):
    total = SimulationTotals()
    for result in runs(10_000, SEEDS, profile):
        assert not result.problem, result.report()
        total.add(result)
    # Else all would be well because nothing happens.
    assert total.acked > 10 * SEEDS
    assert total.terms > 3 * SEEDS
    assert total.events > 800 * SEEDS


@pytest.mark.soak
@pytest.mark.parametrize("profile", soak(("everything",), PROFILES))
def test_seed_reproduces_a_run(profile):
    one, other = (run(5, profile, digest=True, trace=True) for _ in range(2))
    assert one == other
    assert one.trace
    assert one.digest != run(6, profile, digest=True).digest


def test_every_profile_gives_a_different_run():
    assert len({run(5, profile, digest=True).digest for profile in PROFILES}) == len(PROFILES)


def test_run_is_equal_in_every_process():
    """The other process has a different hash seed, so its sets have another order."""
    program = (
        "from raft_simulator.simulation import run\n"
        "print([run(seed, 'everything', digest=True).digest for seed in range(4)])"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=HERE, env=environment, text=True)
    assert output == f"{[run(seed, 'everything', digest=True).digest for seed in range(4)]}\n"


def test_seeds_cover_all_profiles():
    assert [result.profile for result in runs(6, 6, None)] == list(PROFILES)


def test_program_prints_the_trace_and_the_totals(tmp_path):
    arguments = "--seed", 5, "--profile", "power", "--trace"
    done = run_python(HERE / "simulate.py", *arguments, folder=tmp_path, seconds=110)
    *trace, totals = done.out.splitlines()
    assert (done.status, tuple(trace)) == (0, run(5, "power", trace=True).trace)
    assert totals.endswith("nothing found")


def test_every_fault_of_every_profile_exists():
    names = {name for profile in PROFILES.values() for name in profile}
    assert all(callable(getattr(RaftFaultInjector, f"_{name}", None)) for name in names)


def test_finding_has_a_description_and_a_command(monkeypatch):
    """The broken node sends a vote before it is stored. A second run reproduces the finding."""
    real = RaftStateMachine.ready

    def ready(core):
        found = real(core)
        votes = [message for message in found.later if type(message).__name__ == "VoteReply"]
        return found if not votes else _moved(found, votes)

    monkeypatch.setattr(RaftStateMachine, "ready", ready)
    result = run(0, "network")
    assert "its disk" in result.problem
    text = result.report()
    assert text.startswith(f"seed 0, profile network: {result.problem}\n")
    assert text.endswith("again: tests/python tests/sim/simulate.py --seed 0 --profile network --trace")
    assert any("take " in line for line in result.trace)
    assert run(0, "network") == result


def _moved(ready, votes):
    later = [message for message in ready.later if message not in votes]
    return replace(ready, messages=[*ready.messages, *votes], later=later)


def test_exception_of_a_node_is_a_finding(monkeypatch):
    def tick(core, jitter):
        raise KeyError("gone")

    monkeypatch.setattr(RaftStateMachine, "tick", tick)
    result = run(0, "network")
    assert result.problem.startswith("a node raised an exception:")
    assert "KeyError: 'gone'" in result.problem


def test_cluster_without_progress_is_a_finding(monkeypatch):
    monkeypatch.setattr(RaftHost, "expire_election_timeout", lambda host: None)
    monkeypatch.setattr(RaftStateMachine, "campaign", lambda core: None)
    monkeypatch.setattr(RaftStateMachine, "tick", lambda core, jitter: None)
    result = run(0, "network")
    assert "after all faults healed the cluster does not come to rest" in result.problem
    assert "follower in 1" in result.problem


def test_log_continues_behind_a_snapshot_whose_record_is_missing():
    """A process dies between writing a snapshot of the leader and the record that starts the log after it."""
    scheduler = EventScheduler()
    disk = SimulatedDisk(scheduler, Random(1), FsyncLatencySettings())
    deaths = []

    def start():
        storage = RaftStorage(disk, deaths.append, lambda storage, records: None)
        storage.start(lambda: None)
        scheduler.run(scheduler.now + SECOND)
        return storage

    def save(storage, snapshot, *indices):
        entries = [RaftLogEntry(index, 1, EntryKind.COMMAND) for index in indices]
        storage.save(RaftReadyBatch(0, (), snapshot, None, entries, (), (), ()), lambda: None)
        scheduler.run(scheduler.now + SECOND)

    storage = start()
    save(storage, None, 1, 2)
    disk.crash_after(2)  # the snapshot and its sync
    save(storage, RaftStateSnapshot(SnapshotMeta(5, 1, RaftMembership()), b""))
    assert len(deaths) == 1
    disk.kill()
    save(start(), None, 6)
    found = start().stored()
    assert (found.snapshot.meta.index, [entry.index for entry in found.entries]) == (5, [6])
