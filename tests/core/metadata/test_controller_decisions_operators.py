"""Decisions of the controller about drained servers and forced elections."""

from __future__ import annotations

from controller_cases import TICK, WHERE, Controlled

from liftbridge.core.metadata.broker_operations import BrokerMaintenanceFlag, SetMaintenanceFlagOperation
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.operations import ChangeCoordinatorOperation, JoinGroupOperation
from liftbridge.core.metadata.replica_operations import ElectionMode

DRAIN = SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.DRAINED)


def leaders(cluster: Controlled) -> list[str]:
    return [partition.leader for partition in cluster.state.stream("orders").partitions]


# -- drained servers


def test_leaderships_of_a_drained_broker_are_spread_evenly():
    cluster = Controlled(partitions=4)
    cluster.apply(DRAIN)
    cluster.run(TICK)
    assert sorted(leaders(cluster)) == ["b", "b", "c", "c"]
    assert set(cluster.partition.isr) == {"a", "b", "c"}
    assert cluster.is_("a", BrokerState.ACTIVE)


def test_drain_lasts_over_restarts_and_controller_changes():
    cluster = Controlled(partitions=4)
    cluster.apply(DRAIN)
    cluster.run(60)
    cluster.begin()
    cluster.register("a")
    cluster.run(60)
    assert cluster.is_("a", BrokerState.ACTIVE)
    for number in range(4):
        cluster.isr("a", "b", "c", partition=number)
    assert "a" not in leaders(cluster)
    assert cluster.run(60) == []  # it is not given anything, to be relieved of it at once
    cluster.apply(SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.DRAINED, end=True))
    cluster.run(60)
    assert cluster.partition.leader == "a"


def test_drained_broker_leads_only_as_last_resort():
    cluster = Controlled()
    cluster.isr("a")
    cluster.apply(DRAIN)
    assert cluster.run(10) == []
    cluster.isr("a", "b")
    cluster.run(TICK)
    assert cluster.partition.leader == "b"


def test_drained_broker_replaces_a_stopping_leader_as_last_resort():
    cluster = Controlled()
    cluster.isr("a", "b")
    cluster.apply(DRAIN)
    cluster.run(TICK)
    assert cluster.partition.leader == "b"
    cluster.leaving = {"b"}
    cluster.run(TICK)
    assert cluster.partition.leader == "a"
    cluster.isr("a", "c")
    cluster.run(TICK)
    assert cluster.partition.leader == "c"


def test_drained_broker_is_the_last_choice_after_a_leader_failure():
    cluster = Controlled()
    cluster.apply(SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.DRAINED))
    cluster.up = {"b", "c"}
    cluster.run(4)
    assert cluster.partition.leader == "c"
    cluster.up = {"b"}
    cluster.run(4)
    assert cluster.partition.leader == "b"


def test_groups_of_a_drained_broker_get_another_coordinator():
    cluster = Controlled()
    cluster.apply(JoinGroupOperation("g", "one", ("orders",), "a"))
    cluster.apply(DRAIN)
    done = cluster.run(TICK)
    assert [type(operation) for operation in done].count(ChangeCoordinatorOperation) == 1
    assert cluster.state.groups["g"].coordinator == "b"
    assert cluster.run(20) == []


# -- elections at any price


def without_anybody_in_sync() -> Controlled:
    """Only a had everything, and it is dead."""
    cluster = Controlled()
    cluster.isr("a")
    cluster.up = {"b", "c"}
    cluster.run(4)
    assert cluster.partition.leader == ""
    return cluster


def test_forced_election_chooses_the_most_complete_replica():
    cluster = without_anybody_in_sync()
    cluster.control.force_elections([WHERE], cluster.now)
    assert dict(cluster.control.missing_log_ends()) == {"b": [WHERE], "c": [WHERE]}
    cluster.state_positions("b", b=(1, 4))
    assert cluster.run(TICK) == []
    cluster.state_positions("c", c=(1, 6))
    (operation,) = cluster.run(TICK)
    assert [change.mode for change in operation.changes] == [ElectionMode.FORCED]
    assert cluster.partition.leader == "c"
    assert cluster.partition.unclean_epoch == cluster.partition.leader_epoch
    assert not cluster.control.pending_forced_elections(cluster.now)


def test_forced_election_does_not_wait_for_silent_replicas():
    cluster = without_anybody_in_sync()
    cluster.control.force_elections([WHERE], cluster.now)
    cluster.state_positions("b", b=(1, 4))
    assert cluster.run(2) == []
    cluster.run(2)
    assert cluster.partition.leader == "b"


def test_impossible_forced_election_expires():
    cluster = without_anybody_in_sync()
    cluster.up = set()
    cluster.run(4)
    cluster.control.force_elections([WHERE], cluster.now)
    assert cluster.control.pending_forced_elections(cluster.now)
    cluster.run(7)
    assert not cluster.control.pending_forced_elections(cluster.now)
    cluster.up = {"b", "c"}
    cluster.run(TICK)
    assert cluster.control.missing_log_ends() == {}


def test_complete_replica_is_not_skipped():
    cluster = Controlled()
    cluster.control.force_elections([WHERE], cluster.now)
    assert not cluster.control.pending_forced_elections(cluster.now)
    cluster = without_anybody_in_sync()
    cluster.control.force_elections([WHERE], cluster.now)
    cluster.up = {"a", "b", "c"}
    cluster.run(TICK)
    cluster.state_positions()
    cluster.run(TICK)
    assert cluster.partition.leader == "a"
    assert cluster.partition.unclean_epoch == 0
