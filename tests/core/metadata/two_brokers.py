"""The metadata of a small cluster with one stream, to which tests apply operations."""

from __future__ import annotations

import uuid

from metadata_cases import create

from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, UnfenceBrokerOperation
from liftbridge.core.metadata.model import DEFAULT_GUARANTEES, StreamSettings
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.feature_levels import FeatureLevel

STREAM = uuid.UUID(int=1)


def apply(state, operation):
    return state.apply(state.applied_index + 1, operation)


def cluster(guarantees=DEFAULT_GUARANTEES, **settings):
    """Two servers that have a partition each, with a replica on both."""
    state = ClusterState()
    for number, name in enumerate(("a", "b")):
        apply(state, RegisterBrokerOperation(name, uuid.UUID(int=number), feature_level=FeatureLevel.CURRENT))
        apply(state, UnfenceBrokerOperation(name, state.brokers[name].epoch))
    placed = (ReplicaPlacement(("a", "b"), "a"), ReplicaPlacement(("a", "b"), "b"))
    own = StreamSettings(**settings)
    apply(state, create(partitions=placed, settings=own, guarantees=guarantees))
    return state
