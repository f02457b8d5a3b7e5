"""Lets the Python client's code call this server's handlers directly, in the name of one caller.

The handlers forward each call to the responsible server as usual, so `LocalRouter` chooses no server. It
authorizes nothing: the caller must be allowed to make the calls.

Invariant: responses wait within the server's budget until their reader takes them. The subscriptions of a
router take turns, so only one of them holds responses outside of the budget, unless its leader has stalled.

Tests: tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, cast

import trio

from liftbridge.broker.forwarding.callers import USER_AGENT
from liftbridge.client._connections.connection import NO_METADATA, GrpcClientConnection
from liftbridge.client._connections.pool import ConnectionPool
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._util.background import BackgroundTaskGroup
from liftbridge.client.errors import DeadlineExceededError, RpcError, StatusCode, from_status
from liftbridge.client.options import Options
from liftbridge.net.rpc import EncodedGrpcMessages, Metadata, RpcFailedError, RpcRequest, Status
from liftbridge.net.rpc.budget import WaitingResponse
from liftbridge.net.rpc.errors import ErrorStatus, reason_of
from liftbridge.proto import api_grpc, api_pb2
from liftbridge.protocol.credentials import HEADER as AUTHORIZATION
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE, message_frame
from liftbridge.protocol.names import API_SERVICE
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.record_batches import RECORDS_TAG

_INLINE_BYTES = 4096  # the most that an idle subscription takes without waking its handler
_STALL_TIMEOUT = 0.5  # a leader that pauses this long inside a message loses the turn
_AGENT = "Consume"


class LocalRouter(RpcRouter):
    """A router whose only connection leads to `servicer`."""

    def __init__(
        self, servicer: api_grpc.APIServicer, caller: RpcRequest, tasks: BackgroundTaskGroup, options: Options
    ) -> None:
        super().__init__(["localhost:1"], ConnectionPool(tasks, None, options), options)  # never dialled
        self._local = cast("GrpcClientConnection", _LocalConnection(servicer, caller, tasks))

    async def any_connection(self) -> GrpcClientConnection:
        return self._local

    async def server(self, server: str, *, lasting: bool = False) -> GrpcClientConnection:
        return self._local


@dataclass
class _LocalConnection:
    """The part of `GrpcClientConnection` that unary calls and subscriptions use."""

    servicer: api_grpc.APIServicer
    caller: RpcRequest
    tasks: BackgroundTaskGroup
    unsupported: set[str] = field(default_factory=set)
    turn: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))

    def on_failure(self) -> None:
        """Do nothing, because there is no other connection to prefer."""

    async def call(self, method: str, metadata: Mapping[str, str], **_: object) -> _LocalCall:
        return _LocalCall(self, method, metadata, math.inf)

    async def unary(
        self,
        method: str,
        request: bytes,
        seconds: float,
        metadata: Mapping[str, str] = NO_METADATA,
        **_: object,
    ) -> bytes:
        deadline = trio.current_time() + seconds
        call = _LocalCall(self, method, metadata, deadline)
        call.start(getattr(api_pb2, f"{method}Request").FromString(request))
        try:
            with trio.move_on_at(deadline):
                return (await call.receive())[0]
        finally:
            call.cancel()
        text = f"{method}: no answer in {seconds:g} s"
        raise DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, text, may_have_run=True)


@dataclass
class _Offer:
    """Response bytes that stay with the handler until `taken` is set."""

    data: WaitingResponse | bytes | memoryview
    is_complete: bool = True
    taken: trio.Event = field(default_factory=trio.Event)


class _LocalOutlet:
    """The handler's end of a local call: the part of `Http2ServerStream` that sends responses."""

    def __init__(self, caller: RpcRequest) -> None:
        self.connection = caller.outlet.connection
        self.responding = False
        self.leading: dict[str, str] = {}
        self.status: Status | None = None
        self.scope = trio.CancelScope()
        self.sender, self.receiver = trio.open_memory_channel[_Offer](0)

    @property
    def room(self) -> int:
        return _INLINE_BYTES if self.sender.statistics().tasks_waiting_receive else 0

    def abort(self, status: Status) -> None:
        self.status = status
        self.scope.cancel()

    def begin_response(self, metadata: Metadata) -> None:
        self.responding = True
        self.leading.update((name, str(value)) for name, value in metadata)

    def hold(self, messages: EncodedGrpcMessages) -> WaitingResponse:
        return WaitingResponse(self.connection.budget, messages, self.abort)

    def send_at_once(self, data: bytes) -> bool:
        if len(data) > self.room:
            return False
        if data:
            self.sender.send_nowait(_Offer(data))
        return True

    async def send(self, messages: EncodedGrpcMessages) -> None:
        with self.hold(messages) as response:
            await self._offer(_Offer(response))

    async def send_reserved(self, data: bytes | memoryview, *, is_complete: bool) -> None:
        await self._offer(_Offer(data, is_complete))

    async def _offer(self, offer: _Offer) -> None:
        self.responding = True
        await self.sender.send(offer)
        await offer.taken.wait()


class _LocalCall:
    """The client's end of a local call. After a cancelled `receive`, it can only be cancelled."""

    def __init__(
        self, connection: _LocalConnection, method: str, metadata: Mapping[str, str], deadline: float
    ) -> None:
        caller = connection.caller.context
        tokens = (each for each in caller.metadata if each[0] == AUTHORIZATION)
        headers = (*tokens, (USER_AGENT, _AGENT), *metadata.items())
        self._context = replace(
            caller, method=API_SERVICE + method, deadline=deadline, metadata=headers, authority=""
        )
        self._connection = connection
        self._outlet = _LocalOutlet(connection.caller)
        self._takes_turns = False  # not for a unary response or a handshake
        self._has_turn = False
        self._received: list[bytes] = []
        self.method = method
        self.leading = self._outlet.leading

    async def send(self, frame: bytes, *, last: bool) -> None:
        self.start(api_pb2.SubscribeRequest.FromString(frame[PREFIX_SIZE:]))

    def start(self, message: object) -> None:
        self._connection.tasks.start_soon(self._run_handler, message)

    async def _run_handler(self, message: object) -> None:
        outlet = self._outlet
        request = RpcRequest(0, "http", API_SERVICE.strip("/"), self.method, self._context)
        request.outlet = cast("Any", outlet)
        request.send = outlet.send
        request.begin_response = outlet.begin_response
        request.abort = outlet.abort
        with outlet.sender, outlet.scope:
            try:
                response = await getattr(self._connection.servicer, self.method)(message, request)
            except Exception as error:
                outlet.status = self._connection.caller.outlet.error_status(error)
                return
            if isinstance(response, EncodedGrpcMessages):
                await outlet.send_reserved(bytes(response.data), is_complete=True)
            elif response is not None:
                await outlet.send_reserved(message_frame(response.SerializeToString()), is_complete=True)

    def cancel(self) -> None:
        self._outlet.scope.cancel()
        self._end_turn()

    def _end_turn(self) -> None:
        if self._has_turn:
            self._has_turn = False
            self._connection.turn.release_on_behalf_of(self)

    async def receive(self) -> list[bytes]:
        """Return the next responses, or an empty list after the status OK. Raises RpcError."""
        messages = self._received or await self._receive_messages()
        # An empty message announces a report, which must not be handled before the records that precede it.
        end = next((index for index, each in enumerate(messages) if index and not each), len(messages))
        self._received = messages[end:]
        return messages[:end]

    async def _next_offer(self) -> _Offer | None:
        if self._has_turn:
            with trio.move_on_after(_STALL_TIMEOUT):
                return await anext(self._outlet.receiver, None)
            self._end_turn()
        return await anext(self._outlet.receiver, None)

    async def _receive_messages(self) -> list[bytes]:
        self._end_turn()
        begun = bytearray()
        while offer := await self._next_offer():
            if self._takes_turns and not self._has_turn:
                await self._connection.turn.acquire_on_behalf_of(self)
                self._has_turn = True
            try:
                data = await offer.data.load() if isinstance(offer.data, WaitingResponse) else offer.data
            except RpcFailedError as error:
                self._outlet.abort(error.status)
                break
            offer.taken.set()
            if not offer.is_complete:
                begun += data
            elif messages := _split(memoryview(begun + data if begun else data)):
                self._takes_turns = True
                return messages
            else:
                self._end_turn()
        self._end_turn()
        if self._outlet.status is not None:
            raise _client_error(self._outlet.status)
        return []


def _split(frames: memoryview) -> list[bytes]:
    messages = []
    while frames:
        end = PREFIX_SIZE + PREFIX.unpack_from(frames)[1]
        message = frames[PREFIX_SIZE:end]
        # Records are only passed on, for which a view is as good as a copy.
        messages.append(cast("bytes", message) if message[:1] == RECORDS_TAG else bytes(message))
        frames = frames[end:]
    return messages


def _client_error(status: Status) -> RpcError:
    code = StatusCode[status.status_code.name]
    error = from_status(code, status.status_message, may_have_run=True, reason=reason_of(status))
    if isinstance(status, ErrorStatus):
        error.damaged_offsets = status.damaged_offsets
    return error
