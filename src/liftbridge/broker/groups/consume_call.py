"""The `Consume` call, in which this server acts as a member of a consumer group for its client.

The server reuses the Python client's implementation of a member (`client/_groups/member.py`). This module
turns its events into numbered responses, and the client's commits into progress.

Invariants:
- A position advances, and a revoked partition is released, only when the client has committed that response.
- If the call breaks while the client may be handling records, the member does not leave. It expires, or the
  client replaces it.

Tests: tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import math
import secrets
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.forwarding.local_calls import LocalRouter
from liftbridge.broker.groups.encoded_batches import regrouped
from liftbridge.broker.services import ServiceRegistry
from liftbridge.client._client import Client
from liftbridge.client._groups.member import Member
from liftbridge.client._groups.partitions import MemberSettings, OwnedPartition, Position
from liftbridge.client._subscribe.responses import Response
from liftbridge.client._util.background import BackgroundTaskGroup
from liftbridge.client._util.wakeups import ReusableEvent
from liftbridge.client.errors import LiftbridgeError, RpcError
from liftbridge.client.options import Options
from liftbridge.client.values import Gap, StartPosition, Timestamp
from liftbridge.core.metadata.features import HANDOVER_LEVEL
from liftbridge.core.metadata.groups import check_join
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import EncodedGrpcMessages, RpcFailedError, RpcRequest, rpc_error
from liftbridge.net.rpc.errors import relayed_error
from liftbridge.proto import api_grpc, api_pb2
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.grpc_messages import message_prefix
from liftbridge.protocol.reasons import Reason

DEFAULT_UNCOMMITTED = 5_000
MAX_RESPONSE_RECORDS = 1_000  # so that a slow client can commit something before its timeout
DEFAULT_TIMEOUT = 60.0
HEARTBEAT_INTERVAL = 5.0
CHECKPOINT_INTERVAL = 1.0
# This bounds the server's bookkeeping for a client that allows very many uncommitted records.
MAX_UNCOMMITTED_RESPONSES = 1_000
# The timeout for storing the positions of a broken call. A shutdown may be delayed by this much.
_CLEANUP_TIMEOUT = 2.0
_OPTIONS = Options(tracing=False)

_invalid = partial(rpc_error, Reason.INVALID_ARGUMENT)


async def consume(
    services: ServiceRegistry,
    servicer: api_grpc.APIServicer,
    requests: AsyncIterator[ConsumeRequest],
    request: RpcRequest,
) -> None:
    """Serve a `Consume` call. Raises RpcFailedError and MetadataError."""
    first = ConsumeRequest()
    with trio.move_on_after(DEFAULT_TIMEOUT):
        first = await anext(requests, first)
    if not first.HasField("open"):
        raise _invalid("the first request of Consume needs `open`")
    with ExitStack() as stack:
        authorizer = services[AccessControlService].authorizer
        if authorizer and (on_end := await authorizer.admit_first(request.context, first, request.abort)):
            stack.callback(on_end)
        await services[ClusterService].controller.require_level(HANDOVER_LEVEL, "the Consume call")
        timeout = first.open.timeoutMs / 1000 or DEFAULT_TIMEOUT
        # The member may learn of a revocation one heartbeat timeout late.
        handover_timeout = timeout + services.config.groups.consumer_timeout / 1e9
        async with BackgroundTaskGroup() as tasks:
            settings = _settings(
                LocalRouter(servicer, request, tasks, _OPTIONS), first.open, handover_timeout
            )
            max_records = first.open.maxUncommitted or DEFAULT_UNCOMMITTED
            await ConsumeCall(request, settings, timeout, max_records).run(requests)


def _settings(router: LocalRouter, asked: api_pb2.ConsumeOpen, handover_timeout: float) -> MemberSettings:
    consumer = asked.consumerId or secrets.token_urlsafe(16)
    starts: dict[int, StartPosition] = {
        api_pb2.NEW_ONLY: "new",
        api_pb2.EARLIEST: "earliest",
        api_pb2.LATEST: "latest",
        api_pb2.OFFSET: asked.start.offset,
        api_pb2.TIMESTAMP: Timestamp(asked.start.timestamp),
    }
    if asked.start.position not in starts:
        raise _invalid("a group starts at NEW_ONLY, EARLIEST, LATEST, an OFFSET or a TIMESTAMP")
    if asked.start.position == api_pb2.NEW_ONLY and (asked.start.offset or asked.start.timestamp):
        raise _invalid("start has an offset or a timestamp, so set its position to OFFSET or TIMESTAMP")
    try:
        only = SubscriptionFilter.of_request(asked)
    except ValueError as error:
        raise _invalid(str(error)) from error
    client = Client(router, _OPTIONS)
    return MemberSettings(
        router=router,
        options=_OPTIONS,
        group=asked.groupId,
        consumer=consumer,
        streams=check_join(asked.groupId, consumer, asked.streams),
        start=starts[asked.start.position] if asked.HasField("start") else "earliest",
        filter=only,
        checkpoint_interval=CHECKPOINT_INTERVAL,
        handover_timeout=handover_timeout,
        fetch_cursor=client.fetch_cursor,
        set_cursor=client._set_position,
    )


@dataclass(eq=False)
class _UncommittedResponse:
    """A response, and the positions that its commit advances."""

    header: ConsumeResponse
    deadline: float
    records: int
    progress: dict[Position, int] = field(default_factory=dict)
    start: int | None = None  # the client's answer to an assignment
    sent: trio.Event = field(default_factory=trio.Event)
    committed: trio.Event = field(default_factory=trio.Event)


class ConsumeCall:
    """The `MemberHandler` of one call."""

    def __init__(
        self, request: RpcRequest, settings: MemberSettings, timeout: float, max_records: int
    ) -> None:
        self._request = request
        self._member = Member(settings, self)
        self._timeout = timeout
        self._max_records = max_records
        self._last_id = 0
        self._uncommitted: deque[_UncommittedResponse] = deque()
        self._uncommitted_records = 0
        self._announced: set[OwnedPartition] = set()
        self._deliveries = 0  # in progress
        self._is_hung = False
        self._commits = ReusableEvent()
        self._watching = trio.CancelScope()
        # A separate task sends all responses. If readers did, a revocation could cancel one in mid-response.
        self._outbox, self._unsent = trio.open_memory_channel[tuple[EncodedGrpcMessages, trio.Event]](
            math.inf
        )

    async def run(self, requests: AsyncIterator[ConsumeRequest]) -> None:
        """Act as a group member until the client closes its side of the call. Raises RpcFailedError."""
        member = self._member
        try:
            await member.join()
        except RpcError as error:
            raise _status_of(error) from error
        try:
            async with trio.open_nursery() as sending:
                sending.start_soon(self._send_responses)
                async with trio.open_nursery() as tasks:
                    tasks.start_soon(member.run)
                    tasks.start_soon(self._watch)
                    async for request in requests:
                        self._commit(request)
                    tasks.cancel_scope.cancel()
                self._outbox.close()
                failure = await member.leave()
                sending.cancel_scope.deadline = trio.current_time() + self._timeout
        except BaseException:
            with trio.move_on_after(_CLEANUP_TIMEOUT) as cleanup:
                cleanup.shield = True
                await member.leave(keep_partitions=self._uncommitted_records > 0 and not self._is_hung)
            raise
        if failure is not None:
            raise _status_of(failure)

    async def _send_responses(self) -> None:
        async for frames, sent in self._unsent:
            await self._request.send(frames)
            sent.set()

    async def _watch(self) -> None:
        """Send heartbeats, and end the call if the client hangs or the member cannot continue."""
        member = self._member
        await member.polled.wait()
        heartbeat_at = 0.0
        while True:
            now = trio.current_time()
            if self._uncommitted and self._uncommitted[0].deadline <= now:
                self._is_hung = True
                text = (
                    f"a response was not committed within {self._timeout:g} s, so the member has left its "
                    "group; commit every response, lower maxUncommitted, or raise timeoutMs"
                )
                raise rpc_error(Reason.DEADLINE_EXCEEDED, text)
            if member.failure and not (member.has_lease and (self._uncommitted or self._deliveries)):
                raise _status_of(member.failure)
            if not member.has_lease:
                raise rpc_error(
                    Reason.UNAVAILABLE, "this server cannot reach the group's coordinator; call again"
                )
            if now >= heartbeat_at:
                heartbeat_at = now + HEARTBEAT_INTERVAL
                if not self._uncommitted:
                    self._respond(ConsumeResponse(kind=ConsumeResponse.HEARTBEAT))
            deadline = self._uncommitted[0].deadline if self._uncommitted else now + self._timeout
            with trio.CancelScope() as self._watching:
                await trio.sleep_until(min(deadline, heartbeat_at))

    def _respond(
        self, header: ConsumeResponse, pieces: Sequence[bytes] = (), records: int = 0
    ) -> _UncommittedResponse:
        self._last_id += 1
        header.id = self._last_id
        response = _UncommittedResponse(header, trio.current_time() + self._timeout, records)
        self._uncommitted.append(response)
        self._uncommitted_records += records
        fields = [header.SerializeToString(), *pieces]
        frame = b"".join([message_prefix(sum(map(len, fields))), *fields])
        self._outbox.send_nowait((EncodedGrpcMessages(frame), response.sent))
        return response

    def _commit(self, request: ConsumeRequest) -> None:
        if request.HasField("open"):
            raise _invalid("only the first request of Consume has `open`")
        if request.commit > self._last_id:
            raise _invalid(
                f"commit is {request.commit}, but the last response of this call has the id {self._last_id}"
            )
        committed = list(takewhile(lambda each: each.header.id <= request.commit, self._uncommitted))
        assigned = {
            (each.header.stream, each.header.partition): each
            for each in committed
            if each.header.kind == ConsumeResponse.ASSIGNED
        }
        for start in request.starts:
            name = f"the start of partition {start.partition} of stream {shown(start.stream)}"
            if start.offset < 0:
                raise _invalid(f"{name} is negative; omit it to start at the group's position")
            if (assignment := assigned.pop((start.stream, start.partition), None)) is None:
                raise _invalid(f"{name} must come once, with the commit of its ASSIGNED response")
            assignment.start = start.offset
        for response in committed:
            self._uncommitted.popleft()
            self._uncommitted_records -= response.records
            for position, offset in response.progress.items():
                position.handled = offset
            response.committed.set()
        self._commits.wake()
        if self._member.failure:
            self._watching.cancel()

    # -- the events of the member

    async def assign(self, owned: OwnedPartition) -> int | None:
        self._announced.add(owned)
        response = self._respond(_header(ConsumeResponse.ASSIGNED, owned))
        await response.committed.wait()
        return response.start

    async def deliver(self, owned: OwnedPartition, responses: list[Response], end: int) -> None:
        self._deliveries += 1
        try:
            for batch in regrouped(responses, min(self._max_records, MAX_RESPONSE_RECORDS)):
                while not self._may_send:
                    await self._commits.wait()
                await trio.lowlevel.checkpoint_if_cancelled()
                response = self._respond(
                    _header(ConsumeResponse.RECORDS, owned), batch.pieces, batch.record_count
                )
                response.progress[owned.position] = batch.last_offset
                await response.sent.wait()
        finally:
            self._deliveries -= 1
        if self._uncommitted:
            self._uncommitted[-1].progress[owned.position] = end
        else:
            owned.position.handled = end

    @property
    def _may_send(self) -> bool:
        has_room = len(self._uncommitted) < MAX_UNCOMMITTED_RESPONSES
        return has_room and self._uncommitted_records < self._max_records and self._member.has_lease

    async def revoke(self, owned: OwnedPartition) -> None:
        if owned in self._announced:
            self._announced.remove(owned)
            await self._respond(_header(ConsumeResponse.REVOKED, owned)).committed.wait()

    def on_gap(self, gap: Gap) -> None:
        header = _header(ConsumeResponse.GAP, gap)
        header.gapFirst = gap.first
        header.gapNext = gap.next
        self._respond(header)

    def on_change(self) -> None:
        self._commits.wake()
        self._watching.cancel()


def _header(kind: ConsumeResponse.Kind, where: OwnedPartition | Gap) -> ConsumeResponse:
    return ConsumeResponse(kind=kind, stream=where.stream, partition=where.partition)


def _status_of(error: LiftbridgeError) -> RpcFailedError:
    if not isinstance(error, RpcError):
        return rpc_error(Reason.INTERNAL, str(error))
    # INTERNAL is how the member's calls report an unknown outcome.
    if error.reason in (Reason.DEADLINE_EXCEEDED, Reason.NO_CONTROLLER, Reason.NOT_LEADER, Reason.INTERNAL):
        return rpc_error(Reason.UNAVAILABLE, f"{error.message}; call again")
    failure = relayed_error(error.code, error.message, error.reason)
    failure.status.damaged_offsets = error.damaged_offsets
    return failure
