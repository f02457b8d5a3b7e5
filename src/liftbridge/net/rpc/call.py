"""Dispatches calls to the methods of servicers, and converts between streams and protobuf messages.

The handler runs in the cancel scope of the stream, with the deadline of the caller. However it ends, the
client gets exactly one status, or none if it has cancelled the call. A cancellation caused by a lost
connection propagates.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, TypeVar

import trio
from google.protobuf.message import DecodeError, Message
from purerpc import Cardinality

from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.reasons import Reason

from .context import CallContext
from .deadlines import DeadlineScheduler
from .errors import ErrorStatus, Status, rpc_error
from .inline_calls import InlineHandler, InlineUnaryCall
from .messages import EncodedGrpcMessages
from .peer_calls import RawGrpcCall, RawGrpcService, RawHandler
from .request import RpcRequest
from .request_limits import decode_request
from .stream import Http2ServerStream

_GENERATED = "_grpc"  # the suffix of purerpc's generated modules
_RAW_REQUESTS = "_liftbridge_raw_requests"
_BEGIN = "_liftbridge_begin"
_OVERLOADED = "the server had no memory for it; call again, or raise limits.inflight.max.bytes"
# A guard checks every call before its handler runs. It receives the context, the request (None for a stream
# of requests), and a function that aborts the call with a status. It may return a function to be called when
# the handler ends, or raise RpcFailedError or `AdmissionPendingException`. See also `inline`.
Guard = Callable[[CallContext, "Message | None", Callable[[Status], None]], "Callable[[], None] | None"]
_STREAMED_REQUESTS = frozenset({Cardinality.STREAM_UNARY, Cardinality.STREAM_STREAM})
_STREAMED_RESPONSES = frozenset({Cardinality.UNARY_STREAM, Cardinality.STREAM_STREAM})

Handler = TypeVar("Handler", bound=Callable[..., Any])


def raw_requests(handler: Handler) -> Handler:
    """Pass the requests of a client-streaming handler as `EncodedGrpcMessages`: everything that has arrived,
    undecoded."""
    setattr(handler, _RAW_REQUESTS, True)
    return handler


def inline(begin: Callable[[Any, bytes, InlineUnaryCall], bool]) -> Callable[[Handler], Handler]:
    """Decorate a unary handler so that `begin`, a method of the same servicer, may serve calls
    without a task.

    The guard does not run for calls that `begin` accepts, so `begin` must authorize them itself.
    """

    def mark(handler: Handler) -> Handler:
        setattr(handler, _BEGIN, begin)
        return handler

    return mark


class AdmissionPendingException(Exception):  # noqa: N818 # not an error
    """Raised by a guard that cannot decide yet. The server awaits `wait()` and then calls the guard again.

    `wait` may raise RpcFailedError to reject the call.
    """

    def __init__(self, wait: Callable[[], Awaitable[None]]) -> None:
        super().__init__("the guard cannot yet decide whether to admit the call")
        self.wait = wait


class RpcMethod:
    """One method of a servicer, prepared for calls."""

    internal = False
    """Whether the method is for other servers rather than clients; see `RawGrpcService`."""

    def __init__(self, name: str, bound: Any, handler: Any, guard: Guard | None) -> None:
        """`bound` is purerpc's description of the method, and `handler` is the servicer's own method."""
        self._name = name
        self._guard = guard
        self._function = bound.method_fn
        self._request_type: type[Message] = bound.signature.request_type
        self._streamed_request = bound.signature.cardinality in _STREAMED_REQUESTS
        self._streamed_response = bound.signature.cardinality in _STREAMED_RESPONSES
        self.streaming = self._streamed_request or self._streamed_response  # a call may last forever
        self._raw = getattr(handler, _RAW_REQUESTS, False)
        begin = getattr(handler, _BEGIN, None)
        self.inline: InlineHandler | None = None if begin is None else partial(begin, handler.__self__)
        if self._raw and not self._streamed_request:
            raise TypeError(f"{name} takes one request message: raw_requests needs a client-streaming method")
        if begin is not None and self.streaming:
            raise TypeError(f"{name} is a streaming method, but `inline` only supports unary methods")

    def try_inline(self, stream: Http2ServerStream, deadlines: DeadlineScheduler) -> bool:
        """Try to serve a call whose request is complete without starting a task.

        If this returns False, nothing has happened and the caller must use `run`.
        """
        data = stream.only_message(stream.max_message)
        if data is None or stream.finished or stream.final_status is not None:
            return False
        call = InlineUnaryCall(stream.connection, stream.id, stream.head, stream)
        stream.abort_inline = call.abort
        if not self.offer_inline(data, call, deadlines):
            stream.abort_inline = None
            return False
        stream.release()
        return True

    def offer_inline(self, data: bytes, call: InlineUnaryCall, deadlines: DeadlineScheduler) -> bool:
        """Offer a request to the inline function. If this returns False, nothing has happened."""
        assert self.inline is not None, f"{self._name} needs a task"
        try:
            if call.timeout == 0 or not self.inline(data, call):
                return False
        except Exception as error:
            call.fail(error)
        if not call.ended:
            stream = call.stream  # a call that waits needs one, so that the client can reset it
            if call.timeout is not None:
                deadlines.add(stream.started + call.timeout, call)
        return True

    async def _wait_admitted(
        self, stream: Http2ServerStream, context: CallContext, message: Message | None
    ) -> None:
        """Run the guard, waiting as often as it requires, until it admits or rejects the call."""
        while self._guard is not None:
            try:
                stream.on_handler_end = self._guard(context, message, stream.abort)
            except AdmissionPendingException as undecided:
                wait = undecided.wait
            else:
                return
            await wait()

    async def run(self, stream: Http2ServerStream) -> None:
        """Serve one call. Returns when its handler has ended and the status is being sent."""
        if stream.finished:
            stream.release()  # reset before the task started
            return
        head = stream.head
        context = stream.connection.context_of(head, stream.deadline)
        request = RpcRequest(stream.id, head.scheme, head.service, head.method, context)
        await stream.supervise(self._invoke, stream, request)

    async def _invoke(self, stream: Http2ServerStream, request: RpcRequest) -> None:
        argument: Any
        request.send = partial(_send, stream)
        request.begin_response = stream.begin_response
        request.abort = stream.abort
        request.outlet = request.inlet = stream
        if self._streamed_request:
            argument = self._batches(stream) if self._raw else self._messages(stream)
        else:
            argument = await self._only_message(stream)
        try:
            message = None if self._streamed_request else argument
            await self._wait_admitted(stream, request.context, message)
            handler = self._function(argument, request=request)
            if not self._streamed_response:
                await stream.respond(_framed(await handler), request.trailing)
            elif hasattr(handler, "__aiter__"):
                async with aclosing(handler):
                    async for response in handler:
                        await _send(stream, response)
            else:
                await handler  # a coroutine, which responds through `request.send`
        finally:
            stream.rest_not_run = request.rest_not_run
            if stream.on_handler_end is not None:
                stream.on_handler_end()
            if self._streamed_request:
                await argument.aclose()

    async def _only_message(self, stream: Http2ServerStream) -> Message:
        if stream.ended:
            return self._decode(await self._only_data(stream))
        timeout = stream.connection.limits.request_timeout
        with trio.move_on_after(timeout):
            return self._decode(await self._only_data(stream))
        text = f"the request of {self._name} had not arrived completely after {timeout:g} seconds"
        if stream.was_delayed:
            raise rpc_error(Reason.UNAVAILABLE, f"{text}, because {_OVERLOADED}")
        raise rpc_error(Reason.RESOURCE_EXHAUSTED, text)

    async def _only_data(self, stream: Http2ServerStream) -> bytes:
        data = await stream.receive_message(copies=2)  # handlers encode it again to publish or forward it
        if data is None:
            raise rpc_error(Reason.INTERNAL, f"{self._name} takes one request message and got none")
        if await stream.receive_message() is not None:
            raise rpc_error(Reason.INTERNAL, f"{self._name} takes one request message and got more")
        return data

    async def _messages(self, stream: Http2ServerStream) -> AsyncIterator[Message]:
        while (data := await stream.receive_message(copies=1)) is not None:
            yield self._decode(data)
            del data
            stream.handled()
            # Receiving a buffered message is not a checkpoint, so let other tasks run here.
            await trio.lowlevel.checkpoint()

    async def _batches(self, stream: Http2ServerStream) -> AsyncIterator[EncodedGrpcMessages]:
        while (requests := EncodedGrpcMessages(await stream.receive_batch(copies=1) or b"")).data:
            yield requests
            stream.handled()
            await trio.lowlevel.checkpoint()

    def _decode(self, data: bytes) -> Message:
        try:
            return decode_request(self._request_type, data)
        except DecodeError as error:
            text = f"the request of {self._name} is not a {self._request_type.DESCRIPTOR.full_name}: {error}"
            raise rpc_error(Reason.INTERNAL, text) from None


class RawRpcMethod(RpcMethod):
    """A method of a `RawGrpcService`."""

    internal = streaming = True
    inline = None

    def __init__(self, handler: RawHandler, max_message: int) -> None:
        self._handler = handler
        self._max_message = max_message

    async def _invoke(self, stream: Http2ServerStream, request: RpcRequest) -> None:
        stream.max_message = self._max_message
        await self._handler(RawGrpcCall(stream, request.context))


def _send(stream: Http2ServerStream, response: EncodedGrpcMessages | Message) -> Awaitable[None]:
    """Send one response or a batch. Waits until flow control allows it."""
    return stream.send(_framed(response))


def _framed(response: EncodedGrpcMessages | Message) -> EncodedGrpcMessages:
    if isinstance(response, EncodedGrpcMessages):
        return response
    return EncodedGrpcMessages(message_frame(response.SerializeToString()))


class RpcMethodTable:
    """The methods of a gRPC server by path, such as "/proto.API/Publish".

    Methods that a servicer does not override are omitted, so calls get UNIMPLEMENTED.

    Attributes:
        starting: whether more services will be added.
        start_reason: returns what the start is waiting for, or "" if callers may not know that.
    """

    def __init__(self, starting: bool = False, start_reason: Callable[[], str] = lambda: "") -> None:
        self.starting = starting
        self.start_reason = start_reason
        self._by_path: dict[str, RpcMethod] = {}
        self._services: set[str] = set()

    @property
    def internal(self) -> bool:
        """Whether the table has any server-to-server methods."""
        return any(method.internal for method in self._by_path.values())

    def get(self, path: str) -> RpcMethod | None:
        return self._by_path.get(path)

    def refusal(self, path: str) -> Status:
        """Return the status for a call of an unknown method."""
        if self.starting:
            reason = self.start_reason() or "if that lasts, its log says why"
            return ErrorStatus(Reason.UNAVAILABLE, f"this server is starting and has no {path} yet; {reason}")
        return ErrorStatus(Reason.UNIMPLEMENTED, f"{path} is not a method of this server")

    def add(self, services: Sequence[Any], guard: Guard | None = None) -> None:
        """Add the methods of purerpc servicers, and of `RawGrpcService`s.

        Raises ValueError if two services have one name, and TypeError if `raw_requests` decorates a handler
        without a stream of requests.
        """
        for servicer in services:
            service = servicer if isinstance(servicer, RawGrpcService) else servicer.service
            if service.name in self._services:
                raise ValueError(f"the service {service.name} is given twice")
            self._services.add(service.name)
            if isinstance(service, RawGrpcService):
                for name, handler in service.methods.items():
                    path = f"/{service.name}/{name}"
                    self._by_path[path] = RawRpcMethod(handler, service.max_message)
                continue
            for name, bound in service.methods.items():
                handler = getattr(servicer, name)
                if not handler.__module__.endswith(_GENERATED):
                    path = f"/{service.name}/{name}"
                    self._by_path[path] = RpcMethod(path, bound, handler, guard)
