"""Ensures that one member of a consumer group reads a partition at a time.

Members learn of a new assignment one after the other, so two of them may subscribe to the same partition. The
leader of the partition compares the group epochs of the subscriptions:

- A subscription with an older epoch than the current one is refused.
- Any other subscription replaces the current one, which ends with status OK.
- The member must also own the partition in the group's assignment. A member with an outdated assignment is
  therefore refused even after a server restart, when the earlier subscriptions are unknown.
- An epoch that the group has not reached is refused. Otherwise anybody who may subscribe could end the
  subscriptions of a group and keep its members out. Before refusing, this server refreshes
  its metadata from the controller, because a member may learn a new epoch before this
  server does (`learn_epoch`).

A group that nobody has joined has no assignment. Subscriptions that name such a group are compared only by
their epochs. Once a member joins, its subscriptions replace them whatever their epochs.

A member that reads from a follower is checked there, and ends only subscriptions on that server. It does so
only in groups whose members hand their partitions over (`groups/consume/feed.py`).

The fencing table has one entry for each open subscription of a group. Delivery works as usual, except that a
member waits for messages in its own cancel scope.

Tests: tests/system/server/test_server_groups.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass, field

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.replication.replica import key_of
from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import EncodedGrpcMessages, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import Reason

# An epoch that is lower than that of any subscription.
_NO_EPOCH = -1


@dataclass(eq=False)
class _GroupSubscription:
    """The subscription that currently reads a partition on behalf of a consumer group."""

    epoch: int
    replaced: bool = False
    waiting: trio.CancelScope = field(default_factory=trio.CancelScope)

    def replace(self) -> None:
        """End the subscription: at once if it waits for messages, otherwise after the current batch."""
        self.replaced = True
        self.waiting.cancel()


class GroupSubscriptionFencer:
    """The table that allows only one subscription per consumer group to read each partition."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._holders: dict[str, dict[PartitionKey, _GroupSubscription]] = {}

    def check(self, partition: PartitionReplica, consumer: api_pb2.Consumer) -> None:
        """Refuse an outdated subscription. Raises RpcFailedError FAILED_PRECONDITION."""
        holder = self._holders.get(consumer.groupId, {}).get(key_of(partition))
        if holder is not None and holder.epoch > consumer.groupEpoch:
            raise rpc_error(
                Reason.WRONG_GROUP_EPOCH,
                f"group {shown(consumer.groupId)} reads partition {partition} with epoch {holder.epoch} "
                f"already, which is newer than {consumer.groupEpoch}; fetch the assignments again",
            )
        group: ConsumerGroupRecord | None = self._state.groups.get(consumer.groupId)
        if group is None:
            return
        if consumer.groupEpoch > group.epoch:
            raise rpc_error(
                Reason.WRONG_GROUP_EPOCH,
                f"the epoch of group {shown(group.group_id)} is {group.epoch}, not {consumer.groupEpoch}; "
                "fetch the assignments again",
            )
        if not group.owns(consumer.consumerId, partition.stream.name, partition.metadata.id):
            raise rpc_error(
                Reason.WRONG_GROUP_EPOCH if consumer.consumerId in group.members else Reason.NOT_A_MEMBER,
                f"partition {partition} is not assigned to consumer {shown(consumer.consumerId)} of group "
                f"{shown(group.group_id)} in its epoch {group.epoch}; fetch the assignments again",
            )

    async def deliver_until_replaced(
        self,
        partition: PartitionReplica,
        consumer: api_pb2.Consumer,
        batches: AsyncGenerator[EncodedGrpcMessages, None],
    ) -> AsyncGenerator[EncodedGrpcMessages, None]:
        """End the group's current subscription to the partition, and deliver `batches` until this one is
        replaced in turn.

        Raises the errors of `check` and of `batches`.
        """
        self.check(partition, consumer)  # the group may have changed since the caller's check
        key = key_of(partition)
        holders = self._holders.setdefault(consumer.groupId, {})
        before = holders.get(key)
        holder = holders[key] = _GroupSubscription(consumer.groupEpoch)
        if before is not None:
            before.replace()
        try:
            while not holder.replaced:
                # Sending is outside the cancel scope, because cancelling it would truncate a message.
                with trio.CancelScope() as holder.waiting:
                    frames = await anext(batches)
                if holder.replaced:
                    break
                yield frames
        finally:
            if holders.get(key) is holder:
                del holders[key]
                if not holders and self._holders.get(consumer.groupId) is holders:
                    del self._holders[consumer.groupId]
            await batches.aclose()

    def restart_epochs(self, group_id: str) -> None:
        """Let any new subscription replace the existing ones of a group, whose epochs are starting over.

        That happens when the first member joins or the last one leaves.
        """
        for holder in self._holders.get(group_id, {}).values():
            holder.epoch = _NO_EPOCH


async def learn_epoch(controller: MetadataController, group_id: str, epoch: int) -> None:
    """Catch up with the controller if a group may have an epoch that this server does not know yet.

    Raises RpcFailedError UNAVAILABLE, after which clients try again.
    """
    group = controller.state.groups.get(group_id)
    # Epoch 0 may belong to a new group that reuses the id of an ended one.
    if group is None or epoch > group.epoch or epoch == 0 < group.epoch:
        await controller.require_current(f"the epoch of group {shown(group_id)} cannot be verified")
