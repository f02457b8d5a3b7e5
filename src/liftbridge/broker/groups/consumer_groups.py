"""Consumer groups on this server: joins, leaves, assignments, and the expiry of silent members.

The metadata has the members and assignments of each group (`core/metadata/groups.py`). One server is the
coordinator of a group. Members ask it for their assignments, and each request counts as a heartbeat. The
coordinator removes a member that has sent no heartbeat for `groups.consumer.timeout`. Members report an
unresponsive coordinator to the controller, which then chooses another one.

Heartbeat times are kept only in memory, and come from this server's clock. After a restart, all members
have the full timeout again, so a server outage does not expire any member. One task watches all
members. They all have the same timeout, so they are ordered by their last heartbeat, and the task
sleeps until the first expires.

Invariants:
- All members of groups that this server coordinates are watched, and no others.
- A member is removed only if it is still expired when the operation is created, and never after
  it has rejoined.
- A join that races with another change of the same member gets the result that it would get afterwards.
- This server sends joins and leaves to the controller one at a time, so that a burst of them does not hold up
  other metadata operations.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence

import trio

from liftbridge.broker.config import GroupsConfig
from liftbridge.broker.forwarding.errors import WrongServerError
from liftbridge.broker.groups.group_fencing import GroupSubscriptionFencer
from liftbridge.broker.groups.handovers import HandoverSupervisor
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import controller_answer
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError
from liftbridge.broker.requests import PeerRequest
from liftbridge.core.metadata.coordinator_reports import CoordinatorFailureTracker
from liftbridge.core.metadata.groups import (
    ConsumerGroupRecord,
    GroupMemberRecord,
    check_ids,
    check_instance,
    check_join,
    choose_coordinator,
    no_such_group,
    not_a_member,
    refused,
)
from liftbridge.core.metadata.operations import (
    ChangeCoordinatorOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    Operation,
    ReleasePartitionsOperation,
)
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import internal_pb2
from liftbridge.proto.internal_pb2 import MetadataAnswer
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import contained, retrying

REPORT = PeerRequest("group.report", internal_pb2.CoordinatorReport, MetadataAnswer)
# The maximum number of queued joins, leaves and coordinator changes.
MAX_WAITING = 2_048
# How long a heartbeat waits for the controller to confirm that this server's metadata is current.
CONFIRM_TIMEOUT = 2.0
# If the expiry task oversleeps by this fraction of the timeout, the process was suspended, and unread
# heartbeats may be waiting in its sockets.
SUSPENSION_FRACTION = 0.25

logger = logging.getLogger("liftbridge.groups")

MemberKey = tuple[str, str]  # group id and consumer id


class MemberHeartbeats:
    """The time of the last heartbeat of each consumer group member, oldest first, in seconds."""

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self._last_requests: OrderedDict[MemberKey, float] = OrderedDict()

    def __contains__(self, key: MemberKey) -> bool:
        return key in self._last_requests

    def renew(self, key: MemberKey, now: float) -> None:
        """Record a member's heartbeat, and start tracking the member if it is new."""
        self._last_requests[key] = now
        self._last_requests.move_to_end(key)

    def forget(self, key: MemberKey) -> None:
        self._last_requests.pop(key, None)

    def renew_all(self, now: float) -> None:
        """Restart the heartbeat timeout of every member."""
        self._last_requests = OrderedDict.fromkeys(self._last_requests, now)

    def is_silent(self, key: MemberKey, now: float) -> bool:
        """Whether a member's heartbeats are tracked here and have timed out."""
        return key in self._last_requests and now >= self._last_requests[key] + self.timeout

    def first(self) -> tuple[MemberKey, float] | None:
        """Return the member that expires first, and when. None if no member is watched."""
        first = next(iter(self._last_requests.items()), None)
        return None if first is None else (first[0], first[1] + self.timeout)


class ConsumerGroupManager:
    """The handler for consumer group requests, which also expires members that stop sending heartbeats.

    Attributes:
        consumer_timeout, coordinator_timeout: the configured timeouts, in ns.
        fences: ensures that only one subscription per group reads each partition.
    """

    def __init__(self, controller: MetadataController, config: GroupsConfig) -> None:
        self.consumer_timeout = config.consumer_timeout
        self.coordinator_timeout = config.coordinator_timeout
        self.fences = GroupSubscriptionFencer(controller.state)
        self._controller = controller
        self._handovers = HandoverSupervisor(controller)
        self._liveness = MemberHeartbeats(config.consumer_timeout / 1e9)
        self._reports = CoordinatorFailureTracker(config.coordinator_timeout / 1e9)
        self._gate = trio.Lock()
        self._watched = trio.Event()
        self._removal_fails = False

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
    ) -> ConsumerGroupRecord:
        """Add a consumer to a group, which is created if necessary. Returns the group.

        Arguments:
            instance: distinguishes this process from others with the same consumer id.
            replace: whether to replace an existing member with the same consumer id.
            handover_timeout_ms: makes the member cooperative, unless an upgrade is unfinished.
            work_timeout_ms: how much longer than the consumer timeout a silent member keeps its partitions.

        Raises MetadataError: INVALID_ARGUMENT, FAILED_PRECONDITION, RESOURCE_EXHAUSTED, INTERNAL.
        """
        stream_names = check_join(group_id, consumer_id, streams)
        seen_join_index = 0  # of the member that the last attempt has found

        def join_index() -> int:
            member = self._find_member(group_id, consumer_id)
            return 0 if member is None else member.joined

        def has_joined() -> bool:
            """Return whether another request of this instance has succeeded, whose response may be lost."""
            member = self._find_member(group_id, consumer_id)
            return bool(instance) and member is not None and member.instance == instance

        def make() -> JoinGroupOperation:
            nonlocal seen_join_index
            state = self._controller.state
            coordinator = choose_coordinator(self._brokers, state.coordinated)
            seen_join_index = join_index()
            replaced = seen_join_index if replace and not has_joined() else 0
            basic = group_id, consumer_id, stream_names, coordinator
            versions = (
                JoinGroupOperation(*basic, instance, replaced, handover_timeout_ms),
                JoinGroupOperation(*basic, instance, replaced),
                JoinGroupOperation(*basic),  # the oldest servers reject an existing member
            )
            return next(filter(state.permits, versions))

        if instance:
            check_ids(instance=instance)
            await self._controller.refresh()
        while not has_joined():
            try:
                return await self._commit(make)
            except MetadataError as error:  # noqa: PERF203
                if error.code is not Reason.FAILED_PRECONDITION:
                    raise
                # Another join or an expiry of this consumer may have reached the controller first.
                await self._controller.refresh()
                if join_index() == seen_join_index and not has_joined():
                    raise
        return self._group(group_id)

    async def leave(self, group_id: str, consumer_id: str, instance: str = "", cause: str = "") -> None:
        """Remove a consumer from its group. `cause` says why it gives up, unless it ends normally.

        Raises MetadataError: INVALID_ARGUMENT, NOT_FOUND, FAILED_PRECONDITION, RESOURCE_EXHAUSTED, INTERNAL.
        """
        check_ids(groupId=group_id, consumerId=consumer_id)

        def make() -> LeaveGroupOperation:
            member = _member(self._group(group_id), consumer_id, instance)
            return LeaveGroupOperation(group_id, consumer_id, member.joined)

        await self._commit(make)

    def assignments(
        self, group_id: str, consumer_id: str, epoch: int, instance: str = ""
    ) -> GroupMemberRecord:
        """Return the assignment of a consumer. Only the coordinator answers. A successful call counts as a
        heartbeat.

        Raises WrongServerError, and MetadataError: INVALID_ARGUMENT, NOT_FOUND, FAILED_PRECONDITION.
        """
        check_ids(groupId=group_id, consumerId=consumer_id)
        member = self._coordinated_member(group_id, consumer_id, epoch, instance)
        self._liveness.renew((group_id, consumer_id), trio.current_time())
        return member

    def _coordinated_member(
        self, group_id: str, consumer_id: str, epoch: int, instance: str
    ) -> GroupMemberRecord:
        group = self._group(group_id)
        if group.coordinator != self._controller.broker:
            text = f"this server is not the coordinator of group {shown(group_id)}; ask {group.coordinator!r}"
            raise WrongServerError(group.coordinator, Reason.NOT_COORDINATOR, text)
        _check_member(group, consumer_id, epoch)
        member = _member(group, consumer_id, instance)
        if not member.is_cooperative:
            _check_epoch(group, epoch)
        if (group_id, consumer_id) not in self._liveness:  # the member has expired and is being removed
            raise refused(
                Reason.NOT_A_MEMBER,
                f"consumer {shown(consumer_id)} was silent for too long and leaves group {shown(group_id)}; "
                "join it again",
            )
        return member

    async def exchange(
        self,
        group_id: str,
        member: GroupMemberRecord,
        epoch: int,
        released: Collection[tuple[str, int]],
        wait: float,
    ) -> ConsumerGroupRecord:
        """Release the partitions that a cooperative member has given up, and wait for the epoch to change.

        The member relies on the result for a whole timeout, so it must not be stale. Raises the errors of
        `assignments` and `learn_epoch`.
        """
        if ended := tuple(each for each in member.revoked if each.epoch <= epoch and each[:2] in released):
            await self._commit(lambda: ReleasePartitionsOperation(group_id, member.consumer_id, ended))
        await self._controller.require_current(f"group {shown(group_id)} may have changed", CONFIRM_TIMEOUT)
        with trio.move_on_after(min(wait, self._liveness.timeout / 2)):
            await self._handovers.wait_for_change(group_id, epoch)
        self._coordinated_member(group_id, member.consumer_id, epoch, member.instance)
        return self._group(group_id)

    async def learn_epoch(self, group_id: str, epoch: int) -> None:
        """Catch up with the controller if a group may have an epoch that this server does not know yet.

        Raises RpcFailedError UNAVAILABLE, after which clients try again.
        """
        group = self._controller.state.groups.get(group_id)
        # Epoch 0 may belong to a new group that reuses the id of an ended one.
        if group is None or epoch > group.epoch or epoch == 0 < group.epoch:
            await self._controller.require_current(f"the epoch of group {shown(group_id)} cannot be verified")

    async def report(self, group_id: str, consumer_id: str, coordinator: str, epoch: int) -> None:
        """Record a member's report that its coordinator is unresponsive. Once most members have reported it,
        the coordinator is replaced.

        Raises MetadataError: INVALID_ARGUMENT, FAILED_PRECONDITION, RESOURCE_EXHAUSTED, INTERNAL.
        """
        check_ids(groupId=group_id, consumerId=consumer_id, coordinator=coordinator)
        if self._controller.is_leader:
            await self._count_report(group_id, consumer_id, coordinator, epoch)
            return
        report = internal_pb2.CoordinatorReport(
            group_id=group_id, consumer_id=consumer_id, coordinator=coordinator, epoch=epoch
        )
        await self._controller.ask_controller(REPORT, report)

    @controller_answer
    async def answer_report(self, report: internal_pb2.CoordinatorReport) -> int:
        """Handle a report that another server has forwarded."""
        if not self._controller.is_leader:
            raise NotRaftLeaderError
        await self._count_report(report.group_id, report.consumer_id, report.coordinator, report.epoch)
        return self._controller.state.applied_index

    async def _count_report(self, group_id: str, consumer_id: str, coordinator: str, epoch: int) -> None:
        def check() -> ConsumerGroupRecord:
            group = self._controller.state.groups.get(group_id)
            if group is None:
                raise refused(Reason.GROUP_NOT_FOUND, no_such_group(group_id).text)
            if group.coordinator != coordinator:
                raise refused(
                    Reason.WRONG_GROUP_EPOCH,
                    f"the coordinator of group {shown(group_id)} is {group.coordinator!r}, "
                    f"not {shown(coordinator)}",
                )
            _check_member(group, consumer_id, epoch)
            _check_epoch(group, epoch)
            return group

        def make() -> ChangeCoordinatorOperation:
            group = check()
            others = [broker for broker in self._brokers if broker != group.coordinator]
            if not others:
                raise refused(
                    Reason.FAILED_PRECONDITION,
                    f"group {shown(group_id)} keeps its coordinator {group.coordinator!r}: the cluster has "
                    "no other server",
                )
            return ChangeCoordinatorOperation(
                group_id, choose_coordinator(others, self._controller.state.coordinated), group.epoch
            )

        if self._reports.add(check(), consumer_id, trio.current_time()):
            logger.warning(
                "most members of group %s report that coordinator %s is gone", group_id, coordinator
            )
            await self._commit(make)

    # -- silent members ----------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Remove silent members until cancelled. All current members start with the full timeout."""
        self._watch_all()
        self._controller.subscribe(self._on_operation, self._watch_all)
        self._handovers.on_snapshot()
        self._controller.subscribe(self._handovers.on_operation, self._handovers.on_snapshot)
        task_status.started()
        async with trio.open_nursery() as tasks:
            tasks.start_soon(retrying, "group", self._handovers.run)
            await retrying("group", self._remove_silent)

    async def _remove_silent(self) -> None:
        while True:
            first = self._liveness.first()
            if first is None:
                self._watched = trio.Event()
                await self._watched.wait()
                continue
            key, due = first
            if trio.current_time() < due:
                await trio.sleep_until(due)
                late = trio.current_time() - due
                if late > SUSPENSION_FRACTION * self._liveness.timeout:
                    text = "this server was suspended for %.1f s; all consumers have the full timeout again"
                    logger.warning(text, late)
                    self._liveness.renew_all(trio.current_time())
            else:
                with contained("group", f"group {key[0]!r}") as attempt:
                    await self._remove(key)
                if attempt.failed:  # retry after another timeout, so that the other members get their turn
                    self._liveness.renew(key, trio.current_time())

    async def _remove(self, key: MemberKey) -> None:
        """Remove an expired member. If that fails, the member gets another full timeout."""
        group_id, consumer_id = key

        def make(_: ClusterState) -> LeaveGroupOperation | None:
            if not self._liveness.is_silent(key, trio.current_time()):
                return None  # a heartbeat has arrived
            group = self._group(group_id)
            if (member := group.members.get(consumer_id)) is None:
                raise not_a_member(group, consumer_id)
            self._liveness.forget(key)
            return LeaveGroupOperation(group_id, consumer_id, member.joined, expired=True)

        try:
            await self._controller.change(make)
        except MetadataError as error:
            if self._find_member(group_id, consumer_id) is None:
                self._liveness.forget(key)  # the member is gone despite the error
                return
            self._liveness.renew(key, trio.current_time())
            if not self._removal_fails:  # log this once, not for every member
                logger.error("silent consumers cannot be removed: %s", error)  # noqa: TRY400
            self._removal_fails = True
        else:
            self._removal_fails = False
            text = "consumer %s of group %s was silent for %.1f s and has been removed"
            logger.info(text, consumer_id, group_id, self._liveness.timeout)

    def _on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        if not isinstance(outcome, ConsumerGroupRecord):
            return
        is_first = isinstance(operation, JoinGroupOperation) and len(outcome.members) == 1
        if is_first or not outcome.members:
            self.fences.restart_epochs(outcome.group_id)
        if isinstance(operation, JoinGroupOperation):
            if outcome.coordinator == self._controller.broker:
                self._renew((outcome.group_id, operation.consumer_id))
        elif isinstance(operation, LeaveGroupOperation):
            self._liveness.forget((outcome.group_id, operation.consumer_id))
            if not outcome.members:
                self._reports.forget(outcome.group_id)
        elif isinstance(operation, ChangeCoordinatorOperation):
            self._reports.forget(outcome.group_id)
            self._watch(outcome)

    def _watch_all(self) -> None:
        """Track the members that the metadata names, which a snapshot may have changed in any way."""
        self._liveness = MemberHeartbeats(self._liveness.timeout)
        for group in self._controller.state.groups.values():
            self._watch(group)

    def _watch(self, group: ConsumerGroupRecord) -> None:
        """Track the heartbeats of a group's members if this server is its coordinator, and otherwise stop."""
        for consumer_id in group.members:
            if group.coordinator == self._controller.broker:
                self._renew((group.group_id, consumer_id))
            else:
                self._liveness.forget((group.group_id, consumer_id))

    def _renew(self, key: MemberKey) -> None:
        self._liveness.renew(key, trio.current_time())
        self._watched.set()

    # -- helpers -----------------------------------------------------------------------------------------

    @property
    def _brokers(self) -> Sequence[str]:
        """The brokers that can coordinate a group."""
        # If all brokers are drained, fall back to this one, because a group needs a coordinator.
        return self._controller.catalog.serving_brokers or [self._controller.broker]

    def _group(self, group_id: str) -> ConsumerGroupRecord:
        group = self._controller.state.groups.get(group_id)
        if group is None:
            raise no_such_group(group_id)
        return group

    def _find_member(self, group_id: str, consumer_id: str) -> GroupMemberRecord | None:
        group = self._controller.state.groups.get(group_id)
        return None if group is None else group.members.get(consumer_id)

    async def _commit(self, make: Callable[[], Operation]) -> ConsumerGroupRecord:
        """Commit a group operation, after those that this server has queued earlier."""
        # Reject an invalid operation now, before it waits in the queue.
        try:
            self._controller.state.check(make())
        except MetadataError:
            await self._controller.refresh()
            self._controller.state.check(make())
        if self._gate.statistics().tasks_waiting >= MAX_WAITING:
            text = f"{MAX_WAITING} consumers wait to join or leave their groups; try again in a moment"
            raise MetadataError(Reason.RESOURCE_EXHAUSTED, text)
        async with self._gate:
            outcome = await self._controller.change(lambda _: make())
        assert isinstance(outcome, ConsumerGroupRecord), outcome
        return outcome


def _member(group: ConsumerGroupRecord, consumer_id: str, instance: str) -> GroupMemberRecord:
    member = group.members.get(consumer_id)
    if member is None:
        raise not_a_member(group, consumer_id)
    check_instance(group, member, instance)
    return member


def _check_member(group: ConsumerGroupRecord, consumer_id: str, epoch: int) -> None:
    """Refuse a consumer that is not a member. If its epoch is newer, its join may not be applied here yet."""
    if consumer_id not in group.members:
        _check_epoch(group, max(epoch, group.epoch))
        raise not_a_member(group, consumer_id)


def _check_epoch(group: ConsumerGroupRecord, epoch: int) -> None:
    if epoch != group.epoch:
        raise refused(
            Reason.WRONG_GROUP_EPOCH,
            f"the epoch of group {shown(group.group_id)} is {group.epoch}, not {epoch}; use the current one",
        )
