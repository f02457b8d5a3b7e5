"""Feature levels: new operations wait until every server supports them."""

from __future__ import annotations

import uuid

import pytest
from metadata_cases import copy_of, create

from liftbridge.core.metadata.broker_operations import (
    BrokerMaintenanceFlag,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    UnfenceBrokerOperation,
    UnregisterBrokerOperation,
)
from liftbridge.core.metadata.features import step_to_minimum
from liftbridge.core.metadata.mirror_operations import SyncMirrorSettingsOperation
from liftbridge.core.metadata.model import DEFAULT_GUARANTEES, MirrorRecord, MirrorSyncState, StreamSettings
from liftbridge.core.metadata.operations import (
    DeleteStreamOperation,
    FinishUpgradeOperation,
    JoinGroupOperation,
    decode,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState, SnapshotError
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

DRAIN = SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.DRAINED)


def apply(state: ClusterState, operation) -> object:
    return state.apply(state.applied_index + 1, operation)


def cluster(**levels: int) -> ClusterState:
    state = ClusterState()
    for number, (name, level) in enumerate(levels.items()):
        apply(state, RegisterBrokerOperation(name, uuid.UUID(int=number), feature_level=level))
        apply(state, UnfenceBrokerOperation(name, state.brokers[name].epoch))
    return state


def refuses(state: ClusterState, operation, text: str) -> None:
    before = state.snapshot()
    for attempt in (state.check, lambda operation: apply(state, operation)):
        with pytest.raises(MetadataError, match=text) as caught:
            attempt(operation)
        assert caught.value.code is Reason.FAILED_PRECONDITION
        assert state.snapshot() == before


def test_new_feature_is_refused_until_the_last_broker_supports_it():
    state = cluster(a=1, b=0, c=1)
    refuses(state, DRAIN, r"broker 'b' runs a version .*feature level 0, needed is 1")
    apply(state, RegisterBrokerOperation("b", uuid.UUID(int=10), feature_level=1))
    apply(state, DRAIN)
    assert state.brokers["a"].drained


def test_feature_does_not_wait_for_a_removed_broker():
    state = cluster(a=1, b=0, c=1)
    apply(state, UnregisterBrokerOperation("b", state.brokers["b"].epoch))
    apply(state, DRAIN)


def test_removed_broker_returns_when_all_others_know_that():
    state = cluster(a=4, b=3, c=4)
    apply(state, UnregisterBrokerOperation("c", state.brokers["c"].epoch))
    returning = RegisterBrokerOperation("c", uuid.UUID(int=10), feature_level=4, returns=True)
    refuses(state, returning, "broker 'b' runs a version")
    apply(state, RegisterBrokerOperation("b", uuid.UUID(int=11), feature_level=4))
    apply(state, returning)
    refuses(state, RegisterBrokerOperation("d", uuid.UUID(int=12), feature_level=3), "uses feature level 4")


@pytest.mark.parametrize("instance", ["", "second"])
def test_place_of_a_member_is_taken_only_when_every_broker_supports_it(instance):
    """Other servers refuse a second join, and their groups would differ from then on."""
    state = cluster(a=4, b=3)
    apply(state, create("s", 1, partitions=(ReplicaPlacement(("a",), "a"),)))
    joined = apply(state, JoinGroupOperation("g", "c", ("s",), "a")).members["c"].joined
    again = JoinGroupOperation("g", "c", ("s",), "a", instance, replaced=joined)
    refuses(state, again, "broker 'b' runs a version")
    apply(state, RegisterBrokerOperation("b", uuid.UUID(int=10), feature_level=4))
    assert apply(state, again).members["c"].instance == instance


def test_outdated_broker_can_be_removed_only_when_dead():
    state = cluster(a=1, b=0, c=1)
    refuses(
        state, SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.REMOVED), "broker 'b' runs a version"
    )
    apply(
        state, RegisterBrokerOperation("b", uuid.UUID(int=10), feature_level=0)
    )  # fenced until it is heard of
    refuses(
        state, SetMaintenanceFlagOperation("a", BrokerMaintenanceFlag.REMOVED), "broker 'b' runs a version"
    )
    refuses(
        state, SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.DRAINED), "broker 'b' runs a version"
    )
    apply(state, SetMaintenanceFlagOperation("b", BrokerMaintenanceFlag.REMOVED))


def test_outdated_broker_cannot_register_after_use_of_a_new_feature():
    state = cluster(a=1, b=1)
    old = RegisterBrokerOperation("c", uuid.UUID(int=10), feature_level=0)
    state.check(old)
    apply(state, DRAIN)
    assert state.feature_level == 1
    for each in (state, copy_of(state)):
        refuses(each, old, "the cluster uses feature level 1, but broker 'c' .* supports only level 0")
        apply(each, RegisterBrokerOperation("c", uuid.UUID(int=10), feature_level=2))


def test_snapshot_of_a_higher_feature_level_is_rejected():
    message = internal_pb2.ClusterSnapshot.FromString(cluster(a=1).snapshot())
    message.feature_level = FeatureLevel.CURRENT + 1
    state = ClusterState()
    with pytest.raises(SnapshotError, match=f"feature level {FeatureLevel.CURRENT + 1}"):
        state.restore(message.SerializeToString())
    assert state.applied_index == 0


def test_setting_unknown_to_an_older_broker_is_refused():
    state = cluster(a=2, b=1)
    for wanted in (True, False):
        settings = StreamSettings(compact_tombstones=wanted)
        refuses(state, create("orders", settings=settings), r"broker 'b' .*feature level 1, needed is 2")
    apply(state, create("orders"))
    assert state.feature_level == 0
    apply(state, RegisterBrokerOperation("b", uuid.UUID(int=10), feature_level=2))
    apply(state, create("keys", 2, settings=StreamSettings(compact_tombstones=True)))
    assert copy_of(state).streams["keys"].settings.compact_tombstones is True


def test_noted_deletion_is_refused_unless_every_broker_supports_it():
    noted = DeleteStreamOperation("s", uuid.UUID(int=1), noted=True)
    refuses(cluster(a=2, b=1), noted, "broker 'b' runs a version")


def upgrade(state: ClusterState, broker: str, level: int) -> None:
    apply(
        state, RegisterBrokerOperation(broker, uuid.UUID(int=100 + state.applied_index), feature_level=level)
    )


@pytest.mark.parametrize("previous", [1, 3, 4])
def test_upgrade_of_the_last_server_is_recorded_and_raises_no_level(previous):
    state = cluster(a=previous, b=previous)
    finish = decode(FinishUpgradeOperation(FeatureLevel.CURRENT).encode())
    upgrade(state, "a", FeatureLevel.CURRENT)
    refuses(state, finish, "broker 'b' runs a version")
    upgrade(state, "b", FeatureLevel.CURRENT)
    upgraded = state.applied_index
    upgrade(state, "a", FeatureLevel.CURRENT)  # a restart
    for each in (copy_of(state), state):
        assert (each.upgraded_index, each.in_effect(1)) == (upgraded, False)
        apply(each, finish)
        assert each.in_effect(FeatureLevel.CURRENT)
        refuses(
            each, RegisterBrokerOperation("b", uuid.uuid4(), feature_level=previous), "uses feature level"
        )


@pytest.mark.parametrize("first", [5, FeatureLevel.CURRENT])
def test_cluster_that_began_at_level_5_stays_there_whichever_server_registers_first(first):
    state = ClusterState()
    apply(state, FinishUpgradeOperation(5))
    for broker, level in ("a", first), ("b", 5), ("a", FeatureLevel.CURRENT), ("b", FeatureLevel.CURRENT):
        upgrade(state, broker, level)
        assert state.feature_level == 5
    assert state.upgraded_index == state.applied_index


def test_keyed_setting_needs_its_level_in_every_operation_that_carries_it():
    keyed, stream_id = StreamSettings(keyed=True), uuid.UUID(int=1)
    followed = MirrorSyncState(("s",))
    operations = [
        create("s", settings=keyed),
        create("s", settings=keyed, more_subjects=("t",)),
        create("s", settings=keyed, mirror=MirrorRecord("source", "s", 1, followed=followed)),
        EditStreamOperation("s", stream_id, keyed, add_subjects=("t",)),
        EditStreamOperation("s", stream_id, StreamSettings(), ("keyed",), remove_subjects=("t",)),
        SyncMirrorSettingsOperation("s", stream_id, keyed, DEFAULT_GUARANTEES, followed),
    ]
    assert [each.level for each in operations] == [6] * len(operations)


def test_upgrade_after_a_rollback_is_a_new_one():
    state = cluster(a=3)
    for level in (FeatureLevel.CURRENT, 3, FeatureLevel.CURRENT):
        upgrade(state, "a", level)
    assert state.upgraded_index == state.applied_index


def test_removal_of_the_last_old_broker_does_not_finish_the_upgrade():
    state = cluster(a=3, b=3)
    upgrade(state, "a", FeatureLevel.CURRENT)
    apply(state, UnregisterBrokerOperation("b", state.brokers["b"].epoch))
    assert state.upgraded_index == state.applied_index


@pytest.mark.parametrize("level", range(FeatureLevel.MINIMUM))
def test_steps_reach_exactly_the_minimum_level_and_keep_every_replica_eligible(level):
    state = cluster(a=level, b=FeatureLevel.CURRENT, gone=level, removed=level)
    apply(state, UnregisterBrokerOperation("removed", state.brokers["removed"].epoch))
    apply(state, create("s", partitions=(ReplicaPlacement(("gone", "a"), "gone"),)))
    before = dict(state.brokers)
    while not state.in_effect(FeatureLevel.MINIMUM):
        apply(state, decode(step_to_minimum(state.brokers.values(), uuid.uuid4()).encode()))
    assert state.feature_level == FeatureLevel.MINIMUM
    assert (state.brokers["b"], state.brokers["removed"]) == (before["b"], before["removed"])
    partition = state.partition("s", 0)
    assert (partition.leader, set(partition.elr), partition.unclean_epoch) == ("", {"gone", "a"}, 0)
    refuses(state, RegisterBrokerOperation("gone", uuid.uuid4(), feature_level=level), "feature level 10")
    refuses(state, FinishUpgradeOperation(FeatureLevel.CURRENT), "broker 'a' runs a version")


def test_steps_neither_wait_for_an_unfinished_removal_nor_cancel_it():
    state = cluster(a=7, drained=7, leaving=7)
    apply(state, SetMaintenanceFlagOperation("drained", BrokerMaintenanceFlag.DRAINED))
    apply(state, SetMaintenanceFlagOperation("leaving", BrokerMaintenanceFlag.REMOVED))
    while not state.in_effect(FeatureLevel.MINIMUM):
        apply(state, step_to_minimum(state.brokers.values(), uuid.uuid4()))
    assert state.brokers["drained"].drained and state.brokers["leaving"].removing


STREAM_ID = uuid.UUID(int=1)
PLAIN = StreamSettings(nats_plain=True)


@pytest.mark.parametrize(
    ("operation", "level"),
    [
        (create("s", settings=PLAIN), 5),
        (create("s", settings=PLAIN, more_subjects=("t",)), 4),
        (create("s", settings=PLAIN, mirror=MirrorRecord("source", "s", 1)), 4),
        (EditStreamOperation("s", STREAM_ID, StreamSettings()), 3),
        (EditStreamOperation("s", STREAM_ID, PLAIN), 5),
        (EditStreamOperation("s", STREAM_ID, PLAIN, add_subjects=("t",)), 4),
        (EditStreamOperation("s", STREAM_ID, PLAIN, key_fence=1), 7),
    ],
)
def test_levels_stay_as_released_even_where_a_setting_does_not_count(operation, level):
    assert operation.level == level
