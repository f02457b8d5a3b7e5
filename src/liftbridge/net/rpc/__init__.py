"""A gRPC server for Trio, which runs purerpc services on its own HTTP/2 transport.

`server` accepts a connection, `connection` reads its frames and `headers` decodes them, a `stream` buffers
the request and sends responses, and `call` runs the servicer's method. `limits` defines the limits for each
peer, and `context` what a handler knows about its call. `inline_calls` serves calls without a task, and
`peer_calls` serves calls between servers.
"""

from .call import GuardNotReady, inline, raw_requests
from .context import CallContext, MessageFrames, Metadata, Request, ResponseOutlet
from .errors import RpcFailedError, Status, StatusCode, rpc_error
from .health import HealthServicer
from .inline_calls import InlineCall
from .limits import RpcLimits
from .peer_calls import RawCall, RawHandler, RawService
from .server import RpcServer, client_address

__all__ = [
    "RpcServer",
    "client_address",
    "RpcLimits",
    "MessageFrames",
    "CallContext",
    "Metadata",
    "ResponseOutlet",
    "Request",
    "Status",
    "StatusCode",
    "RpcFailedError",
    "rpc_error",
    "GuardNotReady",
    "raw_requests",
    "inline",
    "InlineCall",
    "RawCall",
    "RawHandler",
    "RawService",
    "HealthServicer",
]
