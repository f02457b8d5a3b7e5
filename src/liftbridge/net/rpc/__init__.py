"""The gRPC server on Trio. It has purerpc's services and messages, on a transport made for a log server.

The path of a call: `server` accepts the connection, `connection` reads frames (`http2`) and headers
(`headers`), a `stream` keeps received data and sends responses, and `call` runs the method of the servicer.
`limits` has the limits for each peer, and `context` is what a handler knows about its call. `inline_calls`
serves calls without a task, `peer_calls` those between servers, and `writer` queues data for the socket.
"""

from .call import Undecided, inline, raw_requests
from .context import CallContext, Frames, Metadata, Outlet, Request
from .errors import RpcFailedError, Status, StatusCode, rpc_error
from .health import HealthServicer
from .inline_calls import InlineCall
from .limits import Limits
from .peer_calls import RawCall, RawHandler, RawService
from .server import RpcServer, client_address

__all__ = [
    "RpcServer",
    "client_address",
    "Limits",
    "Frames",
    "CallContext",
    "Metadata",
    "Outlet",
    "Request",
    "Status",
    "StatusCode",
    "RpcFailedError",
    "rpc_error",
    "Undecided",
    "raw_requests",
    "inline",
    "InlineCall",
    "RawCall",
    "RawHandler",
    "RawService",
    "HealthServicer",
]
