"""Selection of the server for each call, and retries.

A call goes to any server, to the leader of a partition, or to a server with a given id. Leaders are looked
up in `stream_cache.py`. Calls for a server whose advertised address is unreachable are forwarded by
another server (`relays.py`).

Connections report their failures here, so callers only have to retry. After any failure the client also
fetches its metadata from another server, because one that is cut off from its cluster names the old leaders.

Invariants:
- A call is retried only after UNAVAILABLE or, if it is for a leader, FAILED_PRECONDITION. Otherwise it is
  retried once after NO_CONTROLLER, because that server may be stuck or cut off.
- Every call has a deadline that covers all its attempts. If all fail, the last attempt's error is raised.
"""

from __future__ import annotations

import math
import random
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress

import anyio

from liftbridge.client._connections.addresses import AddressRotation
from liftbridge.client._connections.call import NO_METADATA
from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.credentials import AuthTokenProvider
from liftbridge.client._connections.leaders import LeaderConnectionCache
from liftbridge.client._connections.pool import ConnectionPool
from liftbridge.client._connections.relays import RelayConnectionManager
from liftbridge.client._connections.retries import RetryBudget
from liftbridge.client._connections.silence import SilentCallError
from liftbridge.client._connections.stream_cache import StreamMetadataCache
from liftbridge.client._util.background import BackgroundTaskGroup
from liftbridge.client._util.hooks import report
from liftbridge.client.errors import (
    DeadlineExceededError,
    NotFoundError,
    Reason,
    RpcError,
    StatusCode,
    TlsError,
    UnavailableError,
    UnreachableServerError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Broker, Metadata, PartitionInfo, StreamInfo, metadata_of, names_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.names import CURSORS_STREAM
from liftbridge.util.addresses import split_address

_NUMBERS_RECHECK_INTERVAL = 1.0
_BOOTSTRAP_DELAY = 0.25  # seconds before a bootstrap address is tried instead of an advertised one


class NoLeaderError(UnavailableError):
    """The partition currently has no leader."""

    advice = ""


class RpcRouter:
    """The component that caches cluster metadata, chooses a server for each call and retries failures."""

    def __init__(
        self, bootstrap: Sequence[str], pool: ConnectionPool, options: Options, known: Sequence[str] = ()
    ) -> None:
        for address in bootstrap:
            split_address(address)
        if not bootstrap:
            raise ValueError("a client needs the address of a server, host:port")
        self._bootstrap = list(bootstrap)
        self._pool = pool
        self._options = options
        self._brokers: Mapping[str, Broker] = {}
        self.streams = StreamMetadataCache(pool.tasks, options.metadata_interval, self.metadata)
        self._addresses = AddressRotation([*known, *bootstrap])
        self._metadata_source: GrpcClientConnection | None = None  # where the latest metadata came from
        pool.on_failure = self._avoid
        self._takes_numbers = False
        self.forwards = False
        """Whether the last server that responded can forward calls."""
        self.relays = RelayConnectionManager(pool)
        self._numbers_checked_at = -math.inf  # when `_takes_numbers` was last fetched
        self.leaders = LeaderConnectionCache(pool, options, self.streams)
        """Direct connections to partition leaders, for publishing."""

    @property
    def tasks(self) -> BackgroundTaskGroup:
        """The task group of the client's background tasks."""
        return self._pool.tasks

    def another(self) -> AbstractAsyncContextManager[RpcRouter]:
        """Open a separate router to the same servers, for use in another event loop."""
        credentials = self._pool.credentials
        if credentials is not None:
            credentials = credentials.for_another_loop()
        return open_router(
            self._bootstrap, self._pool.tls, credentials, self._options, self._addresses.ordered
        )

    @property
    def renews_token(self) -> bool:
        """Whether the client may get another token when a server refuses the one it has."""
        return self._pool.credentials is not None and self._pool.credentials.renewable

    def invalidate_token(self, token: str) -> None:
        """Record that a server rejected `token`, so that the next call fetches a fresh one."""
        if self._pool.credentials is not None:
            self._pool.credentials.invalidate_token(token)

    # Calls for any server.

    async def call(self, method: str, request: bytes, timeout: float) -> bytes:
        """Send a call to any server, retrying on another one after UNAVAILABLE. Raises RpcError."""
        return await self.call_leader(method, request, None, 0, timeout)

    def _current_address(self) -> str:
        """Return the address currently used for calls that any server can handle."""
        return self._addresses.ordered[0]

    def prefer_another(self) -> None:
        """Use the next address for calls that any server can handle."""
        self._addresses.avoid(self._current_address())

    def _avoid(self, address: str, connection: GrpcClientConnection | None) -> None:
        """Try all other servers before one that has failed. `connection` is None if none could be opened."""
        if connection is not None:
            self._distrust_metadata()
            self._leave(connection)
        self._addresses.avoid(address)

    def _distrust_metadata(self) -> None:
        """Turn away from the server that supplied the latest metadata, which has led to a failure."""
        source = self._metadata_source
        self._metadata_source = None
        if source is not None:
            source.on_failure()

    def _leave(self, connection: GrpcClientConnection) -> None:
        """Retire a connection if a new one may reach another server, as with a DNS name or a balancer."""
        advertised = [broker.address for broker in self._brokers.values()]
        if len(advertised) != 1 and advertised.count(connection.address) != 1:
            connection.retire()

    def leader_failed(self, connection: GrpcClientConnection) -> None:
        """Avoid a partition leader for a while, because a publish on `connection` got no ack."""
        self.leaders.failed(connection.address)
        self._leave(connection)
        self._addresses.avoid(connection.address)

    async def find_first(self) -> None:
        """Select the first reachable address, trying each once. Raises the last UnavailableError."""
        for attempts_left in reversed(range(len(self._addresses.ordered))):
            try:
                await self.any_connection()
            except UnavailableError:
                if not attempts_left:
                    raise
            else:
                return

    def connection_if_open(self) -> GrpcClientConnection | None:
        """Return the connection of `any_connection` if it is already open, and otherwise None."""
        return self._pool.get_if_open(self._current_address())

    async def any_connection(self, *, lasting: bool = False) -> GrpcClientConnection:
        """Return a connection for calls that any server can handle.

        Raises UnavailableError, after which the next attempt uses another address.
        """
        address = self._current_address()
        if address not in self._bootstrap and self._pool.get_if_open(address) is None:
            return await self._first_connection(address, lasting=lasting)
        return await self._pool.get(address, lasting=lasting)

    async def _first_connection(self, advertised: str, *, lasting: bool) -> GrpcClientConnection:
        """Connect to an advertised address, or to a bootstrap address if the first is slow or fails.

        A client behind a proxy may get no response at all from the advertised addresses. It must not wait for
        each of them to time out whenever the proxy closes a connection. The attempt continues in the
        background, so a distant server is ready when its turn comes again.
        """
        with anyio.move_on_after(_BOOTSTRAP_DELAY):
            if (direct := await self.relays.direct(advertised, lasting=lasting)) is not None:
                return direct
        address = next(address for address in self._addresses.ordered if address in self._bootstrap)
        connection = await self._pool.get(address, lasting=lasting)
        self._addresses.prefer(address)
        return connection

    # Metadata.

    async def discover(self) -> None:
        """Fetch the list of servers. Raises RpcError if none responds."""
        # A request that names no stream would list all of them. Name `__cursors`, because consumer groups
        # need its metadata anyway.
        await self.metadata([CURSORS_STREAM])

    async def metadata(
        self, streams: Sequence[str] = (), groups: Sequence[str] = (), timeout: float | None = None
    ) -> Metadata:
        """Fetch metadata and update the cache. Raises RpcError if no server responds."""
        request = api_pb2.FetchMetadataRequest(streams=names_of(streams), groups=names_of(groups))
        generation = self.streams.generation
        raw = await self.call("FetchMetadata", request.SerializeToString(), timeout or self._options.timeout)
        response = api_pb2.FetchMetadataResponse.FromString(raw)
        metadata = metadata_of(response)
        self.forwards = response.forwardsCalls
        self.streams.store(streams, metadata.streams, generation)
        self._update_brokers(metadata)
        return metadata

    async def takes_numbers(self) -> bool:
        """Return whether the cluster deduplicates messages by sequence number.

        A cluster enables deduplication permanently once all its servers support it. True is therefore cached
        forever, and False is rechecked periodically.
        """
        if (
            not self._takes_numbers
            and anyio.current_time() >= self._numbers_checked_at + _NUMBERS_RECHECK_INTERVAL
        ):
            with suppress(RpcError):  # the publish that follows reports the error
                await self.discover()
        return self._takes_numbers

    def _update_brokers(self, metadata: Metadata) -> None:
        self._takes_numbers = metadata.producer_numbers
        self._numbers_checked_at = anyio.current_time()
        self._brokers = metadata.brokers
        self.leaders.addresses = {name: broker.address for name, broker in metadata.brokers.items()}
        if len(metadata.brokers) == 1:
            # The cluster's only server has just responded at the current address, so ignore the address that
            # it advertises.
            return
        self._addresses.update([*self._bootstrap, *self.leaders.addresses.values()])

    def forget(self, stream: str) -> None:
        """Drop the cached metadata of a stream, because it is stale."""
        # Recheck support for sequence numbers, which a cluster may enable when its first stream is created.
        self._numbers_checked_at = -math.inf
        self.streams.drop(stream)

    def forget_after(self, error: BaseException, stream: str) -> None:
        """Drop the cached metadata of a stream after a call to one of its leaders has failed.

        A call that a proxy has sent to a silent server is repeated without a lookup in between. If the proxy
        takes its servers in turn, the lookup could use the working one each time, and leave the silent one.
        """
        if not isinstance(error, SilentCallError):
            self.forget(stream)

    async def stream(self, name: str, timeout: float | None = None) -> StreamInfo:
        """Return a stream's metadata, fetching it if it is not cached or has expired.

        Raises NotFoundError and RpcError.
        """
        info = self.streams.peek(name) and await self.streams.current(name)
        if info is None:
            info = (await self.metadata([name], timeout=timeout)).streams.get(name)
        if info is None:
            raise NotFoundError.of(Reason.STREAM_NOT_FOUND, f"there is no stream {name!r}")
        return info

    async def partition(
        self, stream: str, partition: int | bytes, timeout: float | None = None
    ) -> PartitionInfo:
        """Return a partition's metadata, even if it has expired: a call to the wrong leader corrects it.

        Here and below, `partition` may be a key of a keyed stream. Raises NotFoundError and RpcError.
        """
        info = self.streams.peek(stream)
        if info is None or _number_of(partition, info) not in info.partitions:  # it may have been added since
            if info is not None:
                self.forget(stream)
            info = await self.stream(stream, timeout)
        number = _number_of(partition, info)
        if number not in info.partitions:
            text = f"stream {stream!r} has no partition {number}"
            raise NotFoundError.of(Reason.PARTITION_NOT_FOUND, text)
        return info.partitions[number]

    # Calls for one server.

    async def server(self, server: str, *, lasting: bool = False) -> GrpcClientConnection:
        """Return a connection to the server whose id is `server`.

        Raises UnavailableError if it is unknown or unreachable.
        """
        broker = self._brokers.get(server)
        if broker is None:
            self._distrust_metadata()
            raise UnavailableError.of(Reason.UNAVAILABLE, f"server {server!r} is not known")
        address = self._address_of(broker)
        if self._can_forward(address):
            if (direct := await self.relays.direct(address, lasting=lasting)) is not None:
                return direct
            return await self.relays.through((await self.any_connection()).address, server, lasting=lasting)
        try:
            return await self._pool.get(address, lasting=lasting)
        except TlsError:
            raise
        except UnavailableError as error:
            self._distrust_metadata()
            if address in self._bootstrap:
                raise
            raise error.reworded(
                UnreachableServerError,
                f"{error.message}. Start server {server}; if it runs, clients cannot reach it at this "
                "address: set `host` and `port` in its configuration",
                may_have_run=error.may_have_run,
            ) from error

    def _address_of(self, broker: Broker) -> str:
        return self._current_address() if len(self._brokers) == 1 else broker.address

    def _leader_if_open(self, stream: str, partition: int | bytes) -> GrpcClientConnection | None:
        """Return the connection of `leader` if it is known, direct and already open, and otherwise None."""
        info = self.streams.peek(stream)
        partition_info = info and info.partitions.get(_number_of(partition, info))
        broker = partition_info and self._brokers.get(partition_info.leader)
        return self._pool.get_if_open(self._address_of(broker)) if broker else None

    def _can_forward(self, address: str) -> bool:
        """Return whether calls can be forwarded by another server if `address` is unreachable.

        Bootstrap addresses are assumed to be routable, so a failure there means that the server is down.
        """
        return self.forwards and len(self._brokers) > 1 and address not in self._bootstrap

    async def leader(
        self, stream: str, partition: int | bytes, *, replica: bool = False, lasting: bool = False
    ) -> GrpcClientConnection:
        """Return a connection to a partition's leader or, with `replica`, to any in-sync replica.

        Raises:
            NotFoundError: The partition does not exist.
            UnavailableError: The leader is unknown or unreachable.
        """
        info = await self.partition(stream, partition)
        server = info.leader
        if replica:
            servers = [name for name in info.isr if name in self._brokers]
            server = random.choice(servers) if servers else info.leader  # noqa: S311
            # Calls can be forwarded only to the leader, so use the leader if this replica is unreachable.
            address = self._brokers[server].address if servers else ""
            if servers and self._can_forward(address):
                if (direct := await self.relays.direct(address, lasting=lasting)) is not None:
                    return direct
                server = info.leader
        if not server:
            self._distrust_metadata()
            raise NoLeaderError.of(
                Reason.NO_LEADER,
                f"partition {info.id} of stream {stream!r} has no leader: start the servers that have its "
                f"replicas ({', '.join(info.replicas)}). If they are all running and none is elected, "
                "`liftbridge cluster elect STREAM --unclean` elects one that may lack messages",
            )
        return await self.server(server, lasting=lasting)

    async def call_leader(
        self,
        method: str,
        request: bytes,
        stream: str | None,
        partition: int | bytes,
        timeout: float,
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> bytes:
        """Send a call to a partition's leader, and retry if the leader has changed.

        Without `stream`, any server will do. Raises NotFoundError for an unknown partition, and otherwise
        the RpcError of the last attempt.
        """
        retries = RetryBudget(timeout, self._options.retry_pause, self.tasks.now())
        left = timeout
        cut_off = False
        may_try_another = stream is None and len(self._brokers) > 1
        last: RpcError | None = None
        while True:
            try:
                connection = (
                    self.connection_if_open() if stream is None else self._leader_if_open(stream, partition)
                )
                if connection is None:  # only this case pays for a cancel scope
                    with anyio.fail_after(left):
                        connection = await (
                            self.any_connection() if stream is None else self.leader(stream, partition)
                        )
                    left = retries.left
                response = await connection.unary(method, request, left, metadata, retries=retries.count)
            except TlsError:
                raise
            except RpcError as error:
                if stream is not None:
                    self.forget_after(error, stream)
                error.cut_off = cut_off
                if isinstance(error, DeadlineExceededError) and last is not None:
                    raise last from None  # the previous error is more informative than a timeout
                has_moved = (
                    error.code is StatusCode.FAILED_PRECONDITION and error.reason != Reason.PARTITION_PAUSED
                )
                if error.reason == Reason.NO_CONTROLLER and may_try_another:
                    self.prefer_another()
                    may_try_another = False
                elif error.code is StatusCode.UNAVAILABLE or (has_moved and stream is not None):
                    cut_off = cut_off or error.may_have_run
                else:
                    raise
                # A missing majority is the cause if the other servers cannot be reached.
                if not (
                    last and last.reason == Reason.NO_CONTROLLER and error.reason == Reason.CONNECT_FAILED
                ):
                    last = error
            except TimeoutError:
                if last is None:
                    text = f"no server answered in {timeout:g} s"
                    last = DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, text)
                raise last from None
            else:
                if method == "FetchMetadata":
                    self._metadata_source = connection
                return response
            if not await retries.wait():
                raise last
            report(self._options.on_retry, method, last)
            left = retries.left


def _number_of(partition: int | bytes, stream: StreamInfo) -> int:
    return partition_of_key(partition, len(stream.partitions)) if isinstance(partition, bytes) else partition


@asynccontextmanager
async def open_router(
    addresses: Sequence[str],
    tls: ssl.SSLContext | None,
    credentials: AuthTokenProvider | None,
    options: Options,
    known: Sequence[str] = (),
) -> AsyncIterator[RpcRouter]:
    """Open a router whose connections close with the block. Another task may exit the block.

    `known` has the addresses that an earlier router would try, in their order. Unlike `addresses`, they may
    be unreachable from here. Raises ValueError for an address that is not of the form host:port.
    """
    async with BackgroundTaskGroup() as tasks:
        pool = ConnectionPool(tasks, tls, options, credentials)
        router = RpcRouter(addresses, pool, options, known)
        try:
            yield router
        finally:
            router.leaders.close()
            router.relays.close()
            pool.close()
