"""Tells which consumer groups an applied metadata operation has changed."""

from __future__ import annotations

from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.operations import (
    AddPartitionsOperation,
    CreateStreamOperation,
    DeleteStreamOperation,
    Operation,
)
from liftbridge.core.metadata.state import ClusterState, Outcome


def changed_groups(state: ClusterState, index: int, operation: Operation, outcome: Outcome) -> list[str]:
    """Return the ids of the groups that have begun, ended or got a new epoch."""
    if isinstance(outcome, ConsumerGroupRecord):
        return [outcome.group_id]
    if isinstance(operation, CreateStreamOperation | DeleteStreamOperation | AddPartitionsOperation):
        return [group.group_id for group in state.groups.values() if group.epoch == index]
    return []
