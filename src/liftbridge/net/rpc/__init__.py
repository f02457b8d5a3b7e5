"""A gRPC server for Trio, which runs purerpc services on its own HTTP/2 transport.

`server` accepts a connection, `connection` reads its frames and `headers` decodes them, a `stream` buffers
the request and sends responses in the order of `send_queue`, and `call` runs the servicer's method. `limits`
defines the limits for each peer, `request_limits` those for each request, and `request_budget` and `budget`
the memory that all share. A handler gets a `context`, a `request` and `messages`, which `compression` may
compress. `inline_calls` serves calls without a task, `deadlines` ends them in time, and `peer_calls` serves
calls between servers.
"""

from .call import AdmissionPendingException, inline, raw_requests
from .compression import MessageCompressor
from .context import CallContext, Metadata
from .errors import ErrorStatus, RpcFailedError, Status, StatusCode, rpc_error
from .health import HealthServicer
from .inline_calls import InlineUnaryCall
from .limits import RpcLimits
from .message_stream import Http2MessageStream
from .messages import EncodedGrpcMessages
from .peer_calls import RawGrpcCall, RawGrpcService, RawHandler
from .request import NonblockingResponseSender, RpcRequest
from .request_limits import decode_request
from .server import RpcServer, client_address

__all__ = [
    "RpcServer",
    "client_address",
    "RpcLimits",
    "EncodedGrpcMessages",
    "MessageCompressor",
    "CallContext",
    "Metadata",
    "NonblockingResponseSender",
    "RpcRequest",
    "Status",
    "ErrorStatus",
    "StatusCode",
    "RpcFailedError",
    "rpc_error",
    "AdmissionPendingException",
    "raw_requests",
    "decode_request",
    "inline",
    "InlineUnaryCall",
    "Http2MessageStream",
    "RawGrpcCall",
    "RawHandler",
    "RawGrpcService",
    "HealthServicer",
]
