"""Edits and purges of streams in the metadata."""

from __future__ import annotations

import uuid

import pytest
from metadata_cases import copy_of, create
from two_brokers import STREAM, apply, cluster

from liftbridge.core.metadata import operations
from liftbridge.core.metadata.broker_operations import (
    FenceBrokerOperation,
    RegisterBrokerOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.model import DEFAULT_GUARANTEES, DurabilitySettings, StreamSettings
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, IsrChange
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import (
    EditStreamOperation,
    PartitionPurgePoint,
    PurgeStreamOperation,
)
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


def edit(reset=(), guarantees=DEFAULT_GUARANTEES, **settings):
    return EditStreamOperation("orders", STREAM, StreamSettings(**settings), reset, guarantees)


def test_edit_changes_only_the_named_settings():
    state = cluster(retention_max_bytes=10, compression="lz4")
    apply(state, edit(retention_max_age_ms=5, reset=("compression",)))
    expected = StreamSettings(retention_max_bytes=10, retention_max_age_ms=5)
    assert state.streams["orders"].settings == expected
    assert copy_of(state).streams["orders"].settings == expected
    assert state.feature_level == 3


def test_concurrent_edits_keep_only_guarantees_common_to_both():
    """Each edit was computed without the other one."""
    state = cluster(DurabilitySettings(synced=True))
    apply(state, edit(min_isr=2, guarantees=DurabilitySettings(2, synced=True)))
    apply(state, edit(sync_policy="never", guarantees=DurabilitySettings(1)))
    assert state.streams["orders"].guarantees == DurabilitySettings(2)
    apply(state, edit(retention_max_bytes=1, guarantees=DurabilitySettings(1, synced=True)))
    assert state.streams["orders"].guarantees == DurabilitySettings(2)


def test_lowered_min_isr_makes_absent_replicas_ineligible():
    state = cluster(DurabilitySettings(2), min_isr=2)
    partition = state.streams["orders"].partitions[0]
    epoch = state.brokers["a"].epoch
    change = IsrChange(STREAM, 0, partition.epoch, "a", partition.leader_epoch, (("a", epoch),))
    apply(state, AlterIsrOperation((change,)))
    assert state.streams["orders"].partitions[0].elr == ("b",)
    apply(state, edit(min_isr=1, guarantees=DurabilitySettings(1)))
    partition, other = state.streams["orders"].partitions
    assert (partition.isr, partition.elr, partition.epoch) == (("a",), (), state.applied_index)
    assert other.epoch < state.applied_index, "nothing has changed for it"
    apply(state, FenceBrokerOperation("a", epoch))
    assert state.streams["orders"].partitions[0].leader == "", "b lacks what a has committed alone"


def test_an_unknown_setting_is_refused():
    with pytest.raises(MetadataError, match="no setting 'colour'"):
        apply(cluster(), edit(reset=("colour",)))


def purge(*purges):
    return PurgeStreamOperation("orders", STREAM, tuple(PartitionPurgePoint(*each) for each in purges))


def test_a_purge_only_moves_forward():
    state = cluster()
    epoch = state.applied_index
    apply(state, purge((0, 10, epoch), (1, 20, epoch)))
    apply(state, purge((0, 5, epoch), (1, 21, epoch)))
    for each in (state, copy_of(state)):
        assert [partition.purged for partition in each.streams["orders"].partitions] == [10, 21]


def test_purge_is_refused_after_an_unclean_leader_change():
    """The only in-sync replica lost its disk, so its new messages may reuse offsets."""
    state = ClusterState()
    apply(state, RegisterBrokerOperation("a", uuid.UUID(int=0), feature_level=FeatureLevel.CURRENT))
    apply(state, UnfenceBrokerOperation("a", state.brokers["a"].epoch))
    apply(state, create(partitions=(ReplicaPlacement(("a",), "a"),)))
    asked = state.streams["orders"].partitions[0].leader_epoch
    apply(
        state,
        RegisterBrokerOperation(
            "a", uuid.UUID(int=9), feature_level=FeatureLevel.CURRENT, ended=ShutdownKind.UNCLEAN
        ),
    )
    apply(state, UnfenceBrokerOperation("a", state.brokers["a"].epoch))
    now = state.streams["orders"].partitions[0]
    assert (now.leader, now.unclean_epoch) == ("a", now.leader_epoch)
    with pytest.raises(MetadataError, match="try again") as refusal:
        apply(state, purge((0, 10, asked)))
    assert refusal.value.code is Reason.FAILED_PRECONDITION
    apply(state, purge((0, 10, now.leader_epoch)))


def test_purge_of_an_unknown_stream_or_partition_is_refused():
    for operation in (purge((2, 1, 99)), PurgeStreamOperation("orders", uuid.UUID(int=5), ())):
        with pytest.raises(MetadataError) as refusal:
            apply(cluster(), operation)
        assert refusal.value.code is Reason.NOT_FOUND


def test_operations_are_decoded_unchanged():
    for operation in (
        edit(("compression", "min_isr"), DurabilitySettings(2, synced=True), sync_policy="always"),
        purge((0, 10, 3), (1, 1 << 60, 1 << 63)),
    ):
        assert operations.decode(operation.encode()) == operation
