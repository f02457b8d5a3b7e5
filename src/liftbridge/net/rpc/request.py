"""The interfaces through which an RPC handler receives and sends messages.

Tests: tests/net/rpc/test_rpc_calls.py.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from purerpc.grpclib.events import RequestReceived

from .context import CallContext, Metadata
from .errors import Status
from .stream import Http2ServerStream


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
    outlet: Http2ServerStream
    inlet: Http2ServerStream

    def __init__(self, stream_id: int, scheme: str, service: str, method: str, context: CallContext) -> None:
        super().__init__(stream_id, scheme, service, method, "application/grpc")
        self.custom_metadata = context.metadata
        self.context = context
        self.trailing: Metadata = ()
        self.rest_not_run = False
