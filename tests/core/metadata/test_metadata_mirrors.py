"""Mirrors in the metadata."""

from __future__ import annotations

import uuid

import pytest
from metadata_cases import copy_of, create

from liftbridge.core.metadata import operations
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.core.metadata.mirror_operations import (
    PromoteMirrorOperation,
    RecordMirrorCheckOperation,
    StopMirrorOperation,
    SyncMirrorSettingsOperation,
)
from liftbridge.core.metadata.model import (
    DEFAULT_GUARANTEES,
    MirrorDivergenceResult,
    MirrorRecord,
    MirrorSyncState,
    StreamSettings,
)
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.protocol.metadata_errors import MetadataError

STREAM = uuid.UUID(int=1)
CREATE = create(mirror=MirrorRecord("eu", "theirs", 7))


def apply(state, operation):
    """Apply the stored form of an operation, and check that a snapshot keeps the result."""
    outcome = state.apply(state.applied_index + 1, operations.decode(operation.encode()))
    assert copy_of(state).streams == state.streams
    return outcome


def test_only_a_stopped_mirror_with_the_same_leaders_is_promoted():
    state = ClusterState()
    assert apply(state, CREATE).partitions[0].readonly
    with pytest.raises(MetadataError, match="try again"):
        apply(state, PromoteMirrorOperation("orders", STREAM, (5,), (1,)))
    assert apply(state, StopMirrorOperation("orders", STREAM)).mirror.stopped
    with pytest.raises(MetadataError, match="try again"):
        apply(state, PromoteMirrorOperation("orders", STREAM, (5,), (0,)))
    stream = apply(state, PromoteMirrorOperation("orders", STREAM, (5,), (1,)))
    (partition,) = stream.partitions
    assert (stream.mirror, stream.promoted_at) == (None, (5,))
    assert (partition.readonly, partition.leader_epoch) == (False, state.applied_index)
    with pytest.raises(MetadataError, match="is not a mirror"):
        apply(state, StopMirrorOperation("orders", STREAM))


def test_a_late_check_undoes_no_earlier_one():
    state = ClusterState()
    apply(state, CREATE)
    for check in (
        MirrorDivergenceResult(0, 9),
        MirrorDivergenceResult(0, divergence="has lost"),
        MirrorDivergenceResult(0, 4),
    ):
        stream = apply(state, RecordMirrorCheckOperation("orders", STREAM, check))
    assert stream.mirror.checks == (MirrorDivergenceResult(0, 9, "has lost"),)


def test_no_mirror_is_created_while_an_older_server_is_registered():
    state = ClusterState()
    apply(state, RegisterBrokerOperation("old", uuid.UUID(int=2), feature_level=3))
    with pytest.raises(MetadataError, match=r"'old'.*needed is 4"):
        apply(state, CREATE)


def test_edit_of_a_mirror_wins_over_a_change_of_its_source_that_was_read_before():
    state = ClusterState()
    first = apply(state, CREATE).subject

    def follow(settings, *subjects):
        followed = MirrorSyncState((first, *subjects), state_ns=5, erasures=(0, 3))
        return apply(
            state, SyncMirrorSettingsOperation("orders", STREAM, settings, DEFAULT_GUARANTEES, followed)
        )

    follow(StreamSettings(compression="lz4", retention_max_bytes=1), "a", "b")
    apply(
        state,
        EditStreamOperation("orders", STREAM, StreamSettings(compression="lz4"), remove_subjects=("a",)),
    )
    stream = follow(StreamSettings(compression="zstd", encryption=True), "a", "c")
    assert (stream.settings, stream.more_subjects) == (StreamSettings(compression="lz4"), ("c",))
    apply(state, EditStreamOperation("orders", STREAM, StreamSettings(), ("compression",)))
    assert follow(StreamSettings(compression="zstd")).settings == StreamSettings(compression="zstd")
    assert state.feature_level == 5
