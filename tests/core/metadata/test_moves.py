"""Replicas moved by operators, and their partitions during the move."""

from __future__ import annotations

import uuid
from collections import Counter
from dataclasses import replace

import pytest
from controller_cases import STREAM, TICK, WHERE, Controlled
from metadata_cases import copy_of, create

from liftbridge.core.metadata.broker_operations import (
    BrokerMaintenanceFlag,
    SetMaintenanceFlagOperation,
    UnregisterBrokerOperation,
)
from liftbridge.core.metadata.brokers import BrokerRegistry, BrokerState
from liftbridge.core.metadata.model import DurabilitySettings, StreamSettings
from liftbridge.core.metadata.moves import (
    MOVES_PER_BROKER,
    PlannedReplicaMove,
    may_need_moves,
    next_moves,
    placed_by_hand,
    resized,
)
from liftbridge.core.metadata.operations import (
    AddPartitionsOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.removal import check_removal, hindrance, stranded
from liftbridge.core.metadata.replica_operations import (
    ReassignPartitionsOperation,
    RebalanceOperation,
    ReplicaReassignment,
)
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


def move(cluster: Controlled, *replicas: str, partition: int = 0) -> None:
    found = cluster.state.partition("orders", partition)
    change = ReplicaReassignment(STREAM, partition, found.epoch, replicas)
    assert cluster.apply(ReassignPartitionsOperation((change,))).results[0].refusal is None


def refused(code: Reason, text: str):
    return pytest.raises(MetadataError, match=f"{code.name}.*{text}")


# -- the end of a move


def test_moved_leader_leaves_after_its_replacement_is_in_sync():
    cluster = Controlled("abcd")
    move(cluster, "d", "b", "c")
    assert cluster.run(20) == []
    cluster.isr("a", "b", "c", "d")
    assert cluster.partition.replicas == ("d", "b", "c", "a")
    (operation,) = cluster.run(TICK)
    assert [change.leader for change in operation.changes] == ["d"]
    assert (cluster.partition.replicas, cluster.partition.leader) == (("d", "b", "c"), "d")
    assert (cluster.partition.adding, cluster.partition.removing) == ((), ())


def test_dead_leader_does_not_delay_its_move():
    cluster = Controlled("abcd")
    move(cluster, "d", "b", "c")
    cluster.isr("a", "b", "c", "d")
    cluster.up = {"b", "c", "d"}
    cluster.now += 3
    cluster.carry_out()
    assert cluster.partition.replicas == ("d", "b", "c")
    assert cluster.partition.leader in ("b", "c", "d")


# -- paused partitions


def pause(cluster: Controlled, *partitions: int, paused: bool = True) -> None:
    if paused:
        cluster.apply(PauseStreamOperation("orders", STREAM, partitions, False, 1))
    else:
        cluster.apply(ResumeStreamOperation("orders", STREAM, partitions, 1))


def test_paused_partition_runs_during_its_move():
    cluster = Controlled("abcd")
    pause(cluster)
    move(cluster, "b", "d")
    assert (cluster.partition.paused, cluster.partition.running_for_move) == (False, True)
    assert copy_of(cluster.state).partition("orders", 0) == cluster.partition
    cluster.isr("a", "b", "c", "d")
    cluster.run(TICK)
    assert cluster.partition.replicas == ("b", "d")
    assert (cluster.partition.paused, cluster.partition.running_for_move) == (True, False)


def test_paused_partition_with_reordered_replicas_stays_paused():
    cluster = Controlled()
    pause(cluster)
    move(cluster, "c", "b", "a")
    assert (cluster.partition.paused, cluster.partition.replicas) == (True, ("c", "b", "a"))


def test_pause_during_a_move_applies_after_it():
    cluster = Controlled("abcd")
    move(cluster, "a", "b", "d")
    pause(cluster)
    assert (cluster.partition.paused, cluster.partition.running_for_move) == (False, True)
    epoch = cluster.partition.pause_times
    pause(cluster)
    assert cluster.partition.pause_times is epoch
    cluster.isr("a", "b", "d")
    assert (cluster.partition.paused, cluster.partition.running_for_move) == (True, False)


def test_partition_resumed_during_a_move_stays_open():
    cluster = Controlled("abcd")
    pause(cluster)
    move(cluster, "a", "b", "d")
    pause(cluster, paused=False)
    cluster.isr("a", "b", "d")
    assert (cluster.partition.paused, cluster.partition.running_for_move) == (False, False)


# -- placed by hand


def require_two(cluster: Controlled) -> None:
    """Set the minimum ISR of the stream itself, which otherwise follows the servers' configuration."""
    settings = StreamSettings(min_isr=2)
    cluster.apply(EditStreamOperation("orders", STREAM, settings, guarantees=DurabilitySettings(2)))


def test_reassignment_to_current_replicas_does_nothing():
    cluster = Controlled("abcd", partitions=2)
    moves = [
        PlannedReplicaMove("orders", 0, ("a", "b", "c")),
        PlannedReplicaMove("orders", 1, ("d", "b", "c")),
    ]
    ((found, change),) = placed_by_hand(cluster.state, moves)
    assert found == PlannedReplicaMove("orders", 1, ("d", "b", "c"), ("a", "b", "c"))
    assert change.replicas == ("d", "b", "c")


@pytest.mark.parametrize(
    ("stream", "partition", "replicas", "code", "text"),
    [
        ("other", 0, "a", Reason.NOT_FOUND, "No such stream"),
        ("orders", 7, "a", Reason.NOT_FOUND, "No such partition"),
        ("orders", 0, "abz", Reason.NOT_FOUND, "No such broker: 'z'"),
        ("orders", 0, "", Reason.INVALID_ARGUMENT, "at least one replica"),
        ("orders", 0, "abb", Reason.INVALID_ARGUMENT, "one replica on each broker"),
        ("orders", 0, "a", Reason.INVALID_ARGUMENT, "2 in-sync ones"),
        ("orders", 0, "ad", Reason.FAILED_PRECONDITION, "'d' gets no replica"),
    ],
)
def test_impossible_reassignment_is_refused(stream, partition, replicas, code, text):
    cluster = Controlled("abcde", min_isr=2)
    cluster.apply(SetMaintenanceFlagOperation("d", BrokerMaintenanceFlag.DRAINED))
    require_two(cluster)
    with refused(code, text):
        placed_by_hand(cluster.state, [PlannedReplicaMove(stream, partition, tuple(replicas))])


def test_reassignment_is_refused_as_a_whole():
    cluster = Controlled("abcd", partitions=2)
    with refused(Reason.NOT_FOUND, "'z'"):
        placed_by_hand(
            cluster.state, [PlannedReplicaMove("orders", 0, ("d",)), PlannedReplicaMove("orders", 1, ("z",))]
        )
    with refused(Reason.INVALID_ARGUMENT, "twice"):
        placed_by_hand(
            cluster.state, [PlannedReplicaMove("orders", 0, ("d",)), PlannedReplicaMove("orders", 0, ("c",))]
        )


# -- more replicas, and fewer


def replicas_of(found) -> list[str]:
    return ["".join(change.replicas) for _, change in found]


def test_additional_replicas_go_to_the_least_loaded_brokers():
    cluster = Controlled("abcdef", partitions=3)
    found = resized(cluster.state, "orders", 4)
    assert replicas_of(found) == ["abcd", "abce", "abcf"]
    with refused(Reason.INVALID_ARGUMENT, "cannot have 7 replicas: only 6 brokers"):
        resized(cluster.state, "orders", 7)


def test_lower_replication_factor_removes_the_least_needed_replicas():
    cluster = Controlled("abcd", partitions=3)
    cluster.isr("a", "c")  # b lags
    cluster.apply(SetMaintenanceFlagOperation("c", BrokerMaintenanceFlag.DRAINED))
    assert replicas_of(resized(cluster.state, "orders", 2)) == ["ab", "ab", "ab"]
    cluster.apply(SetMaintenanceFlagOperation("c", BrokerMaintenanceFlag.DRAINED, end=True))
    assert replicas_of(resized(cluster.state, "orders", 2))[0] == "ac"


def test_lower_replication_factor_keeps_the_leader_and_a_complete_replica():
    cluster = Controlled()
    cluster.isr("a", "c")
    cluster.apply(SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.DRAINED))
    cluster.run(TICK)
    assert cluster.partition.leader == "c"
    assert replicas_of(resized(cluster.state, "orders", 1)) == ["c"]
    cluster.isr("c")
    cluster.up = {"a", "b"}
    cluster.run(4)
    assert (cluster.partition.leader, cluster.partition.elr) == ("", ("c",))
    assert replicas_of(resized(cluster.state, "orders", 1)) == ["c"]


def test_replication_factor_below_min_isr_is_refused():
    cluster = Controlled(min_isr=2)
    assert resized(cluster.state, "orders", 1), "the default of the servers is not a requirement"
    require_two(cluster)
    with refused(Reason.INVALID_ARGUMENT, "minIsr requires 2 in-sync ones; lower minIsr first"):
        resized(cluster.state, "orders", 1)
    with refused(Reason.INVALID_ARGUMENT, "at least one replica"):
        resized(cluster.state, "orders", 0)


# -- more partitions


def test_added_partitions_are_assigned_to_groups():
    cluster = Controlled(partitions=2)
    cluster.apply(JoinGroupOperation("g", "one", ("orders",), "a"))
    cluster.apply(JoinGroupOperation("g", "two", ("orders",), "a"))
    index = cluster.state.applied_index + 1
    stream = cluster.apply(
        AddPartitionsOperation("orders", STREAM, 2, (ReplicaPlacement(("b", "c"), "b"),) * 2)
    )
    assert [partition.id for partition in stream.partitions] == [0, 1, 2, 3]
    assert (stream.partitions[3].leader, stream.partitions[3].leader_epoch) == ("b", index)
    assert stream.partition_subject(3) == "orders.3"
    group = cluster.state.groups["g"]
    assert group.epoch == index
    assert sorted(len(member.share["orders"]) for member in group.members.values()) == [2, 2]


def test_partitions_are_added_once():
    cluster = Controlled()
    operation = AddPartitionsOperation("orders", STREAM, 1, (ReplicaPlacement(("b",), "b"),))
    cluster.apply(operation)
    with refused(Reason.FAILED_PRECONDITION, "has 2 partitions by now, not 1"):
        cluster.apply(operation)
    with refused(Reason.NOT_FOUND, "No such stream"):
        cluster.apply(AddPartitionsOperation("orders", uuid.UUID(int=9), 2, operation.partitions))
    with refused(Reason.INVALID_ARGUMENT, "not among its replicas"):
        cluster.apply(AddPartitionsOperation("orders", STREAM, 2, (ReplicaPlacement(("b",), "c"),)))


def test_a_readonly_stream_stays_readonly_with_more_partitions():
    cluster = Controlled()
    add = (ReplicaPlacement(("b",), "b"),)
    cluster.apply(SetStreamReadonlyOperation("orders", STREAM, (), True, 5))
    assert cluster.apply(AddPartitionsOperation("orders", STREAM, 1, add)).partitions[1].readonly
    cluster.apply(SetStreamReadonlyOperation("orders", STREAM, (0,), False, 6))
    assert not cluster.apply(AddPartitionsOperation("orders", STREAM, 2, add)).partitions[2].readonly


def test_adding_partitions_leaves_other_streams():
    cluster = Controlled()
    cluster.apply(create("other", 2))
    before = cluster.state.stream("other")
    cluster.apply(AddPartitionsOperation("orders", STREAM, 1, (ReplicaPlacement(("b",), "b"),)))
    assert cluster.state.stream("other") is before


# -- what the controller does about servers that go, and about balance


def next_one(cluster: Controlled, **own: int):
    """`own` are replicas of the servers' own streams."""
    state = cluster.state
    found = next_moves(
        list(state.streams.values()), list(state.brokers.values()), balancing=state.balancing, own=own
    )
    assert found is None or may_need_moves(state, own)
    return found


def arrive(cluster: Controlled) -> None:
    """Complete all replicas that are being added, and let the controller change leaders."""
    for stream in cluster.state.streams.values():
        for partition in stream.partitions:
            if partition.adding:
                isr = dict.fromkeys((*partition.isr, *partition.adding))
                cluster.isr(*isr, partition=partition.id, stream=stream.name)
    cluster.run(TICK)


def go_on(cluster: Controlled) -> list[object]:
    """Apply operations until the moves are complete, and return them."""
    done: list[object] = []
    for _ in range(100):
        operation = next_one(cluster)
        if operation is None:
            arriving = any(each.adding for each in cluster.state.stream("orders").partitions)
            if not arriving:
                return done
            arrive(cluster)
            continue
        coming = Counter(
            broker for each in cluster.state.stream("orders").partitions for broker in each.adding
        )
        assert all(count <= MOVES_PER_BROKER for count in coming.values())
        cluster.apply(operation)
        done.append(operation)
    raise AssertionError(f"there is no end to it: {done}")


REMOVE = SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.REMOVED)


def test_no_replica_moves_without_a_request():
    assert next_one(Controlled("abcde", partitions=20)) is None


def test_removed_broker_gives_up_its_replicas_a_few_at_a_time():
    cluster = Controlled("abcde", partitions=9)
    cluster.apply(REMOVE)
    cluster.run(TICK)
    done = go_on(cluster)
    assert isinstance(done[-1], UnregisterBrokerOperation)
    assert max(len(each.changes) for each in done[:-1]) <= 2 * MOVES_PER_BROKER
    assert cluster.is_("a", BrokerState.REMOVED)
    partitions = cluster.state.stream("orders").partitions
    assert all("a" not in each.replicas and len(each.replicas) == 3 for each in partitions)
    assert cluster.state.load("a").partitions == 0


@pytest.mark.parametrize(("large", "moved"), [(0, 20), (MOVES_PER_BROKER, 20), (MOVES_PER_BROKER + 1, 19)])
def test_small_partitions_do_not_wait_for_each_other(large, moved):
    cluster = Controlled("abcd", partitions=20)
    cluster.apply(REMOVE)
    state = cluster.state
    small = {(STREAM, number) for number in range(20 - large)}
    streams, brokers = list(state.streams.values()), list(state.brokers.values())
    assert len(next_moves(streams, brokers, balancing=False, own={}, small=small).changes) == moved


def test_removal_continues_after_a_change_of_controller():
    cluster = Controlled("abcde")
    cluster.apply(SetMaintenanceFlagOperation("e", BrokerMaintenanceFlag.REMOVED))
    assert next_one(cluster) == UnregisterBrokerOperation("e", cluster.epoch("e"))
    cluster.apply(REMOVE)
    cluster.begin()
    go_on(cluster)
    assert cluster.is_("a", BrokerState.REMOVED)


def test_cancelled_removal_keeps_the_remaining_replicas():
    cluster = Controlled("abcde", partitions=9)
    cluster.apply(REMOVE)
    cluster.apply(next_one(cluster))
    cluster.apply(SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.REMOVED, end=True))
    assert next_one(cluster) is None
    arrive(cluster)
    assert 0 < cluster.state.load("a").partitions < 9


def test_dead_broker_can_be_removed():
    cluster = Controlled("abcd")
    cluster.up = {"b", "c", "d"}
    cluster.run(4)
    cluster.apply(REMOVE)
    go_on(cluster)
    assert cluster.is_("a", BrokerState.REMOVED)
    assert set(cluster.partition.replicas) == {"b", "c", "d"}


def test_move_to_a_dead_broker_gets_another_target():
    cluster = Controlled("abcde")
    cluster.apply(REMOVE)
    cluster.run(TICK)
    cluster.apply(next_one(cluster))
    (heir,) = cluster.partition.adding
    cluster.up = set("abcde") - {heir}
    cluster.run(4)
    (change,) = next_one(cluster).changes
    assert set(change.replicas) == set("bcde") - {heir}


def test_rebalance_spreads_replicas_until_they_are_even():
    cluster = Controlled("abcdef", partitions=12)
    cluster.apply(RebalanceOperation())
    assert copy_of(cluster.state).balancing
    done = go_on(cluster)
    assert done[-1] == RebalanceOperation(end=True)
    assert not cluster.state.balancing
    assert {cluster.state.load(name).partitions for name in "abcdef"} == {6}
    assert {each.replicas[0] for each in cluster.state.stream("orders").partitions} == set("abcdef")


def test_cancelled_rebalance_begins_no_more_moves():
    cluster = Controlled("abcdef", partitions=12)
    cluster.apply(RebalanceOperation())
    cluster.apply(next_one(cluster))
    cluster.apply(RebalanceOperation(end=True))
    assert next_one(cluster) is None


# -- who cannot be done without


def test_broker_needed_for_replicas_is_not_removed():
    cluster = Controlled("abcd")
    cluster.apply(SetMaintenanceFlagOperation("d", BrokerMaintenanceFlag.DRAINED))
    with refused(Reason.FAILED_PRECONDITION, "'a' cannot be removed: partition 0 .* has 3 replicas"):
        cluster.apply(REMOVE)
    cluster.apply(SetMaintenanceFlagOperation("d", BrokerMaintenanceFlag.DRAINED, end=True))
    cluster.apply(REMOVE)
    with refused(Reason.FAILED_PRECONDITION, "'b' cannot be removed"):  # one place is not enough for two
        cluster.apply(SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.REMOVED))
    cluster.apply(SetMaintenanceFlagOperation("d", BrokerMaintenanceFlag.REMOVED, end=True))


def test_dead_broker_with_the_only_complete_replica_is_not_removed():
    cluster = Controlled("abcd")
    cluster.isr("a")
    cluster.up = {"b", "c", "d"}
    cluster.run(4)
    with refused(
        Reason.FAILED_PRECONDITION,
        "complete replica of stream 'orders' .partition 0.; start a, .*--accept-loss",
    ):
        cluster.apply(REMOVE)
    cluster.control.force_elections([WHERE], cluster.now)
    cluster.state_positions()
    cluster.run(TICK)
    cluster.apply(REMOVE)


def test_removed_broker_is_unknown():
    cluster = Controlled("abcd")
    cluster.apply(UnregisterBrokerOperation("d", cluster.epoch("d")))
    with refused(Reason.NOT_FOUND, "'d' was removed"):
        cluster.apply(SetMaintenanceFlagOperation("d", BrokerMaintenanceFlag.REMOVED))


# -- the servers' own streams


def grown(*brokers: str, min_isr: int = 1) -> Controlled:
    """The first of them has made the stream of cursors, alone."""
    cluster = Controlled("abcde")
    for name in set("abcde") - {*brokers}:
        cluster.apply(SetMaintenanceFlagOperation(name, BrokerMaintenanceFlag.DRAINED))
    placed = (ReplicaPlacement(("a",), "a"),) * 2
    cluster.apply(create("__cursors", 7, partitions=placed, guarantees=DurabilitySettings(min_isr)))
    return cluster


def follow(cluster: Controlled, factor: int) -> list[tuple[str, ...]]:
    """Where the stream is when nothing is to be done about it any more."""
    while operation := next_one(cluster, __cursors=factor):
        cluster.apply(operation)
        arrive(cluster)
    partitions = cluster.state.stream("__cursors").partitions
    assert not any(each.adding or each.removing for each in partitions)
    return [each.replicas for each in partitions]


def test_internal_streams_get_replicas_on_new_brokers():
    cluster = grown("a")
    assert follow(cluster, 3) == [("a",)] * 2
    for name, count in ("b", 2), ("c", 3), ("d", 3):
        cluster.apply(SetMaintenanceFlagOperation(name, BrokerMaintenanceFlag.DRAINED, end=True))
        assert [len(each) for each in follow(cluster, 3)] == [count] * 2
    assert next_one(cluster) is None, "streams that are not named are left alone"
    assert [len(each) for each in follow(cluster, 2)] == [3] * 2, "nor do they get fewer"
    assert [len(each) for each in follow(cluster, 9)] == [4] * 2


def test_internal_streams_leave_a_removed_broker():
    """Earlier releases refuse fewer replicas than the minimum ISR, so all servers have to be upgraded."""
    cluster = grown("a", "b", "c", min_isr=2)
    cluster.apply(DeleteStreamOperation("orders", STREAM))
    follow(cluster, 3)
    cluster.apply(SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.REMOVED))
    assert {frozenset(each) for each in follow(cluster, 3)} == {frozenset("bc")}
    assert cluster.is_("a", BrokerState.REMOVED)
    with refused(Reason.FAILED_PRECONDITION, "stream '__cursors' has 2 replicas.*upgrade all"):
        check_removal(
            SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.REMOVED),
            cluster.state.streams.values(),
            at_level(cluster, 4),
        )
    check_removal(
        SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.REMOVED),
        cluster.state.streams.values(),
        at_level(cluster, 5),
    )


def at_level(cluster: Controlled, level: int) -> BrokerRegistry:
    return BrokerRegistry(replace(each, feature_level=level) for each in cluster.state.brokers.values())


def test_internal_stream_keeps_the_replicas_that_it_would_get_again():
    cluster = grown("a", "b", "c")
    follow(cluster, 3)
    own = {"__cursors": 3}
    with refused(Reason.FAILED_PRECONDITION, "cursors.stream.replication.factor"):
        resized(cluster.state, "__cursors", 2, own)
    with refused(Reason.FAILED_PRECONDITION, "would add them again"):
        placed_by_hand(cluster.state, [PlannedReplicaMove("__cursors", 0, ("a",))], own)
    assert resized(cluster.state, "__cursors", 2, {"__cursors": 2})


def test_reassignment_is_refused_while_rebalancing_would_undo_it():
    cluster = Controlled("abcd")
    cluster.apply(RebalanceOperation())
    with refused(Reason.FAILED_PRECONDITION, "rebalance --end"):
        placed_by_hand(cluster.state, [PlannedReplicaMove("orders", 0, ("d",))])
    cluster.apply(RebalanceOperation(end=True))
    assert placed_by_hand(cluster.state, [PlannedReplicaMove("orders", 0, ("d",))])


# -- servers that are down


def kill(cluster: Controlled, *brokers: str) -> None:
    cluster.up -= {*brokers}
    cluster.run(4)


def hindered(cluster: Controlled, broker: str) -> str:
    return hindrance(broker, cluster.state.streams.values(), cluster.state.registry)


def test_rebalance_leaves_partitions_with_a_dead_replica():
    cluster = Controlled("abcdef", partitions=12)
    kill(cluster, "c")
    cluster.apply(RebalanceOperation())
    assert next_one(cluster) == RebalanceOperation(end=True)


def test_dead_replica_is_dropped_before_a_drained_one():
    cluster = Controlled()
    cluster.apply(SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.DRAINED))
    kill(cluster, "c")
    assert replicas_of(resized(cluster.state, "orders", 2)) == ["ab"]


def test_moves_that_need_a_dead_broker_name_it():
    cluster = Controlled("abcd", min_isr=2)
    kill(cluster, "c")
    with refused(Reason.FAILED_PRECONDITION, "c is down; start it, or .* remove c"):
        placed_by_hand(cluster.state, [PlannedReplicaMove("orders", 0, ("a", "c"))])
    kill(cluster, "d")
    with refused(Reason.INVALID_ARGUMENT, "d is down"):
        resized(cluster.state, "orders", 4)


def test_removal_ends_a_move_that_waits_for_the_dead_broker():
    cluster = Controlled("abcde", min_isr=2)
    move(cluster, "d", "c")
    kill(cluster, "c")
    arrive(cluster)
    assert cluster.partition.moving
    assert "while c is down; start c" in hindered(cluster, "a")
    cluster.apply(SetMaintenanceFlagOperation("c", BrokerMaintenanceFlag.REMOVED))
    go_on(cluster)
    assert cluster.is_("c", BrokerState.REMOVED)
    assert not cluster.partition.moving


def test_loss_is_offered_only_for_the_broker_that_has_the_messages():
    cluster = Controlled("abcd")
    cluster.isr("a")
    kill(cluster, "a")
    assert not stranded("b", cluster.state.streams.values(), cluster.state.registry)
    assert hindered(cluster, "b").endswith("start a, or run `liftbridge cluster remove a` first")


def test_move_of_an_internal_stream_to_a_dead_broker_is_cancelled():
    cluster = grown("a", "b")
    cluster.apply(DeleteStreamOperation("orders", STREAM))
    cluster.apply(next_one(cluster, __cursors=3))
    cluster.up.discard("b")
    cluster.run(4)
    cluster.apply(SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.REMOVED))
    assert follow(cluster, 3) == [("a",)] * 2
    assert cluster.is_("b", BrokerState.REMOVED)
