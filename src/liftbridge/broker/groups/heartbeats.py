"""Answers the heartbeats of group members with their assignments, at once or when those change.

Invariants:
- A heartbeat waits only while its answer would be the last one that the member was sent, and only if its
  epoch is at least that of the first such answer. A lost answer delays a member by one wait at most.
- A change of a group wakes only the heartbeats whose answer it changes.
- The cost of a heartbeat depends on its member's share, and not on the size of the group.
- At most one task per group stores starts. It retries until none is missing, and never fails a heartbeat.

Tests: tests/virtual/test_virtual_coordinator.py.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from liftbridge.broker.forwarding.errors import WrongServerError
from liftbridge.broker.groups.consumer_groups import ConsumerGroupManager
from liftbridge.broker.groups.records import changed_groups
from liftbridge.broker.groups.starts import GroupStartPositionWriter, StreamStart, updated_starts
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.requests import PeerRequest, RequestRouter
from liftbridge.broker.stream_info.lookup import PartitionLookup
from liftbridge.broker.subscriptions.group_fencing import learn_epoch
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.groups import ConsumerGroupRecord, GroupMemberRecord
from liftbridge.core.metadata.operations import Operation, Revocation
from liftbridge.core.metadata.state import Outcome
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import api_pb2
from liftbridge.proto.positions_pb2 import LeaseRequest, LeaseResponse
from liftbridge.protocol.group_member import decode_assignments, encode_assignments
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.containment import retrying

RENEW = PeerRequest("group.renew", LeaseRequest, LeaseResponse)
# How long a heartbeat waits for the controller to confirm that this server's metadata is current.
CONFIRM_TIMEOUT = 2.0
# For how long after the first attempt heartbeats wait for all starts. Then they get the other partitions.
STARTS_TIMEOUT = 2.5
FIRST_RETRY_DELAY = 0.02
MAX_RETRY_DELAY = 1.0
WARNING_INTERVAL = 60.0

logger = logging.getLogger("liftbridge.groups")


class _Assignment(NamedTuple):
    """What a member is told, apart from the epoch."""

    joined: int
    granted: list[tuple[str, int]]
    revoked: tuple[Revocation, ...]
    incomplete: bool
    all_cooperative: bool
    starts_stored: bool
    start_pending: bool


class _WaitingHeartbeat(NamedTuple):
    consumer_id: str
    needs_starts: bool
    known: _Assignment


@dataclass(eq=False)
class _Group:
    """A group with its heartbeats. `sent` has each member's last assignment, and since which epoch."""

    record: ConsumerGroupRecord
    is_coordinated: bool = False
    all_cooperative: bool = False
    starts: dict[str, StreamStart] = field(default_factory=dict)
    is_storing: bool = False
    attempt_ended: trio.Event = field(default_factory=trio.Event)
    sent: dict[str, tuple[_Assignment, int]] = field(default_factory=dict)
    waiting: dict[trio.Event, _WaitingHeartbeat] = field(default_factory=dict)

    def assignment(self, member: GroupMemberRecord, needs_starts: bool) -> _Assignment:
        granted = self.record.granted(member)
        ready = len(granted)
        if needs_starts and granted:
            granted = [where for where in granted if self.starts[where[0]].may_grant(member, *where)]
            ready = sum(partition in self.starts[stream].stored for stream, partition in granted)
        incomplete = ready < sum(map(len, member.share.values()))
        stored = needs_starts and ready == len(granted)
        pending = needs_starts and any(
            self.starts[name].is_pending and not self.starts[name].is_durable for name in member.share
        )
        return _Assignment(
            member.joined, granted, member.revoked, incomplete, self.all_cooperative, stored, pending
        )

    def is_known(self, member: GroupMemberRecord, assignment: _Assignment, epoch: int) -> bool:
        """Return whether a member whose last answer had this epoch knows an assignment."""
        sent, first_epoch = self.sent.get(member.consumer_id, (None, 0))
        return assignment == sent and first_epoch <= epoch <= self.record.epoch

    def wake_changed(self) -> None:
        for changed, (consumer_id, needs_starts, known) in self.waiting.items():
            member = self.record.members.get(consumer_id) if self.is_coordinated else None
            if member is None or self.assignment(member, needs_starts) != known:
                changed.set()

    def pending_starts(self) -> dict[str, StreamStart]:
        return {
            name: start for name, start in self.starts.items() if self.is_coordinated and start.is_pending
        }


class GroupHeartbeatHandler:
    """The handler of `FetchConsumerGroupAssignments`, and of other servers' renewals of leases."""

    def __init__(
        self,
        controller: MetadataController,
        manager: ConsumerGroupManager,
        writer: GroupStartPositionWriter,
        lookup: PartitionLookup,
        requests: RequestRouter,
        tasks: trio.Nursery,
    ) -> None:
        self._controller = controller
        self._manager = manager
        self._writer = writer
        self._lookup = lookup
        self._tasks = tasks
        self._max_wait = manager.consumer_timeout / 2e9
        self._groups: dict[str, _Group] = {}
        self._on_snapshot()
        controller.subscribe(self._on_operation, self._on_snapshot)
        requests.serve(RENEW, self.renew)

    async def answer(
        self, request: api_pb2.FetchConsumerGroupAssignmentsRequest
    ) -> api_pb2.FetchConsumerGroupAssignmentsResponse:
        """Raises the errors of `ConsumerGroupManager.assignments`, and RpcFailedError UNAVAILABLE."""
        self._lookup.refuse_if_cut_off()  # the group may have another coordinator
        group_id = request.groupId
        await learn_epoch(self._controller, group_id, request.epoch)
        member = self._manager.assignments(group_id, request.consumerId, request.epoch, request.instance)
        deadline = trio.current_time() + min(request.waitMs / 1000, self._max_wait)
        # Without cursors nothing is withheld, so that the member gets the error when it fetches a position.
        needs_starts = request.HasField("start") and self._writer.is_supported
        if member.revoked:
            await self._manager.release(group_id, member, request.epoch, decode_assignments(request.released))
        if needs_starts:
            await self._wait_for_starts(*self._current(request), request.start)
        if member.is_cooperative:  # it relies on the answer for a whole timeout, so that must not be stale
            doubt = f"group {shown(group_id)} may have changed"
            await self._controller.require_current(doubt, CONFIRM_TIMEOUT)
            with trio.move_on_at(deadline):
                await self._wait_for_change(request, needs_starts)
        group, member = self._current(request)
        for name in member.share if request.HasField("start") else ():
            group.starts[name].is_delayed = True
            if not needs_starts:
                group.starts[name].inherit(group.record)
        assignment = group.assignment(member, needs_starts)
        if member.consumer_id not in group.sent or group.sent[member.consumer_id][0] != assignment:
            group.sent[member.consumer_id] = assignment, group.record.epoch
        return _response(assignment, group.record.epoch, is_extended=member.is_cooperative or needs_starts)

    async def renew(self, request: LeaseRequest) -> LeaseResponse:
        """Count a heartbeat for each member, and name those whose assignment has not changed.

        The others learn the reason from a heartbeat of their own (`consume/leases.py`).
        """
        with trio.move_on_after(CONFIRM_TIMEOUT) as confirming:
            await self._controller.wait_current()
        if confirming.cancelled_caught:
            return LeaseResponse(is_in_doubt=True)
        response = LeaseResponse()
        needs_starts = self._writer.is_supported
        async for index, idle in in_slices(enumerate(request.members)):
            try:
                member = self._manager.assignments(idle.group_id, idle.consumer_id, idle.epoch, idle.instance)
            except (MetadataError, WrongServerError):
                continue
            group = self._groups[idle.group_id]
            if group.is_known(member, group.assignment(member, needs_starts), idle.epoch):
                response.renewed.append(index)
        return response

    def _current(
        self, request: api_pb2.FetchConsumerGroupAssignmentsRequest
    ) -> tuple[_Group, GroupMemberRecord]:
        """Check a request again after a wait, and return its group and member."""
        member = self._manager.member(request.groupId, request.consumerId, request.epoch, request.instance)
        return self._groups[request.groupId], member

    async def _wait_for_change(
        self, request: api_pb2.FetchConsumerGroupAssignmentsRequest, needs_starts: bool
    ) -> None:
        group, member = self._current(request)
        assignment = group.assignment(member, needs_starts)
        if not group.is_known(member, assignment, request.epoch):
            return
        changed = trio.Event()
        group.waiting[changed] = _WaitingHeartbeat(member.consumer_id, needs_starts, assignment)
        try:
            await changed.wait()
        finally:
            del group.waiting[changed]

    # -- starts ------------------------------------------------------------------------------------------

    async def _wait_for_starts(
        self, group: _Group, member: GroupMemberRecord, requested: api_pb2.GroupStart
    ) -> None:
        """Have the missing starts in a member's streams stored, and wait unless that has taken too long."""
        starts = [group.starts[name] for name in member.share]
        for start in starts:
            if start.requested is None:
                # A copy, because a part of a request keeps all of it in memory.
                start.requested = api_pb2.GroupStart(
                    position=requested.position, offset=requested.offset, timestamp=requested.timestamp
                )
        if not (pending := [start for start in starts if start.is_pending]):
            return
        for start in pending:
            start.first_attempt_at = min(start.first_attempt_at, trio.current_time())
        if not group.is_storing:
            group.is_storing = True
            subject = f"group {group.record.group_id!r}"
            self._tasks.start_soon(retrying, "group", partial(self._store_starts, group), subject)
        began_at = max(start.first_attempt_at for start in pending)
        with trio.move_on_at(began_at + min(STARTS_TIMEOUT, self._max_wait)):
            while group.is_storing and any(start.is_pending for start in pending):
                await group.attempt_ended.wait()

    async def _store_starts(self, group: _Group) -> None:
        group_id = group.record.group_id
        backoff = ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
        warn_at = trio.current_time() + STARTS_TIMEOUT
        while True:
            pending = group.pending_starts()
            problems = await self._writer.store(group_id, pending) if pending else []
            group.is_storing = bool(group.pending_starts())
            group.wake_changed()
            group.attempt_ended.set()
            group.attempt_ended = trio.Event()
            if not group.is_storing:
                return
            if problems and trio.current_time() >= warn_at:
                warn_at = trio.current_time() + WARNING_INTERVAL
                text = "group %s does not read the partitions whose start is not stored yet: %s"
                logger.warning(text, shown(group_id), problems[0])
            await trio.sleep(backoff.next_delay())

    # -- changes of the metadata -------------------------------------------------------------------------

    def _on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        for group_id in changed_groups(self._controller.state, operation, outcome):
            self._update(group_id, has_missed_changes=False)

    def _on_snapshot(self) -> None:
        for group_id in {**self._groups, **self._controller.state.groups}:
            self._update(group_id, has_missed_changes=True)

    def _update(self, group_id: str, *, has_missed_changes: bool) -> None:
        state = self._controller.state
        record = state.groups.get(group_id)
        if record is None:
            group = self._groups.pop(group_id)
            group.is_coordinated = False
            group.wake_changed()
            return
        group = self._groups.setdefault(group_id, _Group(record))
        group.starts = updated_starts(group.starts, record, state.streams)
        group.is_coordinated = record.coordinator == self._controller.broker
        if group.is_coordinated and (has_missed_changes or record.coordinator != group.record.coordinator):
            group.sent.clear()
            for start in group.starts.values():
                start.inherit(record)
        group.record = record
        group.all_cooperative = all(member.is_cooperative for member in record.members.values())
        for consumer_id in group.sent.keys() - record.members.keys():
            del group.sent[consumer_id]
        group.wake_changed()


def _response(
    assignment: _Assignment, epoch: int, *, is_extended: bool
) -> api_pb2.FetchConsumerGroupAssignmentsResponse:
    return api_pb2.FetchConsumerGroupAssignmentsResponse(
        epoch=epoch,
        assignments=encode_assignments(assignment.granted),
        revoked=encode_assignments(revocation[:2] for revocation in assignment.revoked),
        allCooperative=assignment.all_cooperative,
        incomplete=is_extended and assignment.incomplete,
        startsStored=assignment.starts_stored,
        startPending=assignment.start_pending,
    )
