"""Keeps connections to the leaders of the partitions that a client publishes to.

Any server takes a message, but the leader stores it sooner. So the leader is a shortcut and never a need:
clients behind one proxy or port forward cannot reach it, and what they know of it may be outdated.

Invariants:
- No publish waits for metadata or for a connection to a leader. Tasks of the client get both meanwhile.
- Only numbered messages (`numbering.py`) use these connections. So a connection may be given up at any time:
  its messages are sent again through any server, and stored once.
- A server gets messages only after it has shown that it has the same stream. Behind a port forward, the
  address of a leader may belong to another cluster.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace

import anyio

from liftbridge.client._connections.connection import Connection
from liftbridge.client._connections.pool import Pool
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.options import Options
from liftbridge.client.values import Metadata, StreamInfo, metadata_of
from liftbridge.proto import api_pb2

_REFRESH = 2.0  # seconds for which the leaders of a stream count as known
_FIRST_PAUSE = 1.0  # for which a leader gets no messages after a fault; doubled while faults go on
_LONGEST_PAUSE = 30.0
# A leader that owes acks and is silent gets a PING, and is given up without an answer to that.
_PING_AFTER = 0.5
_PING_TIMEOUT = 1.0
_MOST_STREAMS = 10_000

logger = logging.getLogger("liftbridge.client")

Call = Callable[[str, bytes, float], Awaitable[bytes]]
"""Makes a call at any server, given its method, request and timeout."""


@dataclass(slots=True)
class _Stream:
    due: float  # when to ask for its leaders
    info: StreamInfo | None = None
    addresses: dict[int, str] = field(default_factory=dict)  # of the leaders, by partition
    avoided_until: float = -math.inf


@dataclass(slots=True)
class _Server:
    connection: Connection | None = None
    connecting: bool = False
    avoided_until: float = -math.inf
    pause: float = _FIRST_PAUSE


class Leaders:
    """The leaders that a client knows, and its connections to them.

    Attributes:
        alone: whether the cluster had one server at the last look. Then that one leads everything.
    """

    def __init__(self, pool: Pool, options: Options, call: Call) -> None:
        impatient = replace(options, keepalive_interval=_PING_AFTER, keepalive_timeout=_PING_TIMEOUT)
        self._pool = Pool(pool.tasks, pool.tls, impatient, pool.credentials)
        self._options = options
        self._call = call
        self._streams: dict[str, _Stream] = {}
        self._servers: dict[str, _Server] = {}
        self._wanted: dict[str, _Stream] = {}  # those to ask for
        self._asking = False
        self.alone = True

    def connection(self, stream: str, partition: int) -> Connection | None:
        """Return the connection to the leader of a partition. None: use any server for now.

        Raises ClientClosedError.
        """
        now = self._pool.tasks.now()
        known = self._stream(stream, now)
        if now >= known.due:
            self._ask_soon(stream, known)
        address = known.addresses.get(partition)
        if address is None or now < known.avoided_until:
            return None
        self._pool.tasks.check_loop()
        server = self._servers.get(address) or self._servers.setdefault(address, _Server())
        if server.connecting or now < server.avoided_until:
            return None
        connection = server.connection
        if connection is not None and connection.lost is None and not connection.draining:
            return connection if connection.has_room(lasting=True) else None
        self._pool.tasks.start_soon(self._connect, address, server, known.info)
        server.connecting = True
        return None

    def failed(self, address: str) -> None:
        """Messages through this leader got no acks: let them go through any server for a while."""
        server, now = self._servers[address], anyio.current_time()
        if now < server.avoided_until:
            return  # other messages have met the same fault
        again = now < server.avoided_until + _LONGEST_PAUSE
        server.pause = min(2 * server.pause, _LONGEST_PAUSE) if again else _FIRST_PAUSE
        server.avoided_until = now + server.pause

    def avoid(self, stream: str) -> None:
        """A message without an ack goes through any server. Later ones follow it, and do not overtake it."""
        now = anyio.current_time()
        self._stream(stream, now).avoided_until = now + self._options.retry_timeout

    def forget(self, stream: str) -> None:
        """What is known of a stream has proved wrong, or has changed."""
        known = self._streams.get(stream)
        if known is not None and known.addresses:
            known.addresses, known.due = {}, -math.inf

    def close(self) -> None:
        """End the connections."""
        self._pool.close()

    def _stream(self, name: str, now: float) -> _Stream:
        known = self._streams.get(name)
        if known is None:
            if len(self._streams) >= _MOST_STREAMS:
                del self._streams[next(iter(self._streams))]
            known = _Stream(now + self._options.metadata_interval if self.alone else now)
            self._streams[name] = known
        return known

    def _ask_soon(self, name: str, known: _Stream) -> None:
        self._pool.tasks.check_loop()
        if not self._asking:
            self._pool.tasks.start_soon(self._ask)
            self._asking = True
        self._wanted[name] = known
        known.due = math.inf

    async def _ask(self) -> None:
        """Ask for the leaders of the wanted streams, for many in one call."""
        while self._wanted:
            wanted, self._wanted = self._wanted, {}
            try:
                raw = await self._call("FetchMetadata", _request(*wanted), self._options.timeout)
            except LiftbridgeError as error:  # if it concerns messages as well, their calls report it
                logger.debug("the leaders of streams stay unknown: %s", error)
            else:
                self._learn(wanted, _decode(raw))
            due = anyio.current_time() + (self._options.metadata_interval if self.alone else _REFRESH)
            for known in wanted.values():
                known.due = due
        self._asking = False

    def _learn(self, wanted: dict[str, _Stream], found: Metadata) -> None:
        self.alone = len(found.brokers) == 1
        for name, known in wanted.items():
            known.info = found.streams.get(name)
            partitions = {} if known.info is None or self.alone else known.info.partitions
            known.addresses = {
                number: found.brokers[partition.leader].address
                for number, partition in partitions.items()
                if partition.leader in found.brokers
            }

    async def _connect(self, address: str, server: _Server, stream: StreamInfo) -> None:
        server.connection = None
        try:
            connection = await self._pool.get(address, lasting=True)
            raw = await connection.unary("FetchMetadata", _request(stream.name), self._options.timeout)
        except (LiftbridgeError, ValueError) as error:  # ValueError: what it advertises is no address
            problem = str(error)
        else:
            there = _decode(raw).streams.get(stream.name)
            if there is not None and there.creation_timestamp == stream.creation_timestamp:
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
