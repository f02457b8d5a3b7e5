"""A `Consume` call with `open.session`, whose member outlasts the call.

Such a client buffers records, and decides when their positions are stored. It grants credit instead of
committing responses, and sends requests regularly to renew its lease. When a call breaks, it names the
partitions that it holds in the next one, which may reach another server.

Invariants:
- The member leaves its group only when the client closes its side. Otherwise it resumes or expires.
- The call ends when the client is silent, so the heartbeats of a frozen client stop too.
- The client's lease never ends later than the member's.
- The leader of the cursors refuses the positions of a call once it has stored those of a later one.

Tests: tests/client/groups, tests/virtual/test_virtual_handovers.py, tests/virtual/test_virtual_groups.py.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import trio

from liftbridge.broker.groups.consume.call import CLEANUP_TIMEOUT, ConsumeCall
from liftbridge.broker.groups.consume.cluster_calls import is_temporary
from liftbridge.broker.groups.consume.responses import HeldBatch, header_of
from liftbridge.broker.groups.consume.session_feed import SessionFeed, SessionResponses
from liftbridge.broker.groups.heartbeats import CONFIRM_TIMEOUT
from liftbridge.broker.groups.records import find_member
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import RpcFailedError, rpc_error
from liftbridge.net.rpc.errors import reason_of
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse
from liftbridge.protocol.group_member import LEASE_FRACTION, Assignment
from liftbridge.protocol.group_partitions import OwnedPartition, Position, Tenure
from liftbridge.protocol.group_window import MAX_BATCH_RECORDS, WorkWindow
from liftbridge.protocol.partition_order import in_order_of_reader
from liftbridge.protocol.reasons import Reason

_SILENCE_FRACTION = 1 / 3  # of the consumer timeout, after which a silent client's call ends
_MIN_SILENCE = 2.0


class SessionCall(ConsumeCall):
    _queue_type = SessionResponses
    _responses: SessionResponses

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._session = self._settings.session
        self._replaces = self._session.replace
        self._handover_timeout_ms = round(self._timeout * 1000)
        self._work_timeout = 0.0  # the client stops when its lease ends
        self._feeds: dict[tuple[str, int], SessionFeed] = {}
        self._resumed: list[OwnedPartition] = []  # whose tasks begin with the first assignment
        self._heard_at = -math.inf
        self._clock_lead = 0.0  # by how much the client's clock is ahead, at least
        self._has_joined = False
        self._reported: Assignment | None = None
        self._assignment: api_pb2.FetchConsumerGroupAssignmentsResponse | None = None
        self._cause = ""
        self._working: dict[tuple[str, int], HeldBatch] = {}
        self._store_problem = ""

    def _new_window(self) -> WorkWindow:
        return WorkWindow(self._timeout, MAX_BATCH_RECORDS)

    async def _join(self, streams: Sequence[str]) -> None:
        await (self._resume() if self._session.resume else super()._join(streams))
        self._has_joined = True
        self._heard_at = trio.current_time()
        self._report_membership()

    async def _resume(self) -> None:
        member = self.member
        controller = self._cluster.controller
        if find_member(controller.state, member.group, member.consumer) is None:
            await controller.require_current(f"group {shown(member.group)} may have changed", CONFIRM_TIMEOUT)
        if find_member(controller.state, member.group, member.consumer) is None:
            text = f"consumer {shown(member.consumer)} is no longer a member of group {shown(member.group)}"
            raise rpc_error(Reason.NOT_A_MEMBER, text)
        group = controller.state.groups[member.group]
        member.on_joined(self._groups.join_response(group, member.consumer))
        for key, read in {(each.stream, each.partition): each for each in self._session.held}.items():
            tenure = Tenure.REVOKED if read.revoked else Tenure.GRANTED
            owned = OwnedPartition(*key, tenure, Position(read.created, stored=read.stored))
            self._feed_of(owned).hold(read)
            self._resumed.append(owned)
        member.resume(self._resumed, self._session.epoch, self._session.leaseEnd - self._clock_lead)

    # Requests.

    def _apply(self, request: ConsumeRequest) -> None:
        self._heard_at = trio.current_time()
        self._cause = request.cause
        feeds = self._feeds
        self._pauses.apply(request)
        for read in request.reads:
            if feed := feeds.get((read.stream, read.partition)):
                feed.on_read(read)
        for position in request.positions:
            if feed := feeds.get((position.stream, position.partition)):
                feed.on_position(position.offset)
        for name in request.released:
            if feed := feeds.get((name.stream, name.partition)):
                feed.on_release()
        if request.credit:
            self._responses.credit += request.credit
            self._responses.use_room()
        if request.clock:
            self._clock_lead = request.clock - self._heard_at
            self._on_working(request.working)
            self._report_membership()

    def _on_working(self, working: Iterable[api_pb2.HeldRecords]) -> None:
        """Remember what the program works on. Most of what the client was sent only waits in its buffer."""
        earlier, self._working = self._working, {}
        for each in working:
            if (key := (each.stream, each.partition)) in self._feeds:
                known = earlier.get(key)
                since = known.since if known is not None and known.first == each.first else self._heard_at
                self._working[key] = HeldBatch(each.first, each.last, since)

    def _held_batches(self) -> Mapping[tuple[str, int], HeldBatch]:
        return self._working

    def _report_membership(self) -> None:
        if not self._has_joined:
            return
        member = self.member
        response = ConsumeResponse(kind=ConsumeResponse.MEMBERSHIP, consumerTimeout=member.consumer_timeout)
        # The first assignment tells the client that the report of the period is complete.
        if self._assignment is not None and self._period.reported.is_set():
            response.leaseEnd = member.lease_end + self._clock_lead
            if self._reported != member.assignment:
                self._reported = member.assignment
                response.assignment.CopyFrom(self._assignment)
        self._responses.answer(response)

    # The end of the call.

    async def _watch(self, member_tasks: trio.CancelScope) -> None:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._report_first_assignment)
            await self._wait_for_end()
            member_tasks.cancel()

    async def _report_first_assignment(self) -> None:
        await self._period.reported.wait()
        if self._assignment is not None:
            self._report_membership()

    async def _wait_for_end(self) -> None:
        member = self.member
        began = trio.current_time()
        max_silence = max(member.consumer_timeout * _SILENCE_FRACTION, _MIN_SILENCE)
        while self._failure is None:
            renewed_at = max(member.lease_end - member.lease_duration, began)
            cut_off_at = renewed_at + member.consumer_timeout * LEASE_FRACTION
            if trio.current_time() >= cut_off_at:
                text = "this server cannot reach the group's coordinator; call again"
                self._fail(rpc_error(Reason.UNAVAILABLE, text))
            elif trio.current_time() >= self._heard_at + max_silence:
                text = f"the client has sent nothing for {max_silence:g} s; call again"
                self._fail(rpc_error(Reason.DEADLINE_EXCEEDED, text))
            with trio.move_on_at(min(cut_off_at, self._heard_at + max_silence)):
                await self._changed.wait()

    async def _abandon(self) -> None:
        # After a broken call, the client sends its positions again, and a late write could undo newer ones.
        if self._has_closed and not self._is_replaced:
            with trio.CancelScope(deadline=trio.current_time() + CLEANUP_TIMEOUT, shield=True):
                await self._store_all()
                await self._leave()

    async def _leave(self, cause: str = "") -> None:
        await super()._leave(self._cause)

    # Membership.

    def _on_assignment(
        self, response: api_pb2.FetchConsumerGroupAssignmentsResponse, sent: float
    ) -> list[OwnedPartition]:
        granted = super()._on_assignment(response, sent)
        self._report_losses()  # before the new lease lets the client deliver their records
        self._assignment = response
        self._report_membership()
        resumed, self._resumed = self._resumed, []
        return resumed + in_order_of_reader(granted, self.member.instance)

    def _recover(self, error: RpcFailedError) -> float:
        if reason_of(error.status) in (Reason.NOT_A_MEMBER, Reason.GROUP_NOT_FOUND):
            self._fail(error)  # the client has to know that it cannot resume
        return super()._recover(error)

    # Partitions.

    def _feed_of(self, owned: OwnedPartition) -> SessionFeed:
        if owned.key not in self._feeds:
            streams = self._settings.streams
            self._feeds[owned.key] = SessionFeed(owned, self._cluster, self._responses, streams, self._filter)
        return self._feeds[owned.key]

    def _on_read_error(self, error: RpcFailedError) -> None:
        """Send no more records, but keep the call, because the client still has to store its positions."""
        status = error.status
        if is_temporary(error) or reason_of(status) == Reason.UNAUTHENTICATED:
            self._fail(error)  # another server or a new token may help
            return
        self._responses.is_draining = True
        failed = ConsumeResponse(kind=ConsumeResponse.FAILED, cause=reason_of(status))
        failed.code = status.status_code.value
        failed.text = status.status_message
        self._responses.add(failed)

    async def _take_from_client(self, owned: OwnedPartition) -> None:
        self._announced.discard(owned)
        feed = self._feed_of(owned)
        if feed.is_announced and not owned.lost:
            notice = header_of(ConsumeResponse.REVOKED, owned)
            if feed.truncation:
                notice.text, notice.offset = feed.truncation, feed.max_position
            self._responses.add(notice)
            owned.stop_reading = feed.answered.wake
            while not (feed.is_released or owned.lost):
                await feed.answered.wait()
        if not feed.is_released:
            self._report_loss(feed)
        del self._feeds[owned.key]

    async def _store_changed(self) -> dict[OwnedPartition, RpcFailedError]:
        errors = await super()._store_changed()
        self._report_losses()  # before STORED
        problem = next((error.status.status_message for error in errors.values()), "")
        if problem and problem != self._store_problem:
            self._responses.add(ConsumeResponse(kind=ConsumeResponse.RETRYING, text=problem))
        self._store_problem = problem
        return errors

    def _report_losses(self) -> None:
        for feed in self._feeds.values():
            if feed._owned.lost:
                self._report_loss(feed)

    def _report_loss(self, feed: SessionFeed) -> None:
        if feed.is_announced:
            feed.is_announced = False
            self._responses.add(header_of(ConsumeResponse.LOST, feed._owned))
