"""Short simulated runs of whole clusters with faults. `make sim` runs more."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from rounds import soak

from liftbridge.core.metadata.controller_decisions import ControllerDecisionMaker
from liftbridge.core.replication.follower import FollowerStateMachine
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.sim.cluster.faults import PROFILES, ROTATION, ClusterFaultInjector
from liftbridge.sim.cluster.scenarios import SCENARIOS
from liftbridge.sim.cluster.simulation import ClusterSimulation
from liftbridge.sim.scheduler import SECOND
from liftbridge.sim.seeds import SimulationTotals, profile_of, runs
from liftbridge.sim.world import SimulatedWorld

run = ClusterSimulation.run

SEEDS = soak(4, 12)  # in a part
PARTS = soak(1, 5)  # of each profile
# How many of them are told apart at least: else all would be well because nothing happens.
LEADERS = {"network": 1.2, "failover": 1.3}
# `everything` has the faults of all profiles except `plots`, whose scenarios have a test of their own.
# Its few seeds may miss leader changes and disk faults, so those two profiles are not marked `long` either.
PROFILE_CASES = [
    pytest.param(each, marks=() if each in ("everything", "leaders", "disks") else pytest.mark.long)
    for each in PROFILES
]


@pytest.mark.slow
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("profile", PROFILE_CASES)
@pytest.mark.soak
def test_simulated_clusters_keep_the_invariants(profile, part):
    seeds = max(SEEDS, 6) if profile == "failover" else SEEDS  # the victim is not always the leader
    total = SimulationTotals()
    for result in runs("cluster", 100_000 + part * seeds, seeds, profile):
        assert not result.problem, result.report()
        total.add(result)
    assert total.acked > 5 * seeds  # a few seeds have most of them
    assert total.counts["reads"] > 20 * seeds
    assert total.counts["jobs confirmed"] > 5 * seeds
    assert total.counts["dead letters"] > seeds
    assert total.counts["leaders"] > LEADERS.get(profile, 1.5) * seeds
    assert total.events > 1000 * seeds
    assert total.operations > 100 * seeds


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_each_scenario_keeps_the_invariants(monkeypatch, name):
    """The few random runs above do not play all scenarios."""
    monkeypatch.setitem(PROFILES, "plots", (name,))
    result = run(2, "plots")
    assert not result.problem, result.report()


def test_operations_of_the_metadata_profile_take_effect():
    """Random runs rarely choose these. The profile `failover` has no faults of its own before `execute`."""
    world = SimulatedWorld(1)
    simulation = ClusterSimulation(world, "failover")
    checks, brokers = simulation.cluster.checks, list(simulation.cluster.brokers.values())

    def inject(*names):
        for name in names:
            simulation.faults._inject(name)
            world.scheduler.run(world.scheduler.now + SECOND // 5)

    world.scheduler.run(SECOND)
    inject("create", "join", "join")
    assert (len(checks.truth.streams), len(checks.truth.groups["g"].members)) == (2, 2)
    checks.agreed(brokers)
    inject("part", "delete")
    assert (list(checks.truth.streams), len(checks.truth.groups["g"].members)) == (["s1"], 1)
    for broker in brokers:
        for replica in broker.replicas.values():
            replica.flush()  # retention removes only what is synced
    inject("transfer", "retain", "retain")
    assert any(log.start_offset for broker in brokers for log in broker.logs.values())


@pytest.mark.slow
def test_permitted_losses_occur_in_simulations():
    """Without losses, the checks would prove nothing."""
    total = SimulationTotals()
    for result in runs("cluster", 200_011, 60, "power"):
        total.add(result)
        if total.counts["unclean elections"] and total.counts["acked by a leader alone and lost"]:
            return
    pytest.fail(f"a kind of loss does not occur: {total.counts}")


@pytest.mark.slow
def test_long_queue_gets_the_time_that_it_needs():
    assert not run(667, "metadata").problem


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("profile", soak(("plots",), PROFILES))
def test_seed_reproduces_a_run(profile):
    one, other = (run(5, profile, digest=True, trace=True) for _ in range(2))
    assert one == other
    assert one.trace
    assert one.digest != run(6, profile, digest=True).digest


def test_run_is_equal_in_every_process():
    """The other process has a different hash seed, so its sets have another order."""
    program = (
        "from liftbridge.sim.cluster.simulation import ClusterSimulation\n"
        "print([ClusterSimulation.run(seed, 'everything', digest=True).digest for seed in range(2)])"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"}
    output = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert output == f"{[run(seed, 'everything', digest=True).digest for seed in range(2)]}\n"


def test_seeds_cover_all_profiles():
    assert [profile_of("cluster", seed) for seed in range(len(ROTATION))] == list(ROTATION)
    assert set(ROTATION) == set(PROFILES)


def test_every_fault_of_every_profile_exists():
    names = {name for profile in PROFILES.values() for name in profile}
    assert all(
        name in SCENARIOS or callable(getattr(ClusterFaultInjector, f"_{name}", None)) for name in names
    )
    assert set(PROFILES["plots"]) == set(SCENARIOS)


def test_finding_has_a_description_and_a_command(monkeypatch):
    """The broken leader exposes uncommitted messages. A second run reproduces the finding."""
    real = LeaderStateMachine.commit

    def commit(leader):
        real(leader)
        leader.high_watermark = leader._log.next_offset - 1
        return leader.high_watermark

    monkeypatch.setattr(LeaderStateMachine, "commit", commit)
    result = run(0, "network")
    assert result.problem.startswith("J-1")
    text = result.report()
    assert text.startswith(f"seed 0, profile network: {result.problem}\n")
    assert text.endswith("again: liftbridge sim cluster --seed 0 --profile network --trace")
    assert any("append " in line for line in result.trace)
    assert run(0, "network") == result


def test_exception_of_a_server_is_a_finding(monkeypatch):
    def handle_fetch(leader, fetch, now):
        raise KeyError("gone")

    monkeypatch.setattr(LeaderStateMachine, "handle_fetch", handle_fetch)
    result = run(0, "network")
    assert result.problem.startswith("a broker raised an exception:")
    assert "KeyError: 'gone'" in result.problem


def test_follower_without_progress_is_a_finding(monkeypatch):
    monkeypatch.setattr(FollowerStateMachine, "changed_position", lambda follower: None)
    monkeypatch.setattr(FollowerStateMachine, "position", lambda follower: None)
    problems = (run(seed, "network").problem for seed in range(8))
    assert any(
        problem.startswith("J-21") and "after all faults healed the cluster does not" in problem
        for problem in problems
    )


def test_inactive_controller_is_a_finding(monkeypatch):
    monkeypatch.setattr(ControllerDecisionMaker, "poll", lambda control, now: [])
    assert any(run(seed, "failover").problem.startswith("J-22") for seed in range(4))


@pytest.mark.slow
@pytest.mark.soak
def test_acks_resume_soon_after_a_broker_failure():
    found = [dict(run(seed, "failover").counts)["ms without acks"] for seed in range(soak(3, 40))]
    assert 0 < max(found) < 2000  # of a session of 600
