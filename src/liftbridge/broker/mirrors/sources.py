"""The connections to source clusters, shared by all mirrors of the same source.

The sources file is reread when it changes, so new sources, addresses and credentials need no restart.

Subscriptions and the polls that belong to them have connections of their own, so that an export never waits
behind the backlogs of the partitions on a narrow link.

Invariants:
- A server connects only to the addresses in that file, and to those that the servers there advertise.
- If the file becomes unusable, the previous sources stay in effect.
- Connections to a source exist only while they are in use.

Tests: tests/system/server/test_server_mirrors.py.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from ssl import SSLContext
from weakref import WeakKeyDictionary

import trio

from liftbridge.broker.config.mirror_sources import KEY, MirrorSource, read_sources
from liftbridge.broker.config.values import ConfigError
from liftbridge.broker.forwarding import LEADER_OF
from liftbridge.broker.mirrors.errors import MirrorError, source_error
from liftbridge.client import Client, tls_context
from liftbridge.client.errors import LiftbridgeError, NotFoundError, RpcError
from liftbridge.client.lowlevel import (
    AuthTokenProvider,
    GrpcClientCall,
    GrpcClientConnection,
    ResponseCompression,
    RpcRouter,
    open_router,
)
from liftbridge.client.options import DefaultBytes, Options
from liftbridge.core.metadata.model import MirrorRecord
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import api_pb2
from liftbridge.proto.backup_pb2 import State
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.names import GAPS_HEADER
from liftbridge.protocol.reasons import Reason
from liftbridge.stream_state.state import ExportedStream, export_stream
from liftbridge.util.concurrency import visit_all
from liftbridge.util.file_watch import FileState, state_of

# How often a mirror polls the source for its end offset.
METADATA_POLL_INTERVAL = 1.0
# The timeout for requests to a source. It is long because a response may queue behind messages on a slow
# connection. The client detects a silent server much sooner.
RESPONSE_TIMEOUT = 120.0
# How often an idle mirror asks a second source server for the current leader, and that request's timeout.
LEADER_CHECK_INTERVAL = 10.0
LEADER_CHECK_TIMEOUT = 2.0
OPTIONS = Options(timeout=5.0, connect_timeout=3.0)
# A subscription's window grows from this size, within the total of its connection. It starts small because
# hundreds of partitions may be unable to store at the same time.
_SUBSCRIPTION_OPTIONS = replace(OPTIONS, stream_window=DefaultBytes(256 << 10))

_logger = logging.getLogger("liftbridge.mirrors")


@dataclass
class _SourceConnections:
    router: RpcRouter
    subscriptions: RpcRouter
    stack: AsyncExitStack
    compression: ResponseCompression = field(default_factory=lambda: ResponseCompression("zstd"))
    users: int = 0
    streams: dict[tuple[str, int], MirrorSourceStreamClient] = field(default_factory=dict)


class MirrorSourceRegistry:
    """The sources that are configured on this server, and the connections to them.

    Call `load` first. `failure` says why the current sources file is unusable, and is empty if it is valid.
    """

    def __init__(self, path: Path | None) -> None:
        self.failure = ""
        self._path = path
        self._state: FileState | None = None
        self._sources: dict[str, MirrorSource] = {}
        self._links: dict[MirrorSource, _SourceConnections] = {}
        self._opening = trio.Lock()
        self._refreshing = trio.Lock()

    async def load(self) -> None:
        """Read the sources file. Raises ConfigError."""
        if self._path is not None:
            self._state = await trio.to_thread.run_sync(state_of, self._path)
            self._sources = await trio.to_thread.run_sync(read_sources, self._path)

    async def refresh(self) -> None:
        """Reread the sources file if it has changed."""
        async with self._refreshing:  # or a second caller would go on while the file is still being read
            if self._path is None or await trio.to_thread.run_sync(state_of, self._path) == self._state:
                return
            try:
                await self.load()
            except ConfigError as error:
                self.failure = f"{KEY} cannot be used, so the last sources stay in use: {error}"
                _logger.warning("%s", self.failure)
            else:
                self.failure = ""

    def find(self, name_or_address: str) -> MirrorSource:
        """Look up a source by name or address. Raises MirrorError."""
        named = self._sources.get(name_or_address.lower())
        if named is not None:
            return named
        listed = [each for each in self._sources.values() if name_or_address in each.servers]
        if len(listed) == 1:
            return listed[0]
        if listed:
            names = " and ".join(each.name for each in listed)
            raise MirrorError(
                StatusCondition.MIRROR_REFUSED,
                f"the sources {names} have this address",
                "name one of them instead of the address",
            )
        address = name_or_address if ":" in name_or_address else "HOST:PORT"
        entry = shown(f"{'NAME' if ':' in name_or_address else name_or_address}: {{servers: [{address}]}}")
        advice = f"add {entry} to the file that {KEY} names, on every server"
        if self._path is None:
            advice = f"write {entry} to a file, and set {KEY} to its path on every server"
        reason = f"this server has no source {shown(name_or_address)}"
        raise MirrorError(
            StatusCondition.MIRROR_REFUSED,
            f"{reason} ({self.failure})" if self.failure else reason,
            advice,
        )

    def has(self, source: MirrorSource) -> bool:
        """Return whether a source is still configured with exactly these settings."""
        return self._sources.get(source.name) == source

    @asynccontextmanager
    async def router(self, source: MirrorSource) -> AsyncIterator[RpcRouter]:
        """Borrow the connections to a source for the duration of the block. Raises MirrorError."""
        async with self._linked(source) as link:
            yield link.router

    @asynccontextmanager
    async def stream(self, mirror: MirrorRecord) -> AsyncIterator[MirrorSourceStreamClient]:
        """Yield the shared client for a mirror's source stream. Raises MirrorError."""
        source = self.find(mirror.source)
        async with self._linked(source) as link:
            key = mirror.stream, mirror.creation_ns
            if key not in link.streams:
                link.streams[key] = MirrorSourceStreamClient(source, link, *key)
            stream = link.streams[key]
            stream.users += 1
            try:
                yield stream
            finally:
                stream.users -= 1
                if not stream.users:
                    del link.streams[key]

    @asynccontextmanager
    async def _linked(self, source: MirrorSource) -> AsyncIterator[_SourceConnections]:
        async with self._opening:
            if source not in self._links:
                tls, credentials = await trio.to_thread.run_sync(_login, source)
                stack = AsyncExitStack()
                router = await stack.enter_async_context(
                    open_router(source.servers, tls, credentials, OPTIONS)
                )
                subscriptions = await stack.enter_async_context(
                    open_router(source.servers, tls, credentials, _SUBSCRIPTION_OPTIONS)
                )
                self._links[source] = _SourceConnections(router, subscriptions, stack)
            link = self._links[source]
            link.users += 1
        try:
            yield link
        finally:
            link.users -= 1
            if not link.users:
                del self._links[source]
                with trio.CancelScope(shield=True):
                    await link.stack.aclose()


def _login(source: MirrorSource) -> tuple[SSLContext | None, AuthTokenProvider | None]:
    """Create a source's TLS context and token provider, both of which pick up changed files automatically.
    Raises MirrorError."""
    key = "the files for TLS"
    tls = None
    try:
        if source.tls:
            # A server cannot prompt for a pass phrase.
            tls = tls_context(ca=source.ca, certificate=source.certificate, key=source.key, password="")
        key = "the token.file"
        return tls, None if source.token_file is None else AuthTokenProvider(source.token_file)
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) and error.strerror else error
        reason = f"{key} of source {source.name} cannot be used: {why}"
        raise MirrorError(StatusCondition.MIRROR_REFUSED, reason, f"check its entry in {KEY}") from error


@dataclass(frozen=True)
class SourceStreamMetadata:
    """A stream's metadata from one source server. Its offsets are valid only for that server's replicas.

    Attributes:
        server: the id of that server. It leads the partition that was requested.
        asked: the time of the request, by Trio's clock.
        asked_ns: the same time in ns since the epoch.
    """

    stream: api_pb2.StreamMetadata
    server: str
    asked: float
    asked_ns: int

    def is_from_leader(self, number: int) -> bool:
        """Return whether this metadata came from the leader of partition `number`."""
        return number in self.stream.partitions and self.stream.partitions[number].leader == self.server


def end_of(partition: api_pb2.PartitionMetadata) -> int:
    """Return a partition's next offset. If its log is empty, that is the high watermark plus one."""
    return max(partition.newestOffset, partition.highWatermark) + 1


class MirrorSourceStreamClient:
    """A client for one stream in a source cluster. All partitions of the mirror share its metadata cache."""

    def __init__(self, source: MirrorSource, link: _SourceConnections, name: str, creation_ns: int) -> None:
        self.source = source
        self._router = link.subscriptions
        self._request_router = link.router
        self.name = name
        self.client = Client(link.router, OPTIONS)
        self.users = 0
        self._compression = link.compression
        self._creation_ns = creation_ns
        # Keyed by the connection and the id of the server that responded.
        self._cached: dict[tuple[GrpcClientConnection, str], SourceStreamMetadata] = {}
        self._locks = WeakKeyDictionary[GrpcClientConnection, trio.Lock]()
        self._lookup: trio.Event | None = None  # exists while the leaders are being looked up
        self._leaders_forgotten_at = -math.inf
        self._leaders_checked_at = -math.inf
        self._leaders: dict[int, str] = {}

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Convert client errors to MirrorError, and discard the cached leaders after such an error."""
        try:
            yield
        except LiftbridgeError as error:
            self._router.forget_after(error, self.name)
            self._request_router.forget_after(error, self.name)
            raise source_error(self.source.name, self.name, error) from error

    async def leader(self, number: int) -> GrpcClientConnection:
        """Return a connection to the leader of a partition, with room for a subscription. Raises RpcError.

        The partitions share one lookup, because each response describes all of them.
        """
        if self._lookup is not None:
            await self._lookup.wait()
        elif self._router.streams.peek(self.name) is None:
            self._lookup = trio.Event()
            try:
                await self._router.stream(self.name)
            finally:
                self._lookup.set()
                self._lookup = None
        return await self._router.leader(self.name, number, lasting=True)

    def forget_leaders(self) -> None:
        """Have the leaders looked up again, unless another partition has just asked for that."""
        if trio.current_time() >= self._leaders_forgotten_at + METADATA_POLL_INTERVAL:
            self._leaders_forgotten_at = trio.current_time()
            self._router.forget(self.name)

    async def subscribe(
        self, connection: GrpcClientConnection, request: api_pb2.SubscribeRequest
    ) -> tuple[GrpcClientCall, list[bytes]]:
        """Return an established call, and the responses that arrived with its handshake. Raises RpcError.

        The responses are batches, which are compressed on the link if the source can do that.
        """
        call = await connection.call(
            "SubscribeBatches", metadata={GAPS_HEADER: "1", **self._compression.metadata}
        )
        call.compression = self._compression
        try:
            await call.send(message_frame(request.SerializeToString()), last=True)
            return call, (await call.receive())[1:]
        except BaseException:
            call.cancel()
            raise

    async def metadata(
        self, connection: GrpcClientConnection, number: int, since: float
    ) -> SourceStreamMetadata:
        """Return metadata from a partition's leader, cached if it was requested at or after `since`.

        The connection may lead to another server, which forwards the call. Raises RpcError, or MirrorError if
        the stream was replaced by another one of the same name.
        """
        async with self._locks.setdefault(connection, trio.Lock()):
            known = (metadata for (via, _), metadata in self._cached.items() if via is connection)
            metadata = next(
                (each for each in known if each.asked >= since and each.is_from_leader(number)), None
            )
            if metadata is None:
                asked = trio.current_time()
                asked_ns = time.time_ns()
                raw = await self._ask_leader(connection, number)
                streams = api_pb2.FetchMetadataResponse.FromString(raw).streamMetadata
                if not streams or streams[0].error != api_pb2.StreamMetadata.OK:
                    raise NotFoundError.of(Reason.STREAM_NOT_FOUND, self.name)
                self._cached = {key: kept for key, kept in self._cached.items() if key[0].lost is None}
                leader = streams[0].partitions.get(number, api_pb2.PartitionMetadata()).leader
                metadata = self._cached[connection, leader] = SourceStreamMetadata(
                    streams[0], leader, asked, asked_ns
                )
        self._check_identity(metadata.stream.creationTimestamp)
        return metadata

    async def _ask_leader(self, connection: GrpcClientConnection, number: int) -> bytes:
        request = api_pb2.FetchMetadataRequest(streams=[self.name]).SerializeToString()
        headers = {LEADER_OF: str(number)}
        if connection.peer.maybe_proxied and self._router.forwards:
            # A proxy routes each call separately, so a failure says nothing about the subscription. Retry.
            timeout = OPTIONS.keepalive_timeout
            return await self._router.call_leader(
                "FetchMetadata", request, self.name, number, timeout, headers
            )
        return await connection.unary("FetchMetadata", request, RESPONSE_TIMEOUT, headers)

    async def export(self, earlier: Iterable[State]) -> ExportedStream:
        """Call `export_stream` for the stream. Raises RpcError, or MirrorError if it was replaced."""
        exported = await export_stream(self.client, self.name, earlier)
        self._check_identity(exported.description.created)
        return exported

    def _check_identity(self, creation_ns: int) -> None:
        if creation_ns != self._creation_ns:
            reason = (
                f"stream {self.name!r} of source {self.source.name} was deleted, and a new one has its name"
            )
            raise MirrorError(StatusCondition.MIRROR_SOURCE_GONE, reason)

    async def ends(self) -> dict[int, int]:
        """Return the end offset of each partition. Raises RpcError and MirrorError.

        Uncommitted messages are included, because a publisher may have received its ack from
        the leader alone.
        """
        now = trio.current_time()

        async def end(number: int) -> tuple[int, int]:
            metadata = await self.metadata(await self._router.leader(self.name, number), number, now)
            return number, end_of(metadata.stream.partitions[number])

        self._router.forget(self.name)
        return dict(await visit_all(end, (await self._router.stream(self.name)).partitions))

    async def is_deposed(self, partition_id: int, leader: str) -> bool:
        """Return whether another server of the source reports a different leader.

        A leader that is cut off from its cluster does not know that it was replaced.
        """
        if trio.current_time() >= self._leaders_checked_at + LEADER_CHECK_INTERVAL:
            self._leaders_checked_at = trio.current_time()
            self._router.prefer_another()
            with suppress(RpcError):  # the next check asks a different server
                metadata = await self._router.metadata([self.name], timeout=LEADER_CHECK_TIMEOUT)
                partitions = metadata.streams[self.name].partitions if self.name in metadata.streams else {}
                self._leaders = {number: each.leader for number, each in partitions.items()}
        return self._leaders.pop(partition_id, leader) != leader
