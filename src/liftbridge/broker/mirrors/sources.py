"""The connections to other clusters. All mirrors of a source share them.

The file of the sources is read again when it has changed. So a new source, another address and a renewed
login need no restart.

Invariants:
- A server connects only to the addresses in that file, and to those that these servers advertise.
- A file that cannot be used leaves the last sources in use.
- A source has connections only while somebody uses it.

Tests: tests/system/server/test_server_mirrors.py.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from ssl import SSLContext

import trio

from liftbridge.broker.config.mirror_sources import KEY, MirrorSource, read_sources
from liftbridge.broker.config.values import ConfigError
from liftbridge.broker.forwarding import LEADER_OF
from liftbridge.broker.mirrors.faults import START_ANEW, MirrorError, source_error
from liftbridge.broker.partition_health import Cause
from liftbridge.broker.stream_state.state import ExportedStream, export_stream
from liftbridge.client._client import Client
from liftbridge.client._connections.connection import Connection
from liftbridge.client._connections.credentials import Credentials
from liftbridge.client._connections.routing import Router, open_router
from liftbridge.client._connections.tls import tls_context
from liftbridge.client.errors import LiftbridgeError, NotFoundError, RpcError, StatusCode
from liftbridge.client.options import Options
from liftbridge.core.metadata.model import Mirror
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import api_pb2
from liftbridge.util.file_state import FileState, state_of

# How often a mirror asks where its source ends.
LOOK_SECONDS = 1.0
# On a slow connection, an answer waits behind messages. PINGs find a dead one much sooner.
ANSWER_SECONDS = 120.0
# How often an idle mirror asks another server of the source who leads, and how long it waits for that.
SECOND_OPINION_SECONDS = 10.0
OPINION_WAIT_SECONDS = 2.0
OPTIONS = Options(timeout=5.0, connect_timeout=3.0, keepalive_interval=5.0, stream_window=2 << 20)

_logger = logging.getLogger("liftbridge.mirrors")


@dataclass
class _Link:
    """The connections to one source."""

    router: Router
    stack: AsyncExitStack
    users: int = 0
    streams: dict[tuple[str, int], SourceStream] = field(default_factory=dict)


class Sources:
    """The sources of this server. `load` reads them.

    Attributes:
        failure: why the current file cannot be used. Empty if it can.
    """

    def __init__(self, path: Path | None) -> None:
        self.failure = ""
        self._path = path
        self._state: FileState | None = None
        self._sources: dict[str, MirrorSource] = {}
        self._links: dict[MirrorSource, _Link] = {}
        self._opening = trio.Lock()

    async def load(self) -> None:
        """Read the file. Raises ConfigError."""
        if self._path is not None:
            self._state = await trio.to_thread.run_sync(state_of, self._path)
            self._sources = await trio.to_thread.run_sync(read_sources, self._path)

    async def refresh(self) -> None:
        """Read the file again if it has changed."""
        if self._path is None or await trio.to_thread.run_sync(state_of, self._path) == self._state:
            return
        try:
            await self.load()
        except ConfigError as error:
            self.failure = f"{KEY} cannot be used, so the last sources stay in use: {error}"
            _logger.warning("%s", self.failure)
        else:
            self.failure = ""

    def find(self, wanted: str) -> MirrorSource:
        """Return the source with a name or an address. Raises MirrorError."""
        found = self._sources.get(wanted.lower())
        if found is not None:
            return found
        listed = [each for each in self._sources.values() if wanted in each.servers]
        if len(listed) == 1:
            return listed[0]
        if listed:
            names = " and ".join(each.name for each in listed)
            raise MirrorError(Cause.MIRROR_REFUSED, f"the sources {names} have this address", "name one")
        address = wanted if ":" in wanted else "HOST:PORT"
        entry = shown(f"{'NAME' if ':' in wanted else wanted}: {{servers: [{address}]}}")
        advice = f"add {entry} to the file that {KEY} names, on every server"
        if self._path is None:
            advice = f"write {entry} to a file, and set {KEY} to its path on every server"
        reason = f"this server has no source {shown(wanted)}"
        raise MirrorError(
            Cause.MIRROR_REFUSED, f"{reason} ({self.failure})" if self.failure else reason, advice
        )

    def has(self, source: MirrorSource) -> bool:
        """Whether the file still has a source in this form."""
        return self._sources.get(source.name) == source

    @asynccontextmanager
    async def router(self, source: MirrorSource) -> AsyncIterator[Router]:
        """Use the connections to a source. Raises MirrorError."""
        async with self._linked(source) as link:
            yield link.router

    @asynccontextmanager
    async def stream(self, mirror: Mirror) -> AsyncIterator[SourceStream]:
        """Use the stream that a mirror copies. Raises MirrorError."""
        source = self.find(mirror.source)
        async with self._linked(source) as link:
            key = mirror.stream, mirror.creation_ns
            if key not in link.streams:
                link.streams[key] = SourceStream(source, link.router, *key)
            stream = link.streams[key]
            stream.users += 1
            try:
                yield stream
            finally:
                stream.users -= 1
                if not stream.users:
                    del link.streams[key]

    @asynccontextmanager
    async def _linked(self, source: MirrorSource) -> AsyncIterator[_Link]:
        async with self._opening:
            if source not in self._links:
                tls, credentials = await trio.to_thread.run_sync(_login, source)
                stack = AsyncExitStack()
                router = await stack.enter_async_context(
                    open_router(source.servers, tls, credentials, OPTIONS)
                )
                self._links[source] = _Link(router, stack)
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


def _login(source: MirrorSource) -> tuple[SSLContext | None, Credentials | None]:
    """Read the files of a source. Both results read them again when they change. Raises MirrorError."""
    key, tls = "the files for TLS", None
    try:
        if source.tls:
            # Nobody can be asked for a pass phrase.
            tls = tls_context(ca=source.ca, certificate=source.certificate, key=source.key, password="")
        key = "the token.file"
        return tls, None if source.token_file is None else Credentials(source.token_file)
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) and error.strerror else error
        reason = f"{key} of source {source.name} cannot be used: {why}"
        raise MirrorError(Cause.MIRROR_REFUSED, reason, f"check its entry in {KEY}") from error


@dataclass(frozen=True)
class Look:
    """What one server of a source has said about a stream. It knows the offsets of its own replicas.

    Attributes:
        server: its id. It leads the partition that it was asked about.
        asked: when it was asked, by Trio's clock.
        asked_ns: the same since the epoch.
    """

    stream: api_pb2.StreamMetadata
    server: str
    asked: float
    asked_ns: int

    def is_from_leader(self, number: int) -> bool:
        """Whether the server leads a partition."""
        return number in self.stream.partitions and self.stream.partitions[number].leader == self.server


def end_of(partition: api_pb2.PartitionMetadata) -> int:
    """Return the next offset of a partition. An empty one has no newest offset, but a high watermark."""
    return max(partition.newestOffset, partition.highWatermark) + 1


class SourceStream:
    """A stream in a source. The partitions of its mirrors share their questions about it."""

    def __init__(self, source: MirrorSource, router: Router, name: str, creation_ns: int) -> None:
        self.source, self.router, self.name = source, router, name
        self.client = Client(router, OPTIONS)
        self.users = 0
        self._creation_ns = creation_ns
        self._looks: dict[tuple[Connection, str], Look] = {}  # by connection and answering server
        self._turns: dict[str, trio.Lock] = {}
        self._opinion_asked = -math.inf
        self._leaders: dict[int, str] = {}

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Turn the errors of the client into MirrorError, and look for the leaders anew afterwards."""
        try:
            yield
        except LiftbridgeError as error:
            self.router.forget(self.name)
            raise source_error(self.source.name, self.name, error) from error

    async def look(self, connection: Connection, number: int, since: float) -> Look:
        """Return what the leader of a partition has said when it was asked at or after a time. The connection
        may lead to another server, which forwards the call.

        Raises RpcError, and MirrorError if another stream has the name.
        """
        async with self._turns.setdefault(connection.address, trio.Lock()):
            known = (look for (via, _), look in self._looks.items() if via is connection)
            look = next((each for each in known if each.asked >= since and each.is_from_leader(number)), None)
            if look is None:
                asked, asked_ns = trio.current_time(), time.time_ns()
                request = api_pb2.FetchMetadataRequest(streams=[self.name]).SerializeToString()
                raw = await connection.unary(
                    "FetchMetadata", request, ANSWER_SECONDS, {LEADER_OF: str(number)}
                )
                streams = api_pb2.FetchMetadataResponse.FromString(raw).streamMetadata
                if not streams or streams[0].error != api_pb2.StreamMetadata.OK:
                    raise NotFoundError(StatusCode.NOT_FOUND, self.name)
                self._looks = {key: kept for key, kept in self._looks.items() if key[0].lost is None}
                leader = streams[0].partitions.get(number, api_pb2.PartitionMetadata()).leader
                look = self._looks[connection, leader] = Look(streams[0], leader, asked, asked_ns)
        self._check_identity(look.stream.creationTimestamp)
        return look

    async def export(self) -> ExportedStream:
        """Return all of the stream but its messages. Raises RpcError, and MirrorError as `look` does."""
        exported = await export_stream(self.client, self.name)
        self._check_identity(exported.description.created)
        return exported

    def _check_identity(self, creation_ns: int) -> None:
        if creation_ns != self._creation_ns:
            reason = (
                f"stream {self.name!r} of source {self.source.name} was deleted, and another one has its name"
            )
            raise MirrorError(Cause.MIRROR_SOURCE_GONE, reason, START_ANEW)

    async def ends(self) -> dict[int, int]:
        """Return the offset behind the last message of each partition, committed or not. A publisher may have
        its ack from the leader alone. Raises RpcError and MirrorError."""
        now, ends = trio.current_time(), {}
        self.router.forget(self.name)
        for number in (await self.router.stream(self.name)).partitions:
            look = await self.look(await self.router.leader(self.name, number), number, now)
            ends[number] = end_of(look.stream.partitions[number])
        return ends

    async def is_deposed(self, partition_id: int, leader: str) -> bool:
        """Whether another server of the source names another leader. One that is cut off does not know."""
        if trio.current_time() >= self._opinion_asked + SECOND_OPINION_SECONDS:
            self._opinion_asked = trio.current_time()
            self.router.prefer_another()
            with suppress(RpcError):  # the next server is asked the next time
                found = await self.router.metadata([self.name], timeout=OPINION_WAIT_SECONDS)
                partitions = found.streams[self.name].partitions if self.name in found.streams else {}
                self._leaders = {number: each.leader for number, each in partitions.items()}
        return self._leaders.pop(partition_id, leader) != leader
