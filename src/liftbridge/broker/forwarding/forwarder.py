"""Serves a call here if possible, and otherwise forwards it to the responsible server.

`relay.py` passes the responses on, with back-pressure to the responsible server. Deadlines and cancellations
are propagated.

Until the first response, a leader change is hidden from the client: the call is retried, locally or at the
next leader, for as long as an election may take. After that, the call ends with UNAVAILABLE, as it would on a
direct connection, and the client resumes from its own position.

Invariants:
- The server that receives a forwarded call does not retry it. It forwards it again only in the middle of a
  detour (`requests/detours.py`), and then directly to the server that the sender cannot reach.
- Only calls that clients may repeat (`authz/rpcs.py`) are forwarded.

Tests: tests/system/clustering/test_forwarded_calls.py, tests/system/clustering/test_secured_detours.py,
tests/virtual/test_virtual_detours.py.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from dataclasses import replace
from functools import partial, wraps
from typing import Any, TypeVar, cast

import trio
from google.protobuf.message import Message

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.forwarding.callers import FORWARDED, ForwardedIdentityVerifier, metadata_value
from liftbridge.broker.forwarding.errors import CutOffError, WrongServerError
from liftbridge.broker.forwarding.go_subscriptions import GoClientSubscriptionRegistry
from liftbridge.broker.forwarding.redirects import RedirectPolicy
from liftbridge.broker.forwarding.relay import ResponseRelay
from liftbridge.broker.forwarding.upstreams import ForwardedCall, UpstreamConnectionPool
from liftbridge.broker.services import ServiceRegistry
from liftbridge.client.errors import RpcError
from liftbridge.net.rpc import CallContext, EncodedGrpcMessages, RpcFailedError, RpcRequest
from liftbridge.net.rpc.errors import relayed_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.names import UNREACHABLE
from liftbridge.protocol.reasons import Reason
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.prometheus import MetricFamilies

FIRST_BACKOFF = 0.02
MAX_BACKOFF = 0.5
# The fraction of a client's timeout that may be spent waiting for a leader. The rest leaves time to report
# the error.
LEADER_WAIT_FRACTION = 0.8

T = TypeVar("T")
Response = TypeVar("Response", bound=Message)
Handler = TypeVar("Handler", bound=Callable[..., Awaitable[Message | EncodedGrpcMessages]])


class RpcForwarder:
    """The dispatcher that serves a call locally or forwards it to the responsible server.

    `servers_at` returns the servers that are advertised under an address. Methods raise RpcFailedError and
    the errors of the local handler.
    """

    def __init__(
        self,
        services: ServiceRegistry,
        tasks: trio.Nursery,
        callers: ForwardedIdentityVerifier,
        servers_at: Callable[[str], set[str]],
    ) -> None:
        self._broker = services[ClusterService].controller.broker
        self._callers = callers
        self.upstreams = UpstreamConnectionPool(services, tasks)
        self.redirects = RedirectPolicy(self._broker, servers_at)
        self.go_subscriptions = GoClientSubscriptionRegistry(services[ClusterService].cluster, servers_at)
        self._state = services[ClusterService].controller.state
        self._detours = services[ClusterService].cluster.detours
        self._election_seconds = 2 * services[ClusterService].cluster.timeouts.session
        self._total = self._running = 0

    def identify(self, request: RpcRequest) -> CallContext:
        """Replace the context of a forwarded call with that of its original client, and return it."""
        request.context = self._callers.original(request.context)
        return request.context

    async def unary(
        self, request: RpcRequest, message: Message, local: Callable[[], Awaitable[T]], *, waits: bool = True
    ) -> T | EncodedGrpcMessages:
        """Serve a unary call with `local`, or forward it to the responsible server, and return the response.

        If that server is down and `waits` is true, the call waits until another server has taken over.
        """
        return await self._serve(
            self.identify(request), request, local, partial(_relay_unary, request, message), waits=waits
        )

    async def subscription(
        self,
        request: RpcRequest,
        message: api_pb2.SubscribeRequest,
        local: Callable[[], Awaitable[None]],
        partition: Hashable,
    ) -> None:
        """Serve a subscription with `local`, or forward it to the responsible server."""

        async def relay(call: ForwardedCall) -> None:
            with self.go_subscriptions.forwarding(request), ResponseRelay(request, call) as responses:
                await _send_request(call, message)
                await responses.wait_for_response()
                await responses.stream()

        # A context manager would cost each open subscription nearly a kilobyte.
        await self.go_subscriptions.admit(request)
        try:
            await self._serve(self.identify(request), request, local, relay, partition)
        finally:
            self.go_subscriptions.release(request)

    async def bidirectional(
        self,
        request: RpcRequest,
        first: EncodedGrpcMessages,
        later: AsyncIterator[EncodedGrpcMessages],
        local: Callable[[], Awaitable[None]],
    ) -> None:
        """Serve a bidirectional call with `local`, or forward it to the responsible server.

        `later` yields the requests after the first. `local` must not consume any of them if it raises
        WrongServerError, because they still have to be forwarded.
        """
        await self._serve(
            self.identify(request), request, local, partial(_relay_bidirectional, request, first, later)
        )

    async def own_call(
        self,
        context: CallContext,
        message: Message,
        local: Callable[[], Awaitable[Response]],
        response_type: type[Response],
    ) -> Response:
        """Like `unary`, for a call whose response this server needs itself."""

        async def relay(call: ForwardedCall) -> Response:
            await _send_request(call, message)
            return response_type.FromString(await call.response())

        return await self._serve(context, None, local, relay)

    async def own_subscription(
        self,
        request: RpcRequest,
        context: CallContext,
        message: api_pb2.SubscribeRequest,
        local: Callable[[], Awaitable[None]],
        read_remote: Callable[[ResponseRelay], Awaitable[None]],
    ) -> None:
        """Make one attempt at a subscription that this server reads itself, in order to serve `request`."""

        async def relay(call: ForwardedCall) -> None:
            with ResponseRelay(request, call) as responses:
                await _send_request(call, message)
                await responses.wait_for_response()
                await read_remote(responses)

        await self._serve(context, None, local, relay, waits=False)

    async def _serve(
        self,
        context: CallContext,
        request: RpcRequest | None,
        local: Callable[[], Awaitable[T]],
        relay: Callable[[ForwardedCall], Awaitable[T]],
        partition: Hashable = None,
        *,
        waits: bool = True,
    ) -> T:
        """Run `local` or `relay`. `request` is the call that gets their responses directly, if any."""
        backoff = ExponentialBackoff(FIRST_BACKOFF, MAX_BACKOFF)
        began = math.inf
        while True:
            try:
                return await local()
            except WrongServerError as error:
                refusal = error
            # Count from the first refusal. The call may have waited here until the election that causes it.
            began = min(began, trio.current_time())
            hop = self._next_hop(context, refusal.server)
            if _has_responded(request) or not self._may_forward(context, refusal, hop):
                raise refusal
            self.redirects.check(context, refusal, partition)
            failure: RpcFailedError = refusal
            if refusal.server not in ("", self._broker):
                encoding = "" if request is None else request.outlet.head.response_encoding
                try:
                    return await self._forward(hop, refusal.server, context, encoding, relay)
                except RpcError as error:
                    failure = self._status_of(error, hop)
                    if _has_responded(request) or not _is_temporary(error):
                        raise failure from error
            delay = backoff.next_delay()
            if not waits or trio.current_time() + delay > began + self._leader_timeout(context, began):
                raise failure
            await trio.sleep(delay)

    def _next_hop(self, context: CallContext, server: str) -> str:
        """Return the server to which a call for `server` is forwarded."""
        if metadata_value(context, FORWARDED) is not None:
            return server
        return self._detours.relay_for(server) or server

    def _may_forward(self, context: CallContext, refusal: WrongServerError, hop: str) -> bool:
        server = refusal.server
        if len(self._state.brokers) == 1 or (isinstance(refusal, CutOffError) and hop == server):
            return False
        return metadata_value(context, FORWARDED) is None or metadata_value(context, UNREACHABLE) == server

    def _leader_timeout(self, context: CallContext, began: float) -> float:
        """Return how many seconds a call may wait for a leader."""
        if metadata_value(context, UNREACHABLE) is not None:
            # The client or the forwarding server cannot reach a server. It does its own retries, and may
            # connect directly once that server is back, so fail at once.
            return 0.0
        return min(self._election_seconds, LEADER_WAIT_FRACTION * (context.deadline - began))

    async def _forward(
        self,
        hop: str,
        server: str,
        context: CallContext,
        encoding: str,
        relay: Callable[[ForwardedCall], Awaitable[T]],
    ) -> T:
        if hop != server:
            # Ask the server in the middle as a client does that cannot reach the responsible one.
            context = replace(context, metadata=((UNREACHABLE, server), *context.metadata))
        async with self.upstreams.call(hop, context, encoding) as call:
            self._total += 1
            self._running += 1
            try:
                return await relay(call)
            finally:
                self._running -= 1

    def _status_of(self, error: RpcError, server: str) -> RpcFailedError:
        """Convert the error of a forwarded call to the status for the client."""
        text = error.message
        if error.code.name == Reason.UNAVAILABLE:
            text = f"{text} (server {self._broker} forwards this call to server {server})"
        failure = relayed_error(error.code, text, error.reason)
        failure.status.damaged_offsets = error.damaged_offsets
        return failure

    def add_metrics(self, metrics: MetricFamilies) -> None:
        text = "Calls of clients that were forwarded to another server."
        metrics.counter("grpc_forwarded_calls_total", text, self._total)
        metrics.gauge("grpc_forwarded_calls", "Forwarded calls that are open.", self._running)


def forwarded(handler: Handler) -> Handler:
    """Decorate a unary handler to run through `RpcForwarder.unary`. The servicer must have a `forwarder`."""

    @wraps(handler)
    async def serve(
        servicer: Any, input_message: Message, request: RpcRequest
    ) -> Message | EncodedGrpcMessages:
        forwarder: RpcForwarder = servicer.forwarder
        local = partial(handler, servicer, input_message, request)
        return await forwarder.unary(request, input_message, local)

    return cast("Handler", serve)


def _has_responded(request: RpcRequest | None) -> bool:
    return request is not None and request.outlet.responding


def _is_temporary(error: RpcError) -> bool:
    """Return whether a failed call may succeed once the servers agree on a live leader."""
    return error.code.name == Reason.UNAVAILABLE or error.reason == Reason.NOT_LEADER


async def _send_request(call: ForwardedCall, message: Message) -> None:
    await call.send_requests(message_frame(message.SerializeToString()), last=True)


async def _relay_unary(request: RpcRequest, message: Message, call: ForwardedCall) -> EncodedGrpcMessages:
    await _send_request(call, message)
    with ResponseRelay(request, call) as response:
        return await response.unary()


async def _relay_bidirectional(
    request: RpcRequest,
    first: EncodedGrpcMessages,
    later: AsyncIterator[EncodedGrpcMessages],
    call: ForwardedCall,
) -> None:
    await call.send_requests(first.data)
    failure = None
    with ResponseRelay(request, call) as responses:
        # Relay later requests only after the first response. Until then, the call can be retried elsewhere.
        await responses.wait_for_response()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_relay_requests, later, call)
            try:
                await responses.stream()
            except RpcError as error:
                failure = error  # re-raised below, since the nursery would wrap it in an ExceptionGroup
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


async def _relay_requests(requests: AsyncIterator[EncodedGrpcMessages], call: ForwardedCall) -> None:
    async for frames in requests:
        await call.send_requests(frames.take())
    call.end_request()
