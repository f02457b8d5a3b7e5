"""The connections on which this server forwards calls to other servers.

They count as client connections at the other end, are opened on demand, and are shared by the calls of all
clients. HTTP/2 gives each call its own window, so a client that does not read stalls only its own call. They
use the code of the links in `broker/peers` but are separate from them, so that readers delay neither
consensus nor replication. Each has one adaptive window for what is in flight (`protocol/http2_windows.py`).

Invariant: a connection carries calls only after the handshake of `broker/peers` has verified that the other
end is the expected server of this cluster. Tokens and keys are therefore never sent to anyone else.

Tests: tests/system/clustering/test_forwarded_calls.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.forwarding.callers import GET_KEY, forwarded_metadata
from liftbridge.broker.peers import HandshakeError, LinkError, PeerLinkKind, link_limits
from liftbridge.broker.peers.call_pipe import HandshakeChannel, OutgoingPeerCall
from liftbridge.broker.peers.handshake import LinkHandshake
from liftbridge.broker.peers.link_connection import LinkConnection, OutgoingStream
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NoResponse
from liftbridge.broker.services import ServiceRegistry
from liftbridge.client.errors import UnavailableError
from liftbridge.native._wire import whole_messages
from liftbridge.net.rpc import CallContext
from liftbridge.protocol import http2
from liftbridge.protocol.grpc_compression import COMPRESSION_METADATA
from liftbridge.protocol.grpc_messages import PREFIX_SIZE
from liftbridge.protocol.http2_windows import ConnectionWindow
from liftbridge.protocol.reasons import Reason
from liftbridge.util.addresses import split_address
from liftbridge.util.containment import run_contained

# The flow-control window that each forwarded call has without a reservation (`relay.py`), in bytes.
INITIAL_WINDOW = 64 * 1024
# The maximum number of open plus cancelled calls on one connection. It must stay below `limits.flood.resets`:
# after that many cancellations, the other server closes the connection, which would end the calls of all
# clients that share it.
MAX_CALLS = 1000
# How many seconds to wait for one address of a server before also trying the next.
NEXT_ADDRESS_DELAY = 0.25
_LARGEST_MESSAGE = (1 << 32) - 1


class ForwardedCall(OutgoingStream):
    """A call whose reader controls the receive window, and takes the responses as bytes.

    Attributes:
        in_flight: the window of its connection, which whoever begins the call sets.
    """

    __slots__ = ("_handle", "in_flight")

    in_flight: ConnectionWindow

    async def send_requests(self, frames: bytes | bytearray | memoryview, *, last: bool = False) -> None:
        """Send whole messages, or drop them if the call has ended. `check_status` then reports why."""
        if len(frames) > self.room or not self.send_at_once(bytes(frames)):
            with suppress(trio.ClosedResourceError):
                await self.send_reserved(memoryview(frames), is_complete=True)
        if last:
            self.end_request()

    def grant_window(self, size: int) -> None:
        """Allow the other server to send `size` more bytes."""
        if not self.ended:
            self.receive_window += size
            self.flow.write(http2.window_update(self.id, size))

    async def wait(self, handle: Callable[[], bool] | None = None) -> None:
        """Wait for more bytes, or for the end of an open call.

        `handle` is called in the read cycle that receives bytes. If it returns True, the wait continues.
        """
        self._handle = handle
        self._arrived = trio.Event()
        self.needed = 1
        try:
            await self._arrived.wait()
        finally:
            self.needed = 0
            self._arrived = self._handle = None

    def on_data(self) -> None:
        # The base class would renew the window, and take memory for it from the budget for requests.
        if self.needed and (self._handle is None or not self._handle()):
            self.wake()

    def whole_size(self) -> int:
        """Return the size of the whole messages that are waiting, compressed or not."""
        size, is_compressed, length = self.whole(_LARGEST_MESSAGE)
        buffered = None
        while is_compressed and (start := size + PREFIX_SIZE + length) <= self.waiting:
            buffered = buffered or memoryview(self.peek(self.waiting))
            size, is_compressed, length = whole_messages(buffered[start:], _LARGEST_MESSAGE)
            size += start
        return size

    def check_status(self) -> None:
        """Raise the RpcError with which the call has ended, if any."""
        if self.error is not None:
            raise self.error

    async def response(self) -> bytes:
        """Wait for the end of the call, and return its only message. Raises RpcError."""
        while not self.ended:
            if not self.receive_window:
                self.grant_window(INITIAL_WINDOW)
            await self.wait()
        self.check_status()
        return self.take(self.waiting)[PREFIX_SIZE:]


@dataclass(eq=False)
class _UpstreamConnection:
    """A verified connection, with the number of its cancelled calls."""

    connection: LinkConnection
    in_flight: ConnectionWindow
    key: str
    cancelled: int = 0


class UpstreamConnectionPool:
    """The pool of connections on which calls are forwarded to other servers. They run in `tasks`."""

    def __init__(self, services: ServiceRegistry, tasks: trio.Nursery) -> None:
        self._tasks = tasks
        self._data = services.data
        self._cluster = services[ClusterService].cluster
        self._state = services[ClusterService].controller.state
        self._security = self._cluster.peers.security
        self._read_cycle = services.read_cycle
        self._open: dict[str, list[_UpstreamConnection]] = {}
        self._connecting: dict[str, CoalescedCall[None]] = {}

    @asynccontextmanager
    async def call(self, server: str, context: CallContext, encoding: str) -> AsyncIterator[ForwardedCall]:
        """Open a client's call at another server, and cancel it when the block exits. Raises RpcError.

        That server may compress its responses with `encoding`, unless it is empty.
        """
        while (upstream := self._with_room(server)) is None:
            await self._connecting.setdefault(server, CoalescedCall(partial(self._connect, server))).ask()
        timeout = context.deadline - trio.current_time() if context.has_deadline else None
        metadata = forwarded_metadata(context, upstream.key)
        if encoding:
            metadata |= {COMPRESSION_METADATA: encoding, "grpc-accept-encoding": encoding}
        call = upstream.connection.call(ForwardedCall, context.method, metadata, timeout)
        call.in_flight = upstream.in_flight
        try:
            yield call
        finally:
            upstream.connection.cancel(call)
            call.release()
            upstream.cancelled += not call.trailing
            if upstream.cancelled >= MAX_CALLS // 2:
                upstream.connection.retire()

    def _with_room(self, server: str) -> _UpstreamConnection | None:
        for upstream in self._open.get(server, ()):
            if upstream.connection.has_room(MAX_CALLS - upstream.cancelled):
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
            except (LinkError, HandshakeError, ValueError) as error:
                problems[address] = str(error)
                failed.set()
                return
            alive = (upstream for upstream in self._open.get(server, ()) if upstream.connection.error is None)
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
        endpoint = split_address(address)
        in_flight = ConnectionWindow(INITIAL_WINDOW)
        connection = await LinkConnection.connect(
            *endpoint,
            self._security.tls,
            self._read_cycle,
            window=INITIAL_WINDOW,
            in_flight=in_flight,
            or_plaintext=self._security.or_plaintext,
        )
        self._tasks.start_soon(
            run_contained, "forwarding", partial(self._run, connection), f"server {server}"
        )
        try:
            with trio.move_on_after(link_limits.HANDSHAKE_SECONDS):
                await self._verify(server, endpoint, connection)
                # The server's forwarding key changes when it restarts. Fetch it after connecting, so that an
                # open connection never has a stale key.
                return _UpstreamConnection(connection, in_flight, await self._key_of(server))
        except BaseException:
            connection.close("the handshake has failed")
            raise
        connection.close("the handshake has timed out")
        raise LinkError(f"{address} accepts connections but does not answer")

    async def _key_of(self, server: str) -> str:
        key = await self._cluster.requests.ask(server, GET_KEY, None)
        if isinstance(key, NoResponse):
            raise LinkError(key.reason)
        return key

    async def _verify(self, server: str, endpoint: tuple[str, int], connection: LinkConnection) -> None:
        await connection.ready()
        call = OutgoingPeerCall(endpoint, connection, PeerLinkKind.CLUSTER)
        handshake = LinkHandshake(HandshakeChannel(call), PeerLinkKind.CLUSTER, None, self._security.secrets)
        other = await handshake.connect(server)
        connection.cancel(call.stream)
        if other is None or other.cluster_id != self._data.cluster_id:
            raise LinkError(f"the server at {connection.address} does not belong to this cluster")

    async def _run(self, connection: LinkConnection) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_alive, connection)
            await connection.run()
            nursery.cancel_scope.cancel()

    async def _keep_alive(self, connection: LinkConnection) -> None:
        """Detect an unresponsive server on behalf of the clients, whose own pings end at this one."""
        timeouts = self._cluster.timeouts
        tick = timeouts.link_silence / 2
        # Silence is counted in ticks, because this server cannot read while its own event loop is blocked.
        silence = tick
        while silence < timeouts.link_silence + timeouts.session:
            if silence >= timeouts.link_silence:
                connection.ping()
            last_received = connection.last_received
            await trio.sleep(tick)
            is_silent = connection.has_calls and connection.last_received == last_received
            silence = silence + tick if is_silent else tick
        connection.close("the server does not answer any more")
