"""What the other packages of Liftbridge use of the client beyond its API.

Mirrors and the links between servers need single connections and the routing of raw calls, and the pytest
fixture runs coroutines on a synchronous client. These are not for other programs, and may change in any
release. `make check` verifies that no package imports a private module of the client.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from liftbridge.client._cluster.streams import requested
from liftbridge.client._connections import header_blocks, socket_errors
from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._connections.compression import ResponseCompression
from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._connections.routing import RpcRouter, open_router

if TYPE_CHECKING:
    from liftbridge.client import Client, sync

__all__ = [
    "AuthTokenProvider",
    "GrpcClientCall",
    "GrpcClientConnection",
    "ResponseCompression",
    "RpcRouter",
    "header_blocks",
    "open_router",
    "requested",
    "run_with",
    "socket_errors",
]

P = ParamSpec("P")
T = TypeVar("T")


def run_with(
    connected: sync.Client,
    function: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]],
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Run a coroutine function in a synchronous client's thread, passing it the underlying async client."""
    return connected._loop.run(function, connected._original, *args, **kwargs)
