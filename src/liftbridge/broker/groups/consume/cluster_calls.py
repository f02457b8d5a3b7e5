"""The requests that the member of a `Consume` call makes to the coordinator, the cursors and the leaders.

Positions are stored and fetched in batches. Any other request is served by this server's own handler, or else
forwarded in the name of the call's client. Only forwarded requests are authorized again, so the client must
be allowed to make all of them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import trio

from liftbridge.broker.cursors.batches import FETCH, SET, CursorBatchRouter, Results
from liftbridge.broker.forwarding.callers import USER_AGENT
from liftbridge.broker.forwarding.errors import WrongServerError
from liftbridge.broker.forwarding.forwarder import RpcForwarder
from liftbridge.broker.groups.heartbeats import GroupHeartbeatHandler
from liftbridge.broker.groups.patterns import PatternSubscriber
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests.router import RequestRouter
from liftbridge.broker.stream_info.inventories import ask_for_inventories
from liftbridge.broker.subscriptions.follower_reads import MEMBER_HEADER
from liftbridge.broker.subscriptions.handler import MemberReader, SubscriptionHandler
from liftbridge.net.rpc import (
    CallContext,
    RpcFailedError,
    RpcRequest,
    rpc_error,
)
from liftbridge.net.rpc.errors import reason_of
from liftbridge.proto import api_pb2
from liftbridge.proto.cluster_pb2 import PartitionInventory
from liftbridge.proto.positions_pb2 import CursorBatch
from liftbridge.protocol import reasons
from liftbridge.protocol.credentials import HEADER as AUTHORIZATION
from liftbridge.protocol.group_member import Member
from liftbridge.protocol.group_partitions import OwnedPartition
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import API_SERVICE, GAPS_HEADER
from liftbridge.protocol.reasons import Reason


class LocalHandlers(NamedTuple):
    """This server's own handlers. They raise WrongServerError if another server is responsible."""

    heartbeats: GroupHeartbeatHandler
    subscriptions: SubscriptionHandler
    forwarder: RpcForwarder
    patterns: PatternSubscriber


class ClusterCalls:
    """The requests of one member. Its methods raise RpcFailedError.

    `opened_at` is the client's clock in the first request, which orders the calls of a session.
    """

    def __init__(
        self,
        controller: MetadataController,
        requests: RequestRouter,
        cursors: CursorBatchRouter,
        local: LocalHandlers,
        request: RpcRequest,
        member: Member,
        opened_at: float,
    ) -> None:
        self._opened_at = opened_at
        self.controller = controller
        self.request = request
        self.member = member
        self.followers = local.subscriptions.followers
        self.patterns = local.patterns
        self._local = local
        self._requests = requests
        self._cursors = cursors
        self._unfetched: dict[OwnedPartition, None] = {}
        self._fetching = CoalescedCall(self._fetch_positions)

    async def heartbeat(
        self, message: api_pb2.FetchConsumerGroupAssignmentsRequest
    ) -> api_pb2.FetchConsumerGroupAssignmentsResponse:
        # A silent coordinator must leave time to ask its successor within the lease.
        timeout = message.waitMs / 1000 + self.member.lease_duration / 3
        context = self._context("FetchConsumerGroupAssignments", timeout)
        response_type = api_pb2.FetchConsumerGroupAssignmentsResponse
        local = partial(self._local.heartbeats.answer, message)
        with trio.move_on_at(context.deadline), _as_rpc_errors():
            return await self._local.forwarder.own_call(context, message, local, response_type)
        raise rpc_error(Reason.DEADLINE_EXCEEDED, f"{context.method} got no answer in time")

    async def fetch_position(self, owned: OwnedPartition) -> int:
        """Return a partition's cursor. Concurrent callers share their requests."""
        self._unfetched[owned] = None
        try:
            result = (await self._fetching.ask())[owned.key]
        finally:
            del self._unfetched[owned]
        if not isinstance(result, int):
            raise RpcFailedError(result)
        return result

    async def _fetch_positions(self) -> Results:
        batch = CursorBatch(cursor_id=self.member.cursor_id)
        for owned in self._unfetched:
            batch.cursors.add(stream=owned.stream, partition=owned.partition)
        return await self._cursors.ask(FETCH, batch)

    async def store_positions(self) -> dict[OwnedPartition, RpcFailedError]:
        """Store the positions that have changed, and return the errors. Calls must not overlap."""
        member = self.member
        batch = CursorBatch(
            cursor_id=member.cursor_id, instance=member.instance, as_owner=True, call_opened=self._opened_at
        )
        changed = [
            (owned, owned.position, owned.position.handled)
            for owned in member.owned.values()
            if owned.needs_storing
        ]
        for owned, position, offset in changed:
            batch.cursors.add(
                stream=owned.stream,
                partition=owned.partition,
                offset=offset,
                stream_created=str(position.created),
            )
        results = await self._cursors.ask(SET, batch) if changed else {}
        errors = {}
        for owned, position, offset in changed:
            if isinstance(result := results[owned.key], int):
                position.stored = offset
            else:
                errors[owned] = RpcFailedError(result)
        return errors

    async def inventories(self, stream: str, partitions: Iterable[int]) -> Sequence[PartitionInventory]:
        """Return the inventories of the partitions whose leaders answer."""
        with _as_rpc_errors():
            return (await ask_for_inventories(self._requests, stream, set(partitions))).partitions

    async def subscribe(
        self, message: api_pb2.SubscribeRequest, reader: MemberReader, follower: str | None = None
    ) -> None:
        """Make one attempt to read a partition from a follower, or else from its leader.

        Either may be on this server.
        """
        message.readISRReplica = follower is not None
        headers = [(GAPS_HEADER, "1"), *([(MEMBER_HEADER, "1")] if follower else [])]
        context = self._context("SubscribeBatches", math.inf, *headers)

        async def local() -> None:
            if follower and follower != self.controller.broker:
                raise WrongServerError(follower, Reason.UNAVAILABLE, f"{follower} has a nearer replica")
            await self._local.subscriptions.read(message, self.request, reader, context)

        with _as_rpc_errors():
            if follower == self.controller.broker:
                await local()
            else:
                await self._local.forwarder.own_subscription(
                    self.request, context, message, local, reader.read_remote
                )

    def _context(self, method: str, timeout: float, *headers: tuple[str, str]) -> CallContext:
        caller = self.request.context
        tokens = (header for header in caller.metadata if header[0] == AUTHORIZATION)
        return replace(
            caller,
            method=API_SERVICE + method,
            deadline=trio.current_time() + timeout,
            metadata=(*tokens, (USER_AGENT, "Consume"), *headers),
            authority="",
        )


def is_temporary(error: RpcFailedError) -> bool:
    """Return whether a member's request may succeed if it is repeated."""
    code = error.status.status_code.name
    # A member outlasts a pause of its partition, and joins again after its removal.
    return code == Reason.FAILED_PRECONDITION or reasons.is_temporary(reason_of(error.status), code)


@contextmanager
def _as_rpc_errors() -> Iterator[None]:
    """Convert a MetadataError, so that local and forwarded requests fail alike."""
    try:
        yield
    except MetadataError as error:
        raise rpc_error(error.reason, error.text, error.code) from error
