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
from dataclasses import dataclass, field, replace

import anyio

from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.pool import ConnectionPool
from liftbridge.client._connections.stream_cache import StreamMetadataCache
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo, metadata_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.names import CURSORS_STREAM
from liftbridge.util.backoff import ExponentialBackoff

_REFRESH_INTERVAL = 2.0  # seconds after which the leaders of a stream are refreshed
_SINGLE_SERVER_INTERVAL = 30.0  # seconds between checks whether a single server has become a cluster
_FIRST_BACKOFF = 1.0  # seconds to avoid a leader after a failure; doubles while failures continue
_MAX_BACKOFF = 30.0
# A leader that stays silent while acks are pending is pinged, and disconnected if it does not respond.
_PING_INTERVAL = 0.5
_PING_TIMEOUT = 1.0
_MAX_AVOIDED_STREAMS = 10_000

logger = logging.getLogger("liftbridge.client")


@dataclass(slots=True)
class _LeaderConnectionState:
    connection: GrpcClientConnection | None = None
    connecting: bool = False
    avoided_until: float = -math.inf
    backoff: ExponentialBackoff = field(
        default_factory=lambda: ExponentialBackoff(_FIRST_BACKOFF, _MAX_BACKOFF)
    )


class LeaderConnectionCache:
    """A client's connections to partition leaders.

    Attributes:
        addresses: The addresses of the servers by id, according to the latest metadata.
    """

    def __init__(self, pool: ConnectionPool, options: Options, streams: StreamMetadataCache) -> None:
        fast_keepalive = replace(options, keepalive_interval=_PING_INTERVAL, keepalive_timeout=_PING_TIMEOUT)
        # A separate pool, whose failures do not make the router leave the server that stands in.
        self._pool = ConnectionPool(pool.tasks, pool.tls, fast_keepalive, pool.credentials)
        self._options = options
        self._streams = streams
        self._servers: dict[str, _LeaderConnectionState] = {}
        self._avoided_until: dict[str, float] = {}  # by stream
        self.addresses: dict[str, str] = {}

    def connection(self, stream: str, partition: int) -> GrpcClientConnection | None:
        """Return the connection to a partition's leader, or None to use any server.

        Raises ClientClosedError.
        """
        if len(self.addresses) < 2:
            self._streams.peek(CURSORS_STREAM, _SINGLE_SERVER_INTERVAL)
            return None
        info = self._streams.peek(stream, _REFRESH_INTERVAL)
        now = self._pool.tasks.now()
        if info is None or partition not in info.partitions or now < self._avoided_until.get(stream, now):
            return None
        address = self.addresses.get(info.partitions[partition].leader)
        if address is None:
            return None
        self._pool.tasks.check_loop()
        server = self._servers.get(address) or self._servers.setdefault(address, _LeaderConnectionState())
        if server.connecting or now < server.avoided_until:
            return None
        connection = server.connection
        if connection is not None and connection.lost is None and not connection.draining:
            return connection if connection.has_room(lasting=True) else None
        self._pool.tasks.start_soon(self._connect, address, server, info)
        server.connecting = True
        return None

    def failed(self, address: str) -> None:
        """Avoid a leader for a while, because messages sent to it got no acks."""
        server = self._servers[address]
        now = anyio.current_time()
        if now < server.avoided_until:
            return  # this failure was already reported for another message
        if now >= server.avoided_until + _MAX_BACKOFF:
            server.backoff.reset()
        server.avoided_until = now + server.backoff.next_delay()

    def avoid(self, stream: str) -> None:
        """Stop using a stream's leader connections for a while, after a publish with `AckPolicy.NONE`.

        That message goes through any server, so a later one sent directly to the leader could overtake it.
        """
        self._avoided_until.pop(stream, None)  # keeps the dictionary in the order of the times
        self._avoided_until[stream] = anyio.current_time() + self._options.retry_timeout
        if len(self._avoided_until) > _MAX_AVOIDED_STREAMS:
            del self._avoided_until[next(iter(self._avoided_until))]

    def close(self) -> None:
        self._pool.close()

    async def _connect(self, address: str, server: _LeaderConnectionState, stream: StreamInfo) -> None:
        server.connection = None
        try:
            connection = await self._pool.get(address, lasting=True)
            request = api_pb2.FetchMetadataRequest(streams=[stream.name]).SerializeToString()
            raw = await connection.unary("FetchMetadata", request, self._options.timeout)
        except (LiftbridgeError, ValueError) as error:  # ValueError: a malformed advertised address
            problem = str(error)
        else:
            remote = metadata_of(api_pb2.FetchMetadataResponse.FromString(raw)).streams.get(stream.name)
            if remote is not None and remote.creation_timestamp == stream.creation_timestamp:
                server.connection = connection
                return
            problem = f"the server there does not have this stream {stream.name!r}"
            connection.retire()
        finally:
            server.connecting = False
        logger.debug("messages for the leader at %s go through another server: %s", address, problem)
        self.failed(address)
