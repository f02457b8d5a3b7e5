"""Direct connections to the leaders of the partitions that a client publishes to.

Any server accepts a message, but the leader stores it sooner. These connections are only an optimization:
clients behind a proxy or port forward cannot reach the leader, and cached leadership may be stale.

Invariants:
- A publish never waits for metadata or for a connection to a leader. Background tasks obtain both.
- Only messages with sequence numbers use these connections, so a connection can be dropped at any time. Its
  messages are resent through any server and still stored only once.
- Messages go to a leader's address only after the server there has reported the same creation time for the
  stream. For a client behind a port forward, that address may belong to another cluster.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace

import anyio

from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.pool import ConnectionPool
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.options import Options
from liftbridge.client.values import Metadata, StreamInfo, metadata_of
from liftbridge.proto import api_pb2
from liftbridge.util.backoff import ExponentialBackoff

_REFRESH_INTERVAL = 2.0  # seconds for which the leaders of a stream are cached
_FIRST_BACKOFF = 1.0  # seconds to avoid a leader after a failure; doubles while failures continue
_MAX_BACKOFF = 30.0
# A leader that stays silent while acks are pending is pinged, and disconnected if it does not respond.
_PING_INTERVAL = 0.5
_PING_TIMEOUT = 1.0
_MAX_CACHED_STREAMS = 10_000

logger = logging.getLogger("liftbridge.client")

UnaryCall = Callable[[str, bytes, float], Awaitable[bytes]]
"""A function that sends a unary call to any server, given the method, request and timeout."""


@dataclass(slots=True)
class _StreamLeaderCache:
    due: float  # when to refresh the leaders
    info: StreamInfo | None = None
    addresses: dict[int, str] = field(default_factory=dict)  # leader address by partition
    avoided_until: float = -math.inf


@dataclass(slots=True)
class _LeaderConnectionState:
    connection: GrpcClientConnection | None = None
    connecting: bool = False
    avoided_until: float = -math.inf
    backoff: ExponentialBackoff = field(
        default_factory=lambda: ExponentialBackoff(_FIRST_BACKOFF, _MAX_BACKOFF)
    )


class LeaderConnectionCache:
    """A client's cache of partition leaders, and its connections to them.

    Attributes:
        alone: Whether the latest metadata listed only one server, which then leads every partition.
    """

    def __init__(self, pool: ConnectionPool, options: Options, call: UnaryCall) -> None:
        fast_keepalive = replace(options, keepalive_interval=_PING_INTERVAL, keepalive_timeout=_PING_TIMEOUT)
        # A separate pool, whose failures do not make the router leave the server that stands in.
        self._pool = ConnectionPool(pool.tasks, pool.tls, fast_keepalive, pool.credentials)
        self._options = options
        self._call = call
        self._streams: dict[str, _StreamLeaderCache] = {}
        self._servers: dict[str, _LeaderConnectionState] = {}
        self._stale: dict[str, _StreamLeaderCache] = {}  # streams whose leaders need a refresh
        self._refreshing = False
        self.alone = True

    def connection(self, stream: str, partition: int) -> GrpcClientConnection | None:
        """Return the connection to a partition's leader, or None to use any server.

        Raises ClientClosedError.
        """
        now = self._pool.tasks.now()
        known = self._stream(stream, now)
        if now >= known.due:
            self._schedule_refresh(stream, known)
        address = known.addresses.get(partition)
        if address is None or now < known.avoided_until:
            return None
        self._pool.tasks.check_loop()
        server = self._servers.get(address) or self._servers.setdefault(address, _LeaderConnectionState())
        if server.connecting or now < server.avoided_until:
            return None
        connection = server.connection
        if connection is not None and connection.lost is None and not connection.draining:
            return connection if connection.has_room(lasting=True) else None
        self._pool.tasks.start_soon(self._connect, address, server, known.info)
        server.connecting = True
        return None

    def failed(self, address: str) -> None:
        """Avoid a leader for a while, because messages sent to it got no acks."""
        server, now = self._servers[address], anyio.current_time()
        if now < server.avoided_until:
            return  # this failure was already reported for another message
        if now >= server.avoided_until + _MAX_BACKOFF:
            server.backoff.reset()
        server.avoided_until = now + server.backoff.next_delay()

    def avoid(self, stream: str) -> None:
        """Stop using a stream's leader connections for a while, after a publish with `AckPolicy.NONE`.

        That message goes through any server, so a later one sent directly to the leader could overtake it.
        """
        now = anyio.current_time()
        self._stream(stream, now).avoided_until = now + self._options.retry_timeout

    def forget(self, stream: str) -> None:
        """Drop the cached leaders of a stream."""
        known = self._streams.get(stream)
        if known is not None and known.addresses:
            known.addresses, known.due = {}, -math.inf

    def close(self) -> None:
        self._pool.close()

    def _stream(self, name: str, now: float) -> _StreamLeaderCache:
        known = self._streams.get(name)
        if known is None:
            if len(self._streams) >= _MAX_CACHED_STREAMS:
                del self._streams[next(iter(self._streams))]
            known = _StreamLeaderCache(now + self._options.metadata_interval if self.alone else now)
            self._streams[name] = known
        return known

    def _schedule_refresh(self, name: str, known: _StreamLeaderCache) -> None:
        self._pool.tasks.check_loop()
        if not self._refreshing:
            self._pool.tasks.start_soon(self._refresh)
            self._refreshing = True
        self._stale[name] = known
        known.due = math.inf

    async def _refresh(self) -> None:
        """Fetch the leaders of all stale streams, batched into as few calls as possible."""
        while self._stale:
            stale, self._stale = self._stale, {}
            try:
                raw = await self._call("FetchMetadata", _request(*stale), self._options.timeout)
            except LiftbridgeError as error:  # if publishes are affected too, they report the error
                logger.debug("cannot fetch the partition leaders: %s", error)
            else:
                self._update(stale, _decode(raw))
            due = anyio.current_time() + (
                self._options.metadata_interval if self.alone else _REFRESH_INTERVAL
            )
            for known in stale.values():
                known.due = due
        self._refreshing = False

    def _update(self, stale: dict[str, _StreamLeaderCache], found: Metadata) -> None:
        self.alone = len(found.brokers) == 1
        for name, known in stale.items():
            known.info = found.streams.get(name)
            partitions = {} if known.info is None or self.alone else known.info.partitions
            known.addresses = {
                number: found.brokers[partition.leader].address
                for number, partition in partitions.items()
                if partition.leader in found.brokers
            }

    async def _connect(self, address: str, server: _LeaderConnectionState, stream: StreamInfo) -> None:
        server.connection = None
        try:
            connection = await self._pool.get(address, lasting=True)
            raw = await connection.unary("FetchMetadata", _request(stream.name), self._options.timeout)
        except (LiftbridgeError, ValueError) as error:  # ValueError: a malformed advertised address
            problem = str(error)
        else:
            remote = _decode(raw).streams.get(stream.name)
            if remote is not None and remote.creation_timestamp == stream.creation_timestamp:
                server.connection = connection
                return
            problem = f"the server there does not have this stream {stream.name!r}"
            connection.retire()
        finally:
            server.connecting = False
        logger.debug("messages for the leader at %s go through another server: %s", address, problem)
        self.failed(address)


def _request(*streams: str) -> bytes:
    return api_pb2.FetchMetadataRequest(streams=streams).SerializeToString()


def _decode(raw: bytes) -> Metadata:
    return metadata_of(api_pb2.FetchMetadataResponse.FromString(raw))
