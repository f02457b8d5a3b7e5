"""The membership of consumer groups on this server: joins, leaves and releases.

The metadata has the members and assignments of each group (`core/metadata/groups.py`). Any server commits
joins and leaves (`member_changes.py`), but one is the group's coordinator (`coordinators.py`). Members ask it
for their assignments (`heartbeats.py`), and each request counts as a heartbeat. It removes silent
members (`expiry.py`) and ends overdue revocations (`revocations.py`).

Invariant: a join that races with another change of the same member gets the result that it would get
afterwards.

Tests: tests/broker/groups/test_consumer_groups.py, tests/virtual/test_virtual_group_joins.py.
"""

from __future__ import annotations

from collections.abc import Collection

import trio

from liftbridge.broker.config import GroupsConfig
from liftbridge.broker.forwarding.errors import WrongServerError
from liftbridge.broker.groups.coordinators import CoordinatorElection
from liftbridge.broker.groups.expiry import MemberExpiry
from liftbridge.broker.groups.member_changes import MemberChangeQueue
from liftbridge.broker.groups.records import (
    check_epoch,
    check_member,
    find_member,
    require_group,
    require_member,
)
from liftbridge.broker.groups.removals import RemovalHistory
from liftbridge.broker.groups.revocations import RevocationSupervisor
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.subscriptions.group_fencing import GroupSubscriptionFencer
from liftbridge.core.metadata.groups import (
    ConsumerGroupRecord,
    GroupMemberRecord,
    check_ids,
    check_join,
    refused,
)
from liftbridge.core.metadata.operations import (
    ChangeCoordinatorOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    Operation,
    ReleasePartitionsOperation,
    member_changes,
)
from liftbridge.core.metadata.state import Outcome
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import api_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import retrying


class ConsumerGroupManager:
    """The handler for consumer group requests, which also expires members that stop sending heartbeats.

    Attributes:
        consumer_timeout, coordinator_timeout: the configured timeouts, in ns.
        fences: ensures that only one subscription per group reads each partition.
        election: chooses coordinators, and takes the reports about unresponsive ones.
    """

    def __init__(self, controller: MetadataController, config: GroupsConfig) -> None:
        self.consumer_timeout = config.consumer_timeout
        self.coordinator_timeout = config.coordinator_timeout
        self.fences = GroupSubscriptionFencer(controller.state)
        self._controller = controller
        self._state = controller.state
        self._changes = MemberChangeQueue(controller)
        self._removals = RemovalHistory()
        self._revocations = RevocationSupervisor(controller, self._changes)
        self._expiry = MemberExpiry(self._state, self._changes, self._removals, config.consumer_timeout / 1e9)
        self.election = CoordinatorElection(controller, config.coordinator_timeout / 1e9)

    # -- requests of clients -----------------------------------------------------------------------------

    async def join(
        self,
        group_id: str,
        consumer_id: str,
        streams: Collection[str],
        *,
        instance: str = "",
        replace: bool = False,
        handover_timeout_ms: int = 0,
        work_timeout_ms: int = 0,
        patterns: Collection[str] = (),
        client: str = "",
    ) -> ConsumerGroupRecord:
        """Add a consumer to a group, which is created if necessary. Returns the group.

        Arguments:
            instance: distinguishes this process from others with the same consumer id.
            replace: whether to replace an existing member with the same consumer id.
            handover_timeout_ms: makes the member cooperative.
            work_timeout_ms: how much longer than the consumer timeout a silent member keeps its partitions.
                It is ignored until an upgrade from 0.7.0 is finished.
            patterns, client: as in `JoinGroupOperation`.

        Raises MetadataError: INVALID_ARGUMENT, FAILED_PRECONDITION, RESOURCE_EXHAUSTED, INTERNAL.
        """
        requested = check_join(group_id, consumer_id, patterns or streams)
        stream_names = tuple(sorted(set(streams)))
        seen_join_index = 0  # of the member that the last attempt has found

        def join_index() -> int:
            member = find_member(self._state, group_id, consumer_id)
            return 0 if member is None else member.joined

        def has_joined() -> bool:
            """Return whether another request of this instance has succeeded, whose response may be lost."""
            member = find_member(self._state, group_id, consumer_id)
            return bool(instance) and member is not None and member.instance == instance

        def make() -> JoinGroupOperation:
            nonlocal seen_join_index
            seen_join_index = join_index()
            replaced = seen_join_index if replace and not has_joined() else 0
            coordinator = self.election.choose()
            return JoinGroupOperation(
                group_id,
                consumer_id,
                stream_names,
                coordinator,
                instance,
                replaced,
                handover_timeout_ms,
                work_timeout_ms,
                requested if patterns else (),
                client,
            )

        if instance:
            check_ids(instance=instance)
            await self._controller.refresh_shared()
        while not has_joined():
            self._changes.check_room()
            try:
                return await self._changes.commit(group_id, consumer_id, make, len(stream_names))
            except MetadataError as error:
                if error.code is not Reason.FAILED_PRECONDITION:
                    raise
                # Another join or an expiry of this consumer may have reached the controller first.
                await self._controller.refresh_shared()
                if join_index() == seen_join_index and not has_joined():
                    raise
        return require_group(self._state, group_id)

    def join_response(
        self, group: ConsumerGroupRecord, consumer_id: str
    ) -> api_pb2.JoinConsumerGroupResponse:
        """Return what a member is told about the group that it has joined."""
        member = group.members.get(consumer_id)
        return api_pb2.JoinConsumerGroupResponse(
            coordinator=group.coordinator,
            epoch=group.epoch,
            consumerTimeout=self.consumer_timeout,
            coordinatorTimeout=self.coordinator_timeout,
            cooperative=member is not None and member.is_cooperative,
        )

    async def leave(self, group_id: str, consumer_id: str, instance: str = "", cause: str = "") -> None:
        """Remove a consumer from its group. `cause` says why it gives up, unless it ends normally.

        Raises MetadataError: INVALID_ARGUMENT, NOT_FOUND, FAILED_PRECONDITION, RESOURCE_EXHAUSTED, INTERNAL.
        """
        check_ids(groupId=group_id, consumerId=consumer_id)

        def make() -> LeaveGroupOperation:
            member = require_member(require_group(self._state, group_id), consumer_id, instance)
            leave = LeaveGroupOperation(group_id, consumer_id, member.joined)
            self._removals.expect_leave(leave, cause)
            return leave

        self._changes.check_room()
        await self._changes.commit(group_id, consumer_id, make)

    def assignments(
        self, group_id: str, consumer_id: str, epoch: int, instance: str = ""
    ) -> GroupMemberRecord:
        """Return the assignment of a consumer. Only the coordinator answers. A successful call counts as a
        heartbeat.

        Raises WrongServerError, and MetadataError: INVALID_ARGUMENT, NOT_FOUND, FAILED_PRECONDITION.
        """
        check_ids(groupId=group_id, consumerId=consumer_id)
        member = self.member(group_id, consumer_id, epoch, instance)
        self._expiry.renew((group_id, consumer_id))
        return member

    def member(self, group_id: str, consumer_id: str, epoch: int, instance: str) -> GroupMemberRecord:
        """Return and raise as `assignments` does, without counting a heartbeat."""
        try:
            return self._coordinated_member(group_id, consumer_id, epoch, instance)
        except MetadataError as error:
            if error.reason not in (Reason.NOT_A_MEMBER, Reason.GROUP_NOT_FOUND):
                raise
            raise self._removals.explained(error, group_id, consumer_id) from None

    def _coordinated_member(
        self, group_id: str, consumer_id: str, epoch: int, instance: str
    ) -> GroupMemberRecord:
        group = require_group(self._state, group_id)
        if group.coordinator != self._controller.broker:
            text = f"this server is not the coordinator of group {shown(group_id)}; ask {group.coordinator!r}"
            raise WrongServerError(group.coordinator, Reason.NOT_COORDINATOR, text)
        check_member(group, consumer_id, epoch)
        member = require_member(group, consumer_id, instance)
        if not member.is_cooperative:
            check_epoch(group, epoch)
        if self._expiry.is_expired((group_id, consumer_id)):
            raise refused(
                Reason.NOT_A_MEMBER,
                f"consumer {shown(consumer_id)} was silent for too long and leaves group {shown(group_id)}; "
                "join it again",
            )
        return member

    async def release(
        self, group_id: str, member: GroupMemberRecord, epoch: int, released: Collection[tuple[str, int]]
    ) -> None:
        """End the revocations that a member knew at `epoch` and has finished. Raises MetadataError."""
        if ended := tuple(
            revocation
            for revocation in member.revoked
            if revocation.epoch <= epoch and revocation[:2] in released
        ):
            release = ReleasePartitionsOperation(group_id, member.consumer_id, ended)
            self._changes.check_room()
            await self._changes.commit(group_id, member.consumer_id, lambda: release, len(ended))

    # -- changes of the metadata -------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Commit changes and enforce timeouts until cancelled. All members start with the full timeout."""
        self._watch_all()
        self._controller.subscribe(self._on_operation, self._watch_all)
        self._revocations.on_snapshot()
        self._controller.subscribe(self._revocations.on_operation, self._revocations.on_snapshot)
        task_status.started()
        async with trio.open_nursery() as tasks:
            tasks.start_soon(retrying, "group", self._revocations.run)
            tasks.start_soon(retrying, "group", self._expiry.run)
            await retrying("group", self._changes.run)

    def _on_operation(self, index: int, operation: Operation, group: Outcome) -> None:
        if not isinstance(group, ConsumerGroupRecord):
            return
        if all(member.joined == index for member in group.members.values()):  # it has begun or ended
            self.fences.restart_epochs(group.group_id)
        if isinstance(operation, ChangeCoordinatorOperation) or not group.members:
            self.election.forget_reports(group.group_id)
            self._watch(group, group.members)
        for change in member_changes(operation):
            if isinstance(change, JoinGroupOperation):
                self._removals.on_join(change, is_coordinator=group.coordinator == self._controller.broker)
                self._watch(group, [change.consumer_id])
            elif isinstance(change, LeaveGroupOperation):
                self._removals.on_leave(change)
                self._expiry.on_leave((group.group_id, change.consumer_id))

    def _watch_all(self) -> None:
        """Track the members that the metadata names, which a snapshot may have changed in any way."""
        self._expiry.forget_all()
        for group in self._state.groups.values():
            self._watch(group, group.members)

    def _watch(self, group: ConsumerGroupRecord, consumer_ids: Collection[str]) -> None:
        """Track the heartbeats of members if this server is their coordinator, and otherwise stop."""
        for consumer_id in consumer_ids:
            if group.coordinator == self._controller.broker:
                self._expiry.renew((group.group_id, consumer_id))
            else:
                self._expiry.forget((group.group_id, consumer_id))
