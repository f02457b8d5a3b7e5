"""Serves `Publish` and `Append` while their socket is read, without a task (`net/rpc/inline_calls.py`).

Invariant: a request that is declined has had no effect, so `unary.py` can serve it from the start.

Tests: tests/system/server/test_server_publish.py.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.calls import ClientCalls
from liftbridge.broker.publishing.service import PublishService
from liftbridge.broker.publishing.supervisor import LaneSupervisor
from liftbridge.broker.publishing.unary import NO_ACK, UnaryPublishHandler
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import PublishCall, PublishCallKind, PublisherCounter
from liftbridge.net.rpc import InlineUnaryCall
from liftbridge.proto import api_pb2

_UNARY = PublishCallKind.UNARY_CALL


class _InlineCallOwner:
    """Holds the callback that sends the response to an inline `Publish` call, which has no task."""

    __slots__ = ("answered",)
    answered: Callable[[], None]

    def end_soon(self) -> None:
        """Do nothing, because a unary call has no further requests."""


class _CachedPermissions(NamedTuple):
    """The permissions, quota meter and counter that the inline calls on one connection share.

    They can be reused until the time `until`, by calls with the same gRPC `metadata`, as long as the route
    table is still at `version`.
    """

    template: PublishCall
    metadata: object
    version: int
    until: float


class InlinePublishHandler:
    """The handler that is offered each unary publish first."""

    def __init__(self, services: ServiceRegistry, calls: ClientCalls, unary: UnaryPublishHandler) -> None:
        publisher = services[PartitionService].publisher
        self._calls = calls
        self._unary = unary
        self._router = publisher.router
        self._routes = publisher.routes
        self._upstream = publisher.connection.writer
        self._supervisor = services[PublishService].supervisor
        self._authorizer = services[AccessControlService].authorizer
        self._has_quotas = services[QuotaService].publishing is not None
        self._callers = WeakKeyDictionary[object, _CachedPermissions]()  # by connection
        # Without authorization and quotas, the calls of a connection share only this.
        self._counters = WeakKeyDictionary[object, PublisherCounter]()

    def begin(self, request: bytes, rpc: InlineUnaryCall, kind: PublishCallKind = _UNARY) -> bool:
        """Try to serve a `Publish` or an `Append` inline, without starting a task.

        Returns False if the request has to wait for anything other than its ack, and so needs a task.
        """
        owner = _InlineCallOwner()
        call = self._open(owner, rpc, kind)
        if call is None:
            return False
        call.silent = rpc.timeout is None and kind is _UNARY
        owner.answered = partial(self._respond, rpc, call)
        rpc.on_end = close = partial(self._router.close, call)
        if not call.offer(request):
            rpc.on_end = None
            close()
            return False
        if call.responses.outstanding:
            rpc.on_late = partial(_missing_ack_reason, call, self._supervisor)
        elif not rpc.ended:
            self._respond(rpc, call, request)
        return True

    def _open(
        self, owner: _InlineCallOwner, rpc: InlineUnaryCall, kind: PublishCallKind
    ) -> PublishCall | None:
        """Open a pipeline call, or return None if the client must be authenticated first."""
        authorizer = self._authorizer
        version = self._routes.version
        if authorizer is None and not self._has_quotas:
            if (counter := self._counters.get(rpc.connection)) is None:
                counter = self._counters[rpc.connection] = self._calls.publishers.counter(rpc.context)
            call = self._router.open(owner, self._routes, self._upstream, kind)
            call.counter = counter
            return call
        caller = self._callers.get(rpc.connection)
        if not (
            caller
            and caller.version == version
            and caller.metadata == rpc.head.metadata
            and time.time() < caller.until
        ):
            context = rpc.context
            if authorizer is not None and not authorizer.client_of(context):
                return None
            template = self._router.open(None, self._routes, self._upstream, _UNARY)
            self._calls.set_caller(template, context)
            self._router.close(template)
            until = math.inf if authorizer is None else authorizer.reusable_until()
            caller = self._callers[rpc.connection] = _CachedPermissions(
                template, context.metadata, version, until
            )
        call = self._router.open(owner, self._routes, self._upstream, kind)
        call.inherit(caller.template)
        return call

    def _respond(self, rpc: InlineUnaryCall, call: PublishCall, request: bytes = b"") -> None:
        """Answer an inline call. Its request is not kept while it waits for the ack."""
        answer = call.responses.take_answers()
        if call.responses.failed:
            stream = call.stream if call.published else api_pb2.PublishRequest.FromString(request).stream
            rpc.fail(self._unary.status_of(call, answer, stream), not_run=not call.published)
        else:
            rpc.respond(answer or NO_ACK)


def _missing_ack_reason(call: PublishCall, supervisor: LaneSupervisor) -> str:
    """Explain why a unary call has received no ack, or return "" if the cause is unknown."""
    return next(map(supervisor.explain_timeout, call.responses.busy_lanes()), "")
