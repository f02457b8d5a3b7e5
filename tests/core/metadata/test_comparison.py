"""Without a leader, the replica with the most complete log is elected."""

from __future__ import annotations

import pytest
from controller_cases import STREAM, TICK, WHERE, Controlled
from metadata_cases import copy_of

from liftbridge.core.metadata.comparison import Wait
from liftbridge.core.metadata.operations import PauseStreamOperation, ResumeStreamOperation
from liftbridge.core.metadata.replica_operations import (
    ChangeLeadersOperation,
    ElectionMode,
    LeaderChange,
    ReassignPartitionsOperation,
    ReplicaReassignment,
)

SESSION = 3.0


def restarted(*, in_sync: str = "abc", **guarantees: int) -> Controlled:
    """All servers were restarted, and no partition has a leader."""
    cluster = Controlled(**guarantees)
    if "a" not in in_sync:
        cluster.apply(ChangeLeadersOperation((LeaderChange(STREAM, 0, cluster.partition.epoch, in_sync[0]),)))
    cluster.isr(*in_sync)
    cluster.up = set()
    cluster.run(SESSION + TICK)
    for name in "abc":
        cluster.register(name)
    assert not cluster.partition.leader
    return cluster


def modes(done: list[object]) -> list[ElectionMode]:
    return [
        change.mode for each in done if isinstance(each, ChangeLeadersOperation) for change in each.changes
    ]


def test_most_complete_log_leads():
    cluster = restarted(min_isr=2)
    cluster.up = set("abc")
    cluster.run(TICK)
    assert not cluster.partition.leader
    cluster.state_positions(a=(1, 7), b=(1, 9), c=(1, 9))
    cluster.run(TICK)
    assert cluster.partition.leader == "b"
    assert cluster.partition.unclean_epoch == 0


def test_higher_epoch_precedes_higher_offset():
    cluster = restarted(min_isr=2)
    cluster.up = set("abc")
    cluster.run(TICK)
    cluster.state_positions(a=(1, 12), b=(2, 9), c=(1, 12))
    cluster.run(TICK)
    assert cluster.partition.leader == "b"


def test_damaged_log_does_not_lead_before_an_equal_intact_one():
    cluster = restarted(min_isr=2)
    cluster.up = set("abc")
    cluster.run(TICK)
    cluster.state_positions(damaged="ab", a=(1, 9), b=(1, 9), c=(1, 9))
    cluster.run(TICK)
    assert cluster.partition.leader == "c"


def test_last_in_sync_replica_does_not_lead_before_a_longer_log():
    """It lost the end of its log while it was stopped. The others had left the ISR by stopping earlier."""
    cluster = restarted(in_sync="a", min_isr=1)
    assert cluster.partition.elr == ("a",)
    cluster.up = set("abc")
    cluster.run(TICK)
    cluster.state_positions(a=(1, 3), b=(1, 9), c=(1, 8))
    assert modes(cluster.run(TICK)) == [ElectionMode.COMPARED]
    partition = cluster.partition
    assert (partition.leader, partition.isr, partition.elr) == ("b", ("b",), ())
    assert partition.unclean_epoch == 0


def test_last_in_sync_replica_leads_if_no_log_is_longer():
    cluster = restarted(in_sync="c", min_isr=1)
    cluster.up = set("abc")
    cluster.run(TICK)
    cluster.state_positions(a=(1, 9), b=(1, 8), c=(1, 9))
    assert modes(cluster.run(TICK)) == [ElectionMode.CLEAN]
    assert cluster.partition.leader == "c"


def test_absent_replica_delays_an_election_for_one_session():
    cluster = restarted(in_sync="a", min_isr=1)
    cluster.up = {"a"}
    cluster.run(TICK)
    cluster.state_positions()
    cluster.run(SESSION - 2 * TICK)
    assert not cluster.partition.leader
    cluster.run(2 * TICK)
    assert cluster.partition.leader == "a"


def test_replica_does_not_lead_before_it_has_opened_its_log():
    """Only then does it know whether the log is doubtful."""
    cluster = restarted(in_sync="a", min_isr=1)
    cluster.up = set("abc")
    cluster.run(TICK)
    cluster.state_positions("b", "c")
    cluster.run(3 * SESSION)
    assert not cluster.partition.leader
    cluster.state_positions()
    cluster.run(TICK)
    assert cluster.partition.leader == "a"


@pytest.mark.parametrize("end", ["return", "force"])
def test_doubtful_majority_waits_for_the_absent_replica(end):
    cluster = restarted(min_isr=2)
    cluster.up = {"a", "b"}
    cluster.run(TICK)
    cluster.state_positions(doubtful="ab", a=(1, 7), b=(1, 8))
    cluster.run(10 * SESSION)
    assert not cluster.partition.leader
    ((*_, wait),) = cluster.control.blocked_elections(cluster.now)
    assert wait == Wait(awaited=("c",), doubtful=tuple(sorted({*cluster.partition.elr} - {"c"})))
    if end == "force":
        cluster.control.force_elections([WHERE], cluster.now)
    else:
        cluster.up.add("c")
        cluster.run(TICK)
        cluster.state_positions(c=(1, 9))
    cluster.run(TICK)
    assert cluster.partition.leader == ("b" if end == "force" else "c")
    assert not [*cluster.control.blocked_elections(cluster.now)]


def test_majority_of_eligible_replicas_elects_at_once():
    cluster = restarted(min_isr=2)
    cluster.up = {"b", "c"}
    cluster.run(TICK)
    cluster.state_positions(b=(1, 9), c=(1, 7))
    cluster.run(TICK)
    assert cluster.partition.leader == "b"


def test_eligible_replica_leads_only_after_reporting_its_position():
    """It may have lost messages that its leader has not yet missed."""
    cluster = restarted(min_isr=2)
    cluster.up = set("abc")
    cluster.run(TICK)
    cluster.state_positions(a=(1, 9), b=(1, 9), c=(1, 2))
    cluster.run(TICK)
    assert (cluster.partition.leader, cluster.partition.elr) == ("b", ("c",))
    cluster.up = {"a", "c"}
    cluster.run(SESSION + TICK)
    assert not cluster.partition.leader
    cluster.state_positions(a=(1, 9), c=(1, 2))
    cluster.run(SESSION)
    assert cluster.partition.leader == "a"


def test_only_replica_leads_at_once():
    cluster = Controlled("abc", replicas=1)
    cluster.register("a")
    assert not cluster.partition.leader
    cluster.run(TICK)
    assert cluster.partition.leader == "a"
    assert cluster.state.feature_level == 0


def test_replica_outside_isr_does_not_replace_the_last_in_sync_one():
    cluster = Controlled(min_isr=1)
    cluster.isr("a")
    change = LeaderChange(STREAM, 0, cluster.partition.epoch, "b", ElectionMode.COMPARED)
    assert cluster.apply(ChangeLeadersOperation((change,))).results[0].refusal is not None
    assert cluster.partition.leader == "a"


def paused_and_restarted(name: str) -> Controlled:
    """The partition is paused, and one of its servers restarts within its session."""
    cluster = Controlled("abcd")
    cluster.apply(PauseStreamOperation("orders", STREAM, (0,), False, 1))
    cluster.register(name)
    cluster.run(TICK)
    assert cluster.partition.leader
    assert copy_of(cluster.state).partition("orders", 0) == cluster.partition
    return cluster


@pytest.mark.parametrize("name", ["a", "b"])
def test_resume_after_a_restart_compares_the_logs(name):
    cluster = paused_and_restarted(name)
    cluster.apply(ResumeStreamOperation("orders", STREAM, (0,), 2))
    cluster.run(TICK)
    assert not cluster.partition.leader
    cluster.state_positions(a=(1, 7), b=(1, 7), c=(1, 9))
    cluster.run(TICK)
    assert cluster.partition.leader == "c"
    assert not cluster.partition.compares_on_resume


def test_resume_without_a_restart_keeps_the_leader():
    cluster = Controlled()
    cluster.apply(PauseStreamOperation("orders", STREAM, (0,), False, 1))
    cluster.apply(ResumeStreamOperation("orders", STREAM, (0,), 2))
    assert cluster.partition.leader == "a"


def test_move_of_a_paused_partition_compares_the_logs():
    cluster = paused_and_restarted("b")
    change = ReplicaReassignment(STREAM, 0, cluster.partition.epoch, ("a", "d"))
    cluster.apply(ReassignPartitionsOperation((change,)))
    assert cluster.partition.running_for_move and not cluster.partition.leader
