"""The context and the send interfaces that an RPC handler receives in addition to its messages."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from purerpc.grpclib.events import RequestReceived

from liftbridge.native._wire import GrpcCallStream

from .errors import Status

Metadata = tuple[tuple[str, "str | bytes"], ...]


@dataclass(frozen=True, slots=True)
class CallContext:
    """The caller, deadline and metadata of one gRPC call."""

    method: str
    """The path of the method, "/proto.API/Publish"."""
    peer: str
    """The address of the caller, "ipv4:10.0.0.1:51234" or "ipv6:[::1]:51234"."""
    deadline: float = math.inf
    """The time at which the caller stops waiting, on the scale of `trio.current_time()`."""
    metadata: Metadata = ()
    """The caller's custom headers in order. Values of names that end in "-bin" are bytes."""
    peer_certificate: "dict[str, Any] | None" = field(default=None, repr=False)
    """The client's verified certificate, as `ssl.SSLSocket.getpeercert()` returns it; None without one."""

    authority: str = ""
    """The host and port that the client used to connect; "" if unknown."""

    @property
    def has_deadline(self) -> bool:
        """Whether the caller has set a deadline. `Publish` and `PublishToSubject` wait for an ack only if
        there is a deadline."""
        return self.deadline != math.inf


@dataclass(frozen=True, slots=True)
class EncodedGrpcMessages:
    """One or more complete length-prefixed gRPC messages, as they are sent or received."""

    data: "bytes | bytearray | memoryview"


class NonblockingResponseSender(Protocol):
    """An interface for sending responses from synchronous code, while the call's handler is not sending."""

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` accepts now; 0 or less for none."""

    def send_at_once(self, data: bytes) -> bool:
        """Send complete length-prefixed messages if there is room for all. Otherwise return False."""


class RpcRequest(RequestReceived):  # type: ignore[misc]  # purerpc is untyped
    """The `request` argument of a handler: purerpc's event with the context of the call.

    `send` lets a handler be a coroutine that receives and sends concurrently, rather than a generator. It
    sends one response or `EncodedGrpcMessages` as soon as flow control allows, and only one task may use it
    at a time. As fast paths without a task switch, `outlet` sends responses from synchronous code, and
    `inlet` passes incoming requests to a callback. Each works only while the handler is not itself sending or
    receiving.

    `begin_response` sends the response headers with the given metadata, before the first streamed response.
    `trailing` is the trailing metadata of a successful unary response: lower-case names, values of printable
    ASCII.

    `abort` cancels the handler, and ends the call with a status.

    A handler sets `rest_not_run` if the requests that have no response yet had no effect. If the call fails,
    the trailers then report that the client can safely resend them.
    """

    __slots__ = (
        "abort",
        "begin_response",
        "context",
        "custom_metadata",
        "inlet",
        "outlet",
        "rest_not_run",
        "send",
        "trailing",
    )

    send: Callable[[Any], Awaitable[None]]
    begin_response: Callable[[Metadata], None]
    abort: Callable[[Status], None]
    outlet: GrpcCallStream
    inlet: GrpcCallStream

    def __init__(self, stream_id: int, scheme: str, service: str, method: str, context: CallContext) -> None:
        super().__init__(stream_id, scheme, service, method, "application/grpc")
        self.custom_metadata = context.metadata
        self.context = context
        self.trailing: Metadata = ()
        self.rest_not_run = False
