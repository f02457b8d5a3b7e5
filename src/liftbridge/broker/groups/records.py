"""Finds groups in the metadata: those that an operation has changed, and the one that a request names.

The checks of a request raise the MetadataError for its client.
"""

from __future__ import annotations

from liftbridge.core.metadata.groups import (
    ConsumerGroupRecord,
    GroupMemberRecord,
    check_instance,
    no_such_group,
    not_a_member,
    refused,
)
from liftbridge.core.metadata.operations import (
    AddPartitionsOperation,
    CreateStreamOperation,
    DeleteStreamOperation,
    Operation,
)
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.metadata.validation import shown
from liftbridge.protocol.reasons import Reason


def find_member(state: ClusterState, group_id: str, consumer_id: str) -> GroupMemberRecord | None:
    group = state.groups.get(group_id)
    return None if group is None else group.members.get(consumer_id)


def require_group(state: ClusterState, group_id: str) -> ConsumerGroupRecord:
    group = state.groups.get(group_id)
    if group is None:
        raise no_such_group(group_id)
    return group


def require_member(group: ConsumerGroupRecord, consumer_id: str, instance: str) -> GroupMemberRecord:
    member = group.members.get(consumer_id)
    if member is None:
        raise not_a_member(group, consumer_id)
    check_instance(group, member, instance)
    return member


def check_member(group: ConsumerGroupRecord, consumer_id: str, epoch: int) -> None:
    """Refuse a consumer that is not a member. If its epoch is newer, its join may not be applied here yet."""
    if consumer_id not in group.members:
        check_epoch(group, max(epoch, group.epoch))
        raise not_a_member(group, consumer_id)


def check_epoch(group: ConsumerGroupRecord, epoch: int) -> None:
    if epoch != group.epoch:
        raise refused(
            Reason.WRONG_GROUP_EPOCH,
            f"the epoch of group {shown(group.group_id)} is {group.epoch}, not {epoch}; use the current one",
        )


def changed_groups(state: ClusterState, operation: Operation, outcome: Outcome) -> list[str]:
    """Return the ids of the groups that have begun, ended or got a new epoch."""
    if isinstance(outcome, ConsumerGroupRecord):
        return [outcome.group_id]
    if isinstance(operation, CreateStreamOperation | DeleteStreamOperation | AddPartitionsOperation):
        return state.groups_of(operation.name)
    return []
