"""The gRPC server: listeners, TLS, connections, and an orderly shutdown.

The services are those of purerpc, so servicers from its protoc plugin run unchanged. The transport is new,
because a log server needs back-pressure in both directions, cancellation, deadlines, limits and batches, and
less overhead (`http2`).

The tasks: `serve` has one for each listener, one for each connection, and one for deadlines. A connection has
a watchdog, and a task for each call that needs one.
"""

import ipaddress
import logging
import math
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import trio

from liftbridge.net.sockets import SocketConnection, Turn

from .call import Guard, Methods
from .connection import Connection, log_broken
from .inline_calls import Deadlines
from .limits import Account, Limits
from .tls_handshake import TlsRefusedError, shake_hands

logger = logging.getLogger("liftbridge.rpc")

_FLUSH = 2.0  # seconds for the last frames after the calls have ended
# Number of connections beyond the limits of clients. They may become links of other servers. The first call
# of a client is answered with the limit, which ends the connection. Connections that do neither in time are
# closed, and further ones are closed at once.
_RESERVED = 1_024
_RESERVED_PER_ADDRESS = 512
_RESERVED_SECONDS = 5.0
_CALM = 60.0  # a refusal is logged again after this time in seconds without one
_TLS_CALM = 3600.0  # the same for TLS failures, which clients retry continually
_REMEMBERED = 1_000  # number of remembered addresses


class RpcServer:
    """Serves purerpc services on bound listeners.

    Args:
        services: purerpc servicers, and `RawService`s.
        limits: limits for clients.
        ssl_context: for TLS; the server offers "h2" to ALPN on it. None for plaintext.
        guard: checks every call before its handler runs, and may refuse it.
        turn: the readers' turns of the event loop, if others share them.
        starting: whether more services will be added (`add`). Until then, calls of unknown methods get the
            advice to retry.

    Attributes:
        connections: how many clients are connected, including those in their TLS handshake.
        refused, tls_refused: how many connections were refused because of a limit, or a failed TLS handshake.

    Raises ValueError if two services have one name.
    """

    def __init__(
        self,
        services: Sequence[Any],
        *,
        limits: "Limits | None" = None,
        ssl_context: "ssl.SSLContext | None" = None,
        guard: "Guard | None" = None,
        turn: "Turn | None" = None,
        starting: bool = False,
    ) -> None:
        self._methods = Methods(starting)
        self._methods.add(services, guard)
        self._limits = limits or Limits()
        self.ssl_context = ssl_context
        if ssl_context is not None:
            ssl_context.set_alpn_protocols(["h2"])
        self._connections: set[Connection] = set()
        self.connections = 0
        self._of_address: Counter[str] = Counter()
        self._reserve: Counter[str] = Counter()  # connections beyond the limits of clients, by address
        self._account = Account(self._limits)
        self._turn = turn or Turn()
        self._deadlines = Deadlines()
        self.refused = 0
        self._refusals = _LogFilter(_CALM)
        self.tls_refused = 0
        self._tls_refusals = _LogFilter(_TLS_CALM)
        self._accept_scope = trio.CancelScope()
        self._connections_scope = trio.CancelScope()
        self._shutting_down = False
        self._all_closed = trio.Event()
        self._all_closed.set()

    @property
    def bytes_held(self) -> int:
        """Bytes of received requests that no handler has taken yet."""
        return self._account.held

    @property
    def bytes_unsent(self) -> int:
        """Bytes of responses that wait for sockets."""
        return self._account.unsent

    def add(self, services: "Sequence[Any]", guard: "Guard | None" = None, *, starting: bool = False) -> None:
        """Add services that were not ready when the server was created. The guard checks only their calls.

        Raises ValueError if a service has the name of an existing one.
        """
        self._methods.add(services, guard)
        self._methods.starting = starting

    def use_tls(self, ssl_context: ssl.SSLContext) -> None:
        """Use another TLS context for new connections. Open ones do not change.

        Only for a server that was created with a context: a port does not change from plaintext to TLS.
        """
        assert self.ssl_context is not None, "the server speaks plaintext"
        ssl_context.set_alpn_protocols(["h2"])
        self.ssl_context = ssl_context

    async def serve(
        self,
        listeners: "Sequence[trio.abc.Listener[trio.SocketStream]]",
        *,
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until `shutdown` is complete or the task is cancelled. Bound listeners are closed then."""
        self._all_closed = trio.Event()
        try:
            async with trio.open_nursery() as deadlines:
                deadlines.start_soon(self._deadlines.run)
                async with trio.open_nursery() as connections:
                    self._connections_scope = connections.cancel_scope
                    async with trio.open_nursery() as acceptors:
                        self._accept_scope = acceptors.cancel_scope
                        accept = partial(trio.serve_listeners, self._serve_socket, list(listeners))
                        await acceptors.start(partial(accept, handler_nursery=connections))
                        task_status.started()
                deadlines.cancel_scope.cancel()
        finally:
            self._all_closed.set()

    async def shutdown(self, grace_seconds: float) -> None:
        """End in limited time. Returns when every connection is closed.

        New connections and calls are refused at once (GOAWAY), and streaming calls end with UNAVAILABLE.
        Unary calls can complete within `grace_seconds`, and then end with UNAVAILABLE, too.
        """
        if not self._shutting_down:
            self._shutting_down = True
            self._accept_scope.cancel()
            for connection in self._connections:
                connection.shut_down()
        with trio.move_on_after(grace_seconds):
            await self._all_closed.wait()
            return
        for connection in self._connections:
            connection.end_calls()
        with trio.move_on_after(_FLUSH):
            await self._all_closed.wait()
            return
        self._connections_scope.cancel()
        await self._all_closed.wait()

    async def _serve_socket(self, stream: trio.SocketStream) -> None:
        peer, address = "unknown", ""
        try:
            peer = _peer_name(stream.socket)
            address = client_address(peer)
        except OSError as error:
            logger.debug("a connection broke before it was taken: %r", error)
        refusal = self._refusal(address)
        if refusal and not self._has_reserve(address):
            self._note_refusal(address, refusal)
            await trio.aclose_forcefully(stream)
            return
        place = _Place(self._reserve) if refusal else _Place(self._of_address, self._count)
        place.take(address)
        transport = SocketConnection(stream.socket, self._turn)
        try:
            with place.scope:
                crowded = partial(self._note_refusal, address, refusal) if refusal else None
                await self._serve_stream(transport, peer, place, crowded)
        except OSError as error:
            log_broken(peer, error)
        except Exception:
            logger.exception("the connection of %s failed", peer)
        finally:
            place.leave()
            transport.close()

    def _count(self, change: int) -> None:
        self.connections += change
        self._account.connections = self.connections

    def _refusal(self, address: str) -> str:
        """Return which limit a new connection exceeds; empty if none."""
        limits = self._limits
        if self.connections >= limits.max_connections:
            return f"the server has {limits.max_connections} connections: limits.connections allows no more"
        if self._of_address[address] >= limits.max_connections_per_address:
            host = address.partition(":")[2] or address
            return (
                f"{host} has {limits.max_connections_per_address} connections to the server: "
                "limits.connections.per.address allows no more"
            )
        return ""

    def _has_reserve(self, address: str) -> bool:
        return (
            self._methods.internal
            and self._reserve.total() < _RESERVED
            and self._reserve[address] < _RESERVED_PER_ADDRESS
        )

    def _note_refusal(self, address: str, reason: str) -> str:
        """Count a refused connection, and log the first for some time. Returns the text for the client."""
        self.refused += 1
        if self._refusals.is_new(reason):
            logger.warning("refusing connections, now of %s: %s", address, reason)
        return f"{reason}; close some, or share one among calls"

    def _note_tls_refusal(self, address: str, reason: str) -> None:
        self.tls_refused += 1
        if self._tls_refusals.is_new(f"{address} {reason}"):
            logger.warning("no TLS with %s: %s", address, reason)

    async def _serve_stream(
        self,
        transport: SocketConnection,
        peer: str,
        place: "_Place",
        crowded: "Callable[[], str] | None",
    ) -> None:
        if self.ssl_context is not None:
            with trio.move_on_after(self._limits.handshake_timeout) as scope:
                try:
                    await shake_hands(transport, self.ssl_context)
                except TlsRefusedError as error:
                    self._note_tls_refusal(client_address(peer), str(error))
                    return
            if scope.cancelled_caught:
                logger.info("closing the connection of %s: no TLS handshake in time", peer)
                return
        connection = Connection(
            transport,
            self._methods,
            self._limits,
            peer,
            self._account,
            self._deadlines,
            crowded=crowded,
            on_uncount=place.leave,
        )
        if self._shutting_down:
            return
        self._connections.add(connection)
        try:
            await connection.serve()
        finally:
            connection.release()
            self._connections.discard(connection)


class _LogFilter:
    """Remembers logged problems. One is logged again after `calm` seconds without it."""

    def __init__(self, calm: float) -> None:
        self._calm = calm
        self._last: dict[str, float] = {}  # the last time of each problem

    def is_new(self, problem: str) -> bool:
        """Record a problem. Returns whether to log it."""
        now = trio.current_time()
        before = self._last.pop(problem, -math.inf)
        self._last[problem] = now
        if len(self._last) > _REMEMBERED:
            del self._last[next(iter(self._last))]
        return now >= before + self._calm


class _Place:
    """The place of a connection within the limits: among the clients, or temporarily in the reserve."""

    def __init__(self, counter: "Counter[str]", count: "Callable[[int], None] | None" = None) -> None:
        self.scope = trio.CancelScope()
        self._counter = counter
        self._count = count
        self._address: str | None = None

    def take(self, address: str) -> None:
        """Count the connection."""
        self._address = address
        self._counter[address] += 1
        if self._count is None:
            self.scope.deadline = trio.current_time() + _RESERVED_SECONDS
        else:
            self._count(1)

    def leave(self) -> None:
        """Stop counting the connection. No effect the second time."""
        address, self._address = self._address, None
        if address is None:
            return
        self.scope.deadline = math.inf
        self._counter[address] -= 1
        if not self._counter[address]:
            del self._counter[address]
        if self._count is not None:
            self._count(-1)


def _peer_name(sock: trio.socket.SocketType) -> str:
    """Return the address of a connection in gRPC's notation."""
    if sock.family == socket.AF_INET:
        host, port = sock.getpeername()[:2]
        return f"ipv4:{host}:{port}"
    if sock.family == socket.AF_INET6:
        host, port = sock.getpeername()[:2]
        return f"ipv6:[{host}]:{port}"
    return "unix:"


def client_address(peer: str) -> str:
    """Return the unit of limits per client: an IPv4 address or an IPv6 /64 network."""
    kind, _, rest = peer.partition(":")
    host = rest.rpartition(":")[0]
    if kind != "ipv6":
        return f"{kind}:{host}"
    address = ipaddress.IPv6Address(host.strip("[]").partition("%")[0])
    if address.ipv4_mapped is not None:
        return f"ipv4:{address.ipv4_mapped}"
    return f"ipv6:{ipaddress.IPv6Network((address, 64), strict=False)}"
