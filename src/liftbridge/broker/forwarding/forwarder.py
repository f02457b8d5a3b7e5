"""Serves a call here if possible, and otherwise relays it to the responsible server.

Responses are relayed as whole buffers and are never decoded. The next buffer is taken only when the client
has accepted the last one, so back-pressure reaches the responsible server. The deadline is passed on, and a
call that the client cancels is cancelled there too.

Until the first response, a change of the leader is hidden from the client: the call is repeated here or at
the next leader for as long as an election may take. Later, the call ends with UNAVAILABLE, as it does on a
direct connection, and the client continues at its own position.

Invariants:
- A forwarded call is never forwarded again, and is not repeated by the server that receives it.
- Only calls that clients may repeat (`authz/rpcs.py`) are forwarded.
- The client receives whole messages only, even if the other server dies in the middle of one.

Tests: tests/system/clustering/test_forwarded_calls.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Mapping
from contextlib import suppress
from functools import partial, wraps
from typing import Any, TypeVar, cast

import trio
from google.protobuf.message import Message

from liftbridge.broker.authz.access import Access
from liftbridge.broker.cluster.part import Metadata
from liftbridge.broker.forwarding.callers import FORWARDED, Callers, metadata_value
from liftbridge.broker.forwarding.errors import NotResponsibleError
from liftbridge.broker.forwarding.go_subscriptions import GoSubscriptions
from liftbridge.broker.forwarding.redirects import Redirects
from liftbridge.broker.forwarding.upstreams import Upstreams
from liftbridge.broker.parts import Parts
from liftbridge.client._connections.connection import Call
from liftbridge.client._connections.relays import UNREACHABLE
from liftbridge.client.errors import RpcError
from liftbridge.native._wire import whole_messages
from liftbridge.net.rpc import CallContext, Frames, Request, RpcFailedError, StatusCode, rpc_error
from liftbridge.net.rpc import Metadata as CallMetadata
from liftbridge.protocol.credentials import HEADER as AUTHORIZATION
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.reasons import Reason
from liftbridge.util.prometheus import Families

FIRST_BACKOFF, MAX_BACKOFF = 0.02, 0.5
# The part of a client's timeout that may be spent waiting for a leader. The rest is for reporting the cause.
WAITING_SHARE = 0.8
_LARGEST_MESSAGE = (1 << 32) - 1

T = TypeVar("T")
Handler = TypeVar("Handler", bound=Callable[..., Awaitable[Message]])


class Forwarder:
    """See the module. The methods raise RpcFailedError, and the errors of the local handler."""

    def __init__(
        self, parts: Parts, tasks: trio.Nursery, callers: Callers, servers_at: Callable[[str], set[str]]
    ) -> None:
        """`servers_at` returns the servers for which an authority is advertised."""
        self._broker = parts[Metadata].controller.broker
        self._callers = callers
        self.upstreams = Upstreams(parts, tasks)
        self.redirects = Redirects(self._broker, servers_at)
        self.go_subscriptions = GoSubscriptions(parts[Metadata].cluster, servers_at)
        self._state = parts[Metadata].controller.state
        self._authorizes = parts[Access].authorizer is not None
        self._election_seconds = 2 * parts[Metadata].cluster.timeouts.session
        self._total = self._running = 0

    def identify(self, request: Request) -> CallContext:
        """Give a call that another server has forwarded the context of its client. Returns the context."""
        request.context = self._callers.original(request.context)
        return request.context

    async def unary(
        self, request: Request, message: Message, local: Callable[[], Awaitable[T]], *, waits: bool = True
    ) -> T | Frames:
        """Return the response of `local`, or that of the responsible server.

        `waits` is whether the call waits for a successor if the responsible server is gone.
        """
        return await self._serve(request, local, partial(_relay_unary, request, message), waits=waits)

    async def subscription(
        self, request: Request, message: Message, local: Callable[[], Awaitable[None]], partition: Hashable
    ) -> None:
        """Let `local` send the responses of a subscription to a partition, or relay them."""

        async def relay(call: Call) -> None:
            with self.go_subscriptions.forwarding(request):
                await call.send(message_frame(message.SerializeToString()), last=True)
                await _relay_responses(request, call, await call.receive_bytes())

        async with self.go_subscriptions.serving(request):
            await self._serve(request, local, relay, partition)

    async def bidirectional(
        self,
        request: Request,
        first: Frames,
        later: AsyncIterator[Frames],
        local: Callable[[], Awaitable[None]],
    ) -> None:
        """Do the same for a stream of requests. `local` reads `later` only if it serves the call."""
        await self._serve(request, local, partial(_relay_bidirectional, request, first, later))

    async def _serve(
        self,
        request: Request,
        local: Callable[[], Awaitable[T]],
        relay: Callable[[Call], Awaitable[T | Frames]],
        partition: Hashable = None,
        *,
        waits: bool = True,
    ) -> T | Frames:
        context = self.identify(request)
        backoff, began = FIRST_BACKOFF, trio.current_time()
        while True:
            try:
                return await local()
            except NotResponsibleError as error:
                refusal = error
            if request.outlet.responding or not self._may_forward(context, refusal.server):
                raise refusal
            self.redirects.check(context, refusal, partition)
            failure: RpcFailedError = refusal
            if refusal.server not in ("", self._broker):
                try:
                    return await self._forward(refusal.server, context, relay)
                except RpcError as error:
                    failure = self._status_of(error, refusal.server)
                    if request.outlet.responding or not _is_temporary(error):
                        raise failure from error
            if not waits or trio.current_time() + backoff > began + self._patience(context, began):
                raise failure
            await trio.sleep(backoff)
            backoff = min(2 * backoff, MAX_BACKOFF)

    def _may_forward(self, context: CallContext, server: str) -> bool:
        if metadata_value(context, FORWARDED) is not None or len(self._state.brokers) == 1:
            return False
        # A server of an earlier release would judge the call by the certificate of this server.
        needs_certificate = self._authorizes and metadata_value(context, AUTHORIZATION) is None
        return not (server and needs_certificate) or self.upstreams.accepts_identity(server)

    def _patience(self, context: CallContext, began: float) -> float:
        """Return for how many seconds a call may wait for a leader."""
        if metadata_value(context, UNREACHABLE) is not None:
            return 0.0  # the client retries by itself, and may be able to reach the server when it is back
        return min(self._election_seconds, WAITING_SHARE * (context.deadline - began))

    async def _forward(self, server: str, context: CallContext, relay: Callable[[Call], Awaitable[T]]) -> T:
        async with self.upstreams.call(server, context) as call:
            self._total += 1
            self._running += 1
            try:
                return await relay(call)
            finally:
                self._running -= 1

    def _status_of(self, error: RpcError, server: str) -> RpcFailedError:
        """Return the client's status for the end of a forwarded call."""
        code, text = StatusCode(error.code.value), error.message
        if code is StatusCode.UNAVAILABLE:
            text = f"{text} (server {self._broker} forwards this call to server {server})"
        return rpc_error(code, text, error.reason)

    def add_metrics(self, found: Families) -> None:
        """Add the numbers of forwarded calls."""
        text = "Calls of clients that were forwarded to another server."
        found.counter("grpc_forwarded_calls_total", text, self._total)
        found.gauge("grpc_forwarded_calls", "Those of them that are open.", self._running)


def forwarded(handler: Handler) -> Handler:
    """Run a unary handler through `Forwarder.unary`. Its servicer needs the attribute `forwarder`."""

    @wraps(handler)
    async def serve(servicer: Any, input_message: Message, request: Request) -> Message | Frames:
        forwarder: Forwarder = servicer.forwarder
        local = partial(handler, servicer, input_message, request)
        return await forwarder.unary(request, input_message, local)

    return cast("Handler", serve)


def _is_temporary(error: RpcError) -> bool:
    """Whether a call may succeed when the servers agree on a leader that runs."""
    return error.code.name == StatusCode.UNAVAILABLE.name or error.reason == Reason.NOT_LEADER


def _own_metadata(headers: Mapping[str, str]) -> CallMetadata:
    """Return what a handler has added to the headers or trailers of its response."""
    return tuple((name, value) for name, value in headers.items() if name.startswith("liftbridge-"))


async def _relay_unary(request: Request, message: Message, call: Call) -> Frames:
    await call.send(message_frame(message.SerializeToString()), last=True)
    response = bytearray()
    while received := await call.receive_bytes():
        response += received
    request.trailing = _own_metadata(call.trailing)
    return Frames(response)


async def _relay_bidirectional(
    request: Request, first: Frames, later: AsyncIterator[Frames], call: Call
) -> None:
    await call.send(memoryview(first.data))
    # Further requests wait for the first response, so that the call can be repeated until then.
    received = await call.receive_bytes()
    failure = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_relay_requests, later, call)
        try:
            await _relay_responses(request, call, received)
        except RpcError as error:
            failure = error  # raised outside the nursery, which would wrap it in a group
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


async def _relay_requests(requests: AsyncIterator[Frames], call: Call) -> None:
    with suppress(RpcError):  # the receiving side gets it too, after the last responses
        async for frames in requests:
            await call.send(memoryview(frames.data))
        await call.send(b"", last=True)


async def _relay_responses(request: Request, call: Call, received: bytearray) -> None:
    """Send the responses of a call, which begin with `received`, until it ends. Raises RpcError."""
    request.begin_response(_own_metadata(call.leading))
    pending = received
    while received:
        end = whole_messages(pending, _LARGEST_MESSAGE)[0]
        if end:
            whole, pending = memoryview(pending)[:end], pending[end:]
            await request.send(Frames(whole))
        received = await call.receive_bytes()
        if pending:
            pending += received
        else:
            pending = received
