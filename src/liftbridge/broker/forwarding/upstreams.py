"""The connections on which this server forwards calls to other servers.

They are ordinary client connections, opened on demand and shared by the calls of all clients. HTTP/2 gives
each call its own window, so a client that does not read stalls only its own call. They are separate from the
links of `broker/peers`, so that readers delay neither consensus nor replication.

Invariant: a connection carries calls only after the handshake of `broker/peers` has verified that the other
end is the expected server of this cluster. Tokens and keys are therefore never sent to anyone else.

Tests: tests/system/clustering/test_forwarded_calls.py.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.forwarding.callers import GET_KEY, forwarded_metadata
from liftbridge.broker.peers import HandshakeError, LinkError, PeerLinkKind, link_limits
from liftbridge.broker.peers.call_pipe import SERVICE, MessageChannel
from liftbridge.broker.peers.handshake import LinkHandshake
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NoResponse
from liftbridge.broker.services import ServiceRegistry
from liftbridge.client._connections.connection import (
    GrpcClientCall,
    GrpcClientConnection,
    open_connection,
)
from liftbridge.client.errors import RpcError, UnavailableError
from liftbridge.client.options import Options
from liftbridge.net.rpc import CallContext
from liftbridge.protocol.names import API_SERVICE
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import run_contained

# Servers at this feature level or later accept the identity of a forwarded client. Earlier ones see a
# forwarded call as a call from this server with the client's token.
FORWARDING_LEVEL = 5
# The flow-control window that each forwarded call has without a reservation (`relay.py`), in bytes.
INITIAL_WINDOW = 64 * 1024
# The maximum number of open plus cancelled calls on one connection. It must stay below `limits.flood.resets`:
# after that many cancellations, the other server closes the connection, which would end the calls of all
# clients that share it.
MAX_CALLS = 1000
# How many seconds to wait for one address of a server before also trying the next.
NEXT_ADDRESS_DELAY = 0.25


@dataclass(eq=False)
class _UpstreamConnection:
    """A verified connection, with the numbers of its open and cancelled calls."""

    connection: GrpcClientConnection
    key: str
    open: int = 0
    cancelled: int = 0

    @property
    def has_room(self) -> bool:
        connection = self.connection
        usable = connection.lost is None and not connection.draining and connection.has_room(lasting=True)
        return usable and self.open + self.cancelled < MAX_CALLS


class UpstreamConnectionPool:
    """The pool of connections on which calls are forwarded to other servers. They run in `tasks`."""

    def __init__(self, services: ServiceRegistry, tasks: trio.Nursery) -> None:
        self._tasks = tasks
        self._data = services.data
        self._cluster = services[ClusterService].cluster
        self._state = services[ClusterService].controller.state
        self._secret = (services.config.clustering.secret or "").encode()
        self._tls = services[AccessControlService].peer_tls
        # The client's keepalive pings end at this server. This server therefore sends its own pings upstream,
        # to detect an unresponsive leader on the client's behalf.
        timeouts = self._cluster.timeouts
        self._options = Options(
            connect_timeout=link_limits.CONNECT_SECONDS,
            keepalive_interval=timeouts.link_silence,
            keepalive_timeout=timeouts.session,
            stream_window=INITIAL_WINDOW,
        )
        self._open: dict[str, list[_UpstreamConnection]] = {}
        self._connecting: dict[str, CoalescedCall[None]] = {}

    def use_tls(self, ssl_context: ssl.SSLContext) -> None:
        """Use a new TLS context for future connections."""
        self._tls = ssl_context

    def accepts_identity(self, server: str) -> bool:
        """Return whether a server understands the forwarded client identity of `callers.py`."""
        broker = self._state.brokers.get(server)
        return broker is not None and broker.feature_level >= FORWARDING_LEVEL

    @asynccontextmanager
    async def call(self, server: str, context: CallContext) -> AsyncIterator[GrpcClientCall]:
        """Open a client's call at another server, and cancel it when the block exits. Raises RpcError."""
        while (upstream := self._with_room(server)) is None:
            await self._connecting.setdefault(server, CoalescedCall(partial(self._connect, server))).ask()
        timeout = context.deadline - trio.current_time() if context.has_deadline else None
        method = context.method.removeprefix(API_SERVICE)
        metadata = forwarded_metadata(context, upstream.key)
        upstream.open += 1
        try:
            with await upstream.connection.call(method, timeout, metadata) as call:
                try:
                    yield call
                finally:
                    upstream.cancelled += not call.trailing
        finally:
            upstream.open -= 1
            if upstream.cancelled >= MAX_CALLS // 2:
                upstream.connection.retire()

    def _with_room(self, server: str) -> _UpstreamConnection | None:
        for upstream in self._open.get(server, ()):
            if not upstream.key and self.accepts_identity(server):
                # The connection was opened before this server learned that the other one was upgraded, so it
                # lacks the key that is needed to forward a client's identity.
                upstream.connection.retire()
            elif upstream.has_room:
                return upstream
        return None

    async def _connect(self, server: str) -> None:
        """Open a connection, unless an existing one has room for a call. Raises UnavailableError."""
        if self._with_room(server) is not None:
            return
        problems: dict[str, str] = {}

        async def attempt(address: str, failed: trio.Event) -> None:
            try:
                upstream = await self._dial(server, address)
            except (RpcError, LinkError, HandshakeError, ValueError) as error:
                problems[address] = error.message if isinstance(error, RpcError) else str(error)
                failed.set()
                return
            alive = (each for each in self._open.get(server, ()) if each.connection.lost is None)
            self._open[server] = [*alive, upstream]
            attempts.cancel_scope.cancel()

        addresses = self._addresses(server)
        async with trio.open_nursery() as attempts:
            for address in addresses:
                failed = trio.Event()
                attempts.start_soon(attempt, address, failed)
                with trio.move_on_after(NEXT_ADDRESS_DELAY):
                    await failed.wait()
        if len(problems) == len(addresses):
            reason = problems[addresses[0]] if addresses else "its address is not known"
            raise UnavailableError.of(Reason.UNAVAILABLE, reason)

    def _addresses(self, server: str) -> list[str]:
        """Return the addresses to try for a server.

        An address that several servers share may be a proxy that routes each call separately, so it is used
        only if there is no other.
        """
        brokers = self._state.brokers
        own = list(brokers[server].addresses) if server in brokers else []
        shared = {address for other in brokers.values() if other.id != server for address in other.addresses}
        return [address for address in own if address not in shared] or own

    async def _dial(self, server: str, address: str) -> _UpstreamConnection:
        connection = await open_connection(address, self._tls, self._options)
        self._tasks.start_soon(run_contained, "forwarding", connection.run, f"server {server}")
        try:
            with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
                await self._verify(server, connection)
                # The server's forwarding key changes when it restarts. Fetch it after connecting, so that an
                # open connection never has a stale key.
                return _UpstreamConnection(connection, await self._key_of(server))
        except BaseException:
            connection.close("the handshake has failed")
            raise
        connection.close("the handshake has timed out")
        raise LinkError(f"{address} accepts connections but does not answer")

    async def _key_of(self, server: str) -> str:
        key = await self._cluster.requests.ask(server, GET_KEY, None) if self.accepts_identity(server) else ""
        if isinstance(key, NoResponse):
            raise LinkError(key.reason)
        return key

    async def _verify(self, server: str, connection: GrpcClientConnection) -> None:
        await connection.ready()
        with await connection.call(f"/{SERVICE}/{PeerLinkKind.CLUSTER.value}") as call:
            messages = MessageChannel(_ClientCallPipe(call))
            other = await LinkHandshake(messages, PeerLinkKind.CLUSTER, None, self._secret).connect(server, 0)
        if other is None or other.cluster_id != self._data.cluster_id:
            raise LinkError(f"the server at {connection.address} does not belong to this cluster")


class _ClientCallPipe:
    """Lets a handshake run on a connection that has the client's HTTP/2 code."""

    def __init__(self, call: GrpcClientCall) -> None:
        self._call = call

    async def receive(self) -> list[bytes]:
        try:
            messages = await self._call.receive()
        except RpcError as error:
            raise LinkError(error.message) from error
        if not messages:
            raise LinkError("the gRPC call ended because the other server closed it")
        return messages

    async def send(self, data: bytes) -> None:
        try:
            await self._call.send(data)
        except RpcError as error:
            raise LinkError(error.message) from error
