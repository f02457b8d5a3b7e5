"""What the server uses of the client beyond its API: single connections, and the routing of raw calls.

Mirrors and the links between servers need these. They are not for other programs, and may change in any
release. `make check` verifies that the server imports no private module of the client.
"""

from liftbridge.client._cluster.streams import requested
from liftbridge.client._connections import header_blocks, socket_errors
from liftbridge.client._connections.connection import GrpcClientCall, GrpcClientConnection
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._connections.routing import RpcRouter, open_router

__all__ = [
    "AuthTokenProvider",
    "GrpcClientCall",
    "GrpcClientConnection",
    "RpcRouter",
    "header_blocks",
    "open_router",
    "requested",
    "socket_errors",
]
