"""Mirrors in the metadata."""

from __future__ import annotations

import uuid

import pytest
from metadata_cases import copy_of, create

from liftbridge.metadata import operations
from liftbridge.metadata.broker_operations import RegisterBroker
from liftbridge.metadata.errors import MetadataError
from liftbridge.metadata.mirror_operations import CheckMirror, PromoteMirror, StopMirror
from liftbridge.metadata.model import Mirror, SourceCheck
from liftbridge.metadata.state import ClusterState

STREAM = uuid.UUID(int=1)
CREATE = create(mirror=Mirror("eu", "theirs", 7))


def apply(state, operation):
    """Apply the stored form of an operation, and check that a snapshot keeps the result."""
    outcome = state.apply(state.applied_index + 1, operations.decode(operation.encode()))
    assert copy_of(state).streams == state.streams
    return outcome


def test_only_a_stopped_mirror_with_the_same_leaders_is_promoted():
    state = ClusterState()
    assert apply(state, CREATE).partitions[0].readonly
    with pytest.raises(MetadataError, match="ask again"):
        apply(state, PromoteMirror("orders", STREAM, (5,), (1,)))
    assert apply(state, StopMirror("orders", STREAM)).mirror.stopped
    with pytest.raises(MetadataError, match="ask again"):
        apply(state, PromoteMirror("orders", STREAM, (5,), (0,)))
    stream = apply(state, PromoteMirror("orders", STREAM, (5,), (1,)))
    (partition,) = stream.partitions
    assert (stream.mirror, stream.promoted_at) == (None, (5,))
    assert (partition.readonly, partition.leader_epoch) == (False, state.applied_index)
    with pytest.raises(MetadataError, match="is no mirror"):
        apply(state, StopMirror("orders", STREAM))


def test_a_late_check_undoes_no_earlier_one():
    state = ClusterState()
    apply(state, CREATE)
    for check in (SourceCheck(0, 9), SourceCheck(0, divergence="has lost"), SourceCheck(0, 4)):
        stream = apply(state, CheckMirror("orders", STREAM, check))
    assert stream.mirror.checks == (SourceCheck(0, 9, "has lost"),)


def test_no_mirror_is_created_while_an_older_server_is_registered():
    state = ClusterState()
    apply(state, RegisterBroker("old", uuid.UUID(int=2), feature_level=3))
    with pytest.raises(MetadataError, match=r"'old'.*needed is 4"):
        apply(state, CREATE)
