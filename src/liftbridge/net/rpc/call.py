"""Runs one call: from its stream to the method of the servicer, and back to a status.

The handler runs in the cancel scope of the stream, with the deadline of the caller. However it ends, the
client gets exactly one status, or none if it has cancelled the call. A cancellation from outside, for a lost
connection, passes through.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import trio
from google.protobuf.message import DecodeError, Message
from purerpc import Cardinality

from liftbridge.protocol.grpc_messages import message_frame

from .context import CallContext, Frames, Request
from .errors import Status, StatusCode, failure_in, rpc_error, status_of
from .headers import RequestHead
from .inline_calls import Begin, InlineCall
from .peer_calls import RawCall, RawHandler, RawService
from .stream import Stream

if TYPE_CHECKING:
    from .connection import Connection

logger = logging.getLogger("liftbridge.rpc")

_OK = Status(StatusCode.OK)
_GENERATED = "_grpc"  # the suffix of purerpc's generated modules
_RAW_REQUESTS = "_liftbridge_raw_requests"
_BEGIN = "_liftbridge_begin"
# Checks every call before its handler runs. It gets the context, the request, and a function that ends the
# call with a status. It returns a function to call after the end, or raises RpcFailedError or Undecided. The
# request is None for a stream of requests. See also `inline`.
Guard = Callable[[CallContext, "Message | None", Callable[[Status], None]], "Callable[[], None] | None"]
_STREAMED_REQUESTS = frozenset({Cardinality.STREAM_UNARY, Cardinality.STREAM_STREAM})
_STREAMED_RESPONSES = frozenset({Cardinality.UNARY_STREAM, Cardinality.STREAM_STREAM})

Handler = TypeVar("Handler", bound=Callable[..., Any])


def raw_requests(handler: Handler) -> Handler:
    """Pass the requests of a client-streaming handler as `Frames`: everything that has arrived, undecoded."""
    setattr(handler, _RAW_REQUESTS, True)
    return handler


def inline(begin: Callable[[Any, bytes, InlineCall], bool]) -> Callable[[Handler], Handler]:
    """First ask `begin`, a method of the same servicer, to serve a unary call without a task; see `Begin`.

    The guard is not asked for the calls that `begin` accepts, so `begin` has to authorize them.
    """

    def mark(handler: Handler) -> Handler:
        setattr(handler, _BEGIN, begin)
        return handler

    return mark


class Undecided(Exception):  # noqa: N818  # no error: the guard is asked again
    """A guard has to wait before it can decide. `wait` waits, or raises an RpcFailedError."""

    def __init__(self, wait: Callable[[], Awaitable[None]]) -> None:
        super().__init__("a guard has to wait for something")
        self.wait = wait


class Method:
    """One method of a servicer, prepared for calls."""

    __slots__ = (
        "_begin",
        "_function",
        "_guard",
        "_name",
        "_raw",
        "_request_type",
        "_streamed_request",
        "_streamed_response",
    )

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        signature: Any,
        *,
        raw: bool,
        guard: "Guard | None" = None,
        begin: "Begin | None" = None,
    ) -> None:
        self._name = name
        self._begin = begin
        self._guard = guard
        self._function = function
        self._request_type: type[Message] = signature.request_type
        self._streamed_request = signature.cardinality in _STREAMED_REQUESTS
        self._streamed_response = signature.cardinality in _STREAMED_RESPONSES
        self._raw = raw
        if raw and not self._streamed_request:
            raise TypeError(f"{name} takes one request message: raw_requests is for streams of them")
        if begin is not None and self.streaming:
            raise TypeError(f"{name} takes or gives a stream of messages: immediate is for unary methods")

    @property
    def streaming(self) -> bool:
        """Whether a call may last forever."""
        return self._streamed_request or self._streamed_response

    @property
    def inline(self) -> bool:
        """Whether a call may be served without a task."""
        return self._begin is not None

    @property
    def internal(self) -> bool:
        """Whether it is for other servers and not for clients; see `RawService`."""
        return False

    @property
    def too_late(self) -> str:
        """The status for a caller whose deadline has passed."""
        return f"{self._name} did not end before its deadline"

    def begin(self, stream: Stream) -> bool:
        """Serve a call, whose request has ended, without a task if its handler can.

        Otherwise nothing has happened, and the caller must use `run`.
        """
        data = stream.only_message(stream.max_message)
        if data is None or stream.finished or stream.final_status is not None:
            return False
        call = stream.pending = InlineCall(self, stream.connection, stream.id, stream.head, stream)
        if not self._offer(data, call):
            stream.pending = None
            return False
        stream.release()
        return True

    def begin_whole(self, connection: "Connection", stream_id: int, head: RequestHead, data: bytes) -> bool:
        """Do as `begin` does, for a call that has no stream yet."""
        return self._offer(data, InlineCall(self, connection, stream_id, head, None))

    def _offer(self, data: bytes, call: InlineCall) -> bool:
        assert self._begin is not None, f"{self._name} needs a task"
        if call.timeout is not None and call.timeout <= 0:
            return False
        try:
            if not self._begin(data, call):
                return False
        except Exception as error:
            call.fail(error)
        call.wait()
        return True

    async def _wait_admitted(self, stream: Stream, context: CallContext, message: "Message | None") -> None:
        """Ask the guard until it has decided."""
        while self._guard is not None:
            try:
                stream.over = self._guard(context, message, stream.abort)
            except Undecided as undecided:
                wait = undecided.wait
            else:
                return
            await wait()

    async def run(self, stream: Stream, request: Request) -> None:
        """Serve one call. Returns when its handler has ended and the status is being sent."""
        if stream.finished:
            stream.release()  # reset before the task started
            return
        await self.supervise(stream, request.context, partial(self._invoke, stream, request))

    async def supervise(
        self, stream: Stream, context: CallContext, work: Callable[[], Awaitable[None]]
    ) -> None:
        """Run `work` with the caller's deadline, and end the call with the resulting status."""
        scope = stream.scope = trio.CancelScope(deadline=context.deadline)
        if stream.final_status is not None:
            scope.cancel()  # ended before the task started
        try:
            with scope:
                await work()
        except BaseException as error:
            if (failure := failure_in(error)) is None:
                raise
            stream.finish(status_of(failure) or self.defect(failure, context.peer))
        else:
            if scope.cancelled_caught:
                stream.finish(stream.final_status or Status(StatusCode.DEADLINE_EXCEEDED, self.too_late))
            else:
                stream.finish(_OK)
        finally:
            stream.finished = True
            stream.release()

    async def _invoke(self, stream: Stream, request: Request) -> None:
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
            if self._streamed_response:
                await self._send_all(stream, self._function(argument, request=request))
            else:
                response = await self._function(argument, request=request)
                await stream.respond(bytes(_framed(response)), request.trailing)
        finally:
            stream.rest_not_run = request.rest_not_run
            if stream.over is not None:
                stream.over()
            if self._streamed_request:
                await argument.aclose()

    async def _send_all(self, stream: Stream, responses: Any) -> None:
        if not hasattr(responses, "__aiter__"):
            await responses  # a coroutine, which sends by `request.send`
            return
        async with aclosing(responses):
            async for response in responses:
                await _send(stream, response)

    async def _only_message(self, stream: Stream) -> Message:
        if stream.ended:
            return self._decode(await self._only_data(stream))
        timeout = stream.connection.limits.request_timeout
        with trio.move_on_after(timeout):
            return self._decode(await self._only_data(stream))
        text = f"the request of {self._name} was not there as a whole after {timeout:g} seconds"
        raise rpc_error(StatusCode.RESOURCE_EXHAUSTED, text)

    async def _only_data(self, stream: Stream) -> bytes:
        data = await stream.receive_message()
        if data is None:
            raise rpc_error(StatusCode.INTERNAL, f"{self._name} takes one request message and got none")
        if await stream.receive_message() is not None:
            raise rpc_error(StatusCode.INTERNAL, f"{self._name} takes one request message and got more")
        return data

    async def _messages(self, stream: Stream) -> AsyncIterator[Message]:
        while (data := await stream.receive_message()) is not None:
            yield self._decode(data)
            # Messages that are already available do not wait, so other tasks get a chance to run here.
            await trio.lowlevel.checkpoint()

    async def _batches(self, stream: Stream) -> AsyncIterator[Frames]:
        while (data := await stream.receive_batch()) is not None:
            yield Frames(data)
            await trio.lowlevel.checkpoint()

    def _decode(self, data: bytes) -> Message:
        message = self._request_type()
        try:
            message.ParseFromString(data)
        except DecodeError as error:
            text = f"the request of {self._name} is not a {message.DESCRIPTOR.full_name}: {error}"
            raise rpc_error(StatusCode.INTERNAL, text) from None
        return message

    def defect(self, error: Exception, peer: str) -> Status:
        """Log an unexpected error of the handler. Returns the status for the client."""
        logger.error("%s failed for %s", self._name, peer, exc_info=error)
        return Status(StatusCode.INTERNAL, f"{self._name} failed: {type(error).__name__}")


class RawMethod(Method):
    """A method of a `RawService`."""

    __slots__ = ("_handler", "_max_message")

    def __init__(self, name: str, handler: RawHandler, max_message: int) -> None:
        self._name = name
        self._handler = handler
        self._max_message = max_message
        self._begin = None
        self._guard = None
        self._streamed_request = self._streamed_response = True

    @property
    def internal(self) -> bool:
        return True

    async def _invoke(self, stream: Stream, request: Request) -> None:
        stream.max_message = self._max_message
        await self._handler(RawCall(stream, request.context))


async def _send(stream: Stream, response: "Frames | Message") -> None:
    """Send one response or a batch. Waits until the client has room."""
    await stream.send(_framed(response))


def _framed(response: "Frames | Message") -> "bytes | bytearray | memoryview":
    """`Frames` are encoded already, perhaps for several clients."""
    return response.data if isinstance(response, Frames) else message_frame(response.SerializeToString())


class Methods:
    """The methods of a server by path, "/proto.API/Publish".

    Methods that a servicer does not override are omitted, so calls get UNIMPLEMENTED.

    Attributes:
        starting: whether more services will be added.
    """

    def __init__(self, starting: bool = False) -> None:
        self.starting = starting
        self._by_path: dict[str, Method] = {}
        self._services: set[str] = set()

    @property
    def internal(self) -> bool:
        """Whether there are methods for other servers."""
        return any(method.internal for method in self._by_path.values())

    def get(self, path: str) -> "Method | None":
        """Return the method of a path, or None."""
        return self._by_path.get(path)

    def refusal(self, path: str) -> Status:
        """Return the status for a call of an unknown method."""
        if self.starting:
            return Status(StatusCode.UNAVAILABLE, f"this server is starting and has no {path} yet; try again")
        return Status(StatusCode.UNIMPLEMENTED, f"{path} is not a method of this server")

    def add(self, services: "Sequence[Any]", guard: "Guard | None" = None) -> None:
        """Add the methods of purerpc servicers, and of `RawService`s.

        Raises ValueError if two services have one name, and TypeError if `raw_requests` decorates a handler
        without a stream of requests.
        """
        for servicer in services:
            service = servicer if isinstance(servicer, RawService) else servicer.service
            if service.name in self._services:
                raise ValueError(f"the service {service.name} is given twice")
            self._services.add(service.name)
            if isinstance(service, RawService):
                for name, handler in service.methods.items():
                    path = f"/{service.name}/{name}"
                    self._by_path[path] = RawMethod(path, handler, service.max_message)
                continue
            for name, bound in service.methods.items():
                handler = getattr(servicer, name)
                if not handler.__module__.endswith(_GENERATED):
                    path = f"/{service.name}/{name}"
                    self._by_path[path] = _method(path, bound, handler, guard)


def _method(path: str, bound: Any, handler: Callable[..., Any], guard: "Guard | None") -> Method:
    begin = getattr(handler, _BEGIN, None)
    if begin is not None:
        begin = partial(begin, handler.__self__)  # type: ignore[attr-defined]
    raw = bool(getattr(handler, _RAW_REQUESTS, False))
    return Method(path, bound.method_fn, bound.signature, raw=raw, guard=guard, begin=begin)
