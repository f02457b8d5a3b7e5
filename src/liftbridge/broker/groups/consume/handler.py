"""Validates and authorizes `Consume` calls, and drains them before the server stops."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import ExitStack

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cursors.batches import CursorBatchRouter
from liftbridge.broker.cursors.store import CursorStore
from liftbridge.broker.groups.consume.call import (
    DEFAULT_TIMEOUT,
    HANDOVER_TIMEOUT_MS,
    ConsumeCall,
    stopping_error,
)
from liftbridge.broker.groups.consume.cluster_calls import ClusterCalls, LocalHandlers
from liftbridge.broker.groups.consume.leases import LeaseRenewer
from liftbridge.broker.groups.consume.session import SessionCall
from liftbridge.broker.groups.consumer_groups import ConsumerGroupManager
from liftbridge.broker.groups.member_progress import MemberProgressLookup
from liftbridge.broker.periodic import Ticker
from liftbridge.broker.services import ServiceRegistry
from liftbridge.net.rpc import RpcRequest
from liftbridge.proto import api_pb2
from liftbridge.protocol.filters import SubscriptionFilter
from liftbridge.protocol.group_member import Member
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.util.containment import retrying

HEARTBEAT_INTERVAL = 5.0  # of the responses to an idle client
_HEARTBEAT_STEP = 0.25
# How long a stopping server waits for its clients to commit what they have received.
DRAIN_TIMEOUT = 25.0
_STORE_TIMEOUT = 3.0  # and then for their positions to be stored
_STARTS = (api_pb2.NEW_ONLY, api_pb2.EARLIEST, api_pb2.LATEST, api_pb2.OFFSET, api_pb2.TIMESTAMP)


class ConsumeHandler:
    """The handler of all `Consume` calls of a server."""

    def __init__(
        self,
        services: ServiceRegistry,
        tasks: trio.Nursery,
        groups: ConsumerGroupManager,
        cursors: CursorStore,
        local: LocalHandlers,
    ) -> None:
        self._access = services[AccessControlService]
        self._controller = services[ClusterService].controller
        self._groups = groups
        requests = self._requests = services[ClusterService].cluster.requests
        self._cursors = CursorBatchRouter(cursors, requests)
        self._leases = LeaseRenewer(self._controller, requests, groups.consumer_timeout / 1e9)
        self._ticker = Ticker(HEARTBEAT_INTERVAL, _HEARTBEAT_STEP)
        tasks.start_soon(retrying, "group", self._leases.run)
        tasks.start_soon(retrying, "group", self._ticker.run)
        self._local = local
        self._calls: dict[ConsumeCall, None] = {}
        self.progress = MemberProgressLookup(services[ClusterService].cluster, self._calls)
        self._is_stopping = False
        if self._access.authorizer is not None:
            self._access.authorizer.on_change.append(self._stop_denied)

    def _stop_denied(self) -> None:
        for call in self._calls:
            call.stop_denied()

    async def serve(self, requests: AsyncIterator[api_pb2.ConsumeRequest], request: RpcRequest) -> None:
        """Serve one call. Raises RpcFailedError and MetadataError."""
        first = api_pb2.ConsumeRequest()
        with trio.move_on_after(DEFAULT_TIMEOUT):
            first = await anext(requests, first)
        if not first.HasField("open"):
            raise invalid("the first request of Consume needs `open`")
        first.open.streams[:] = list(dict.fromkeys(first.open.streams))
        with ExitStack() as stack:
            authorizer = self._access.authorizer
            named = self._without_patterns(first.open)
            if authorizer and (on_end := await authorizer.admit_first(request.context, named, request.abort)):
                stack.callback(on_end)
            if self._is_stopping:
                raise stopping_error()
            member = _member_of(first.open)
            cluster = ClusterCalls(
                self._controller, self._requests, self._cursors, self._local, request, member, first.clock
            )
            call = (SessionCall if first.open.HasField("session") else ConsumeCall)(
                first.open, _filter_of(first.open), self._groups, self._leases, self._ticker, cluster
            )
            self._calls[call] = None
            stack.callback(self._calls.pop, call)
            await call.run(first, requests)

    def _without_patterns(self, settings: api_pb2.ConsumeOpen) -> api_pb2.ConsumeRequest:
        """Return what the call is authorized for. The streams of a pattern are authorized one by one."""
        wildcards = set(self._local.patterns.wildcards(settings.streams))
        names = [name for name in settings.streams if name not in wildcards]
        return api_pb2.ConsumeRequest(
            open=api_pb2.ConsumeOpen(groupId=settings.groupId, consumerId=settings.consumerId, streams=names)
        )

    async def drain(self) -> None:
        """End all calls once their records are committed, so that a restart repeats none."""
        self._is_stopping = True
        calls = list(self._calls)
        for call in calls:
            call.drain(DRAIN_TIMEOUT)
        with trio.move_on_after(DRAIN_TIMEOUT + _STORE_TIMEOUT):
            for call in calls:
                await call.ended.wait()


def _member_of(settings: api_pb2.ConsumeOpen) -> Member:
    start = settings.start if settings.HasField("start") else api_pb2.GroupStart(position=api_pb2.EARLIEST)
    if start.position not in _STARTS:
        raise invalid("a group starts at NEW_ONLY, EARLIEST, LATEST, an OFFSET or a TIMESTAMP")
    if start.position == api_pb2.NEW_ONLY and (start.offset or start.timestamp):
        raise invalid("start has an offset or a timestamp, so set its position to OFFSET or TIMESTAMP")
    if settings.HasField("session"):
        if not (settings.consumerId and settings.session.instance):
            raise invalid("a session needs a consumerId and an instance")
        timeout = settings.timeoutMs / 1000 or DEFAULT_TIMEOUT
        return Member(settings.groupId, settings.consumerId, settings.session.instance, start, timeout)
    consumer = settings.consumerId or secrets.token_urlsafe(16)
    return Member(settings.groupId, consumer, secrets.token_urlsafe(12), start, HANDOVER_TIMEOUT_MS / 1000)


def _filter_of(settings: api_pb2.ConsumeOpen) -> SubscriptionFilter:
    try:
        return SubscriptionFilter.of_request(settings)
    except ValueError as error:
        raise invalid(str(error)) from error
