"""Chooses the server for a call, and decides when to repeat the call.

There are three kinds of calls: those for any server, those for the leader of a partition, and those for a
server with a certain id. The client keeps what it knows about the cluster until a call shows that it is
outdated. Calls for a server whose advertised address is unreachable go through another one (`relays.py`).

Invariants: a call is repeated only after UNAVAILABLE or, for a leader, FAILED_PRECONDITION. Every call has a
deadline, which covers all its attempts. If all fail, the error is that of the last attempt.
"""

from __future__ import annotations

import math
import random
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import TypeVar

import anyio

from liftbridge.client._connections.connection import NO_METADATA, Connection, split_address
from liftbridge.client._connections.credentials import Credentials
from liftbridge.client._connections.leaders import Leaders
from liftbridge.client._connections.pool import Pool
from liftbridge.client._connections.relays import Relays
from liftbridge.client._util.background import Background, protected
from liftbridge.client.errors import (
    DeadlineExceededError,
    LiftbridgeError,
    NotFoundError,
    RpcError,
    StatusCode,
    TlsError,
    UnavailableError,
    UnreachableServerError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Metadata, PartitionInfo, StreamInfo, metadata_of, names_of
from liftbridge.proto import api_pb2
from liftbridge.util.user_text import composition_hint

CURSORS = "__cursors"
"""The stream that stores the cursors."""

_T = TypeVar("_T")
_LONGEST_PAUSE = 1.0
_LONGEST_DOUBT = 1.0
_HEAD_START = 0.25  # seconds for an address from the metadata, before those of the program are tried as well


class Pauses:
    """The time left for attempts, and the pauses between them."""

    def __init__(self, timeout: float, pause: float, began: float | None = None) -> None:
        self._deadline = (anyio.current_time() if began is None else began) + timeout
        self._pause = pause

    @property
    def left(self) -> float:
        """Seconds until the deadline; never less than a millisecond, so that it can be a time-out."""
        return max(self._deadline - anyio.current_time(), 0.001)

    async def wait(self) -> bool:
        """Wait before the next attempt; False if there is no time for one."""
        pause = self._pause * random.uniform(0.8, 1.2)  # noqa: S311  # spreads clients, hides nothing
        self._pause = min(2 * self._pause, _LONGEST_PAUSE)
        if anyio.current_time() + pause >= self._deadline:
            return False
        await anyio.sleep(pause)
        return True


class NoLeaderError(UnavailableError):
    """No server leads a partition now."""

    advice = ""


class Router:
    """Finds servers and sends them calls."""

    def __init__(self, bootstrap: Sequence[str], pool: Pool, options: Options) -> None:
        for address in bootstrap:
            split_address(address)
        if not bootstrap:
            raise ValueError("a client needs the address of a server, host:port")
        self._bootstrap = list(bootstrap)
        self._pool = pool
        self._options = options
        self._known = Metadata({}, {})
        self._addresses = list(bootstrap)
        self._next = 0
        self._takes_numbers = False
        self._forwards = False  # whether the server that has answered last forwards calls
        self.relays = Relays(pool, options)
        self._asked = -math.inf  # when the servers were asked last whether they do
        self.leaders = Leaders(pool, options, self.call)
        """The shortcuts for publishes."""

    @property
    def tasks(self) -> Background:
        """Where the tasks of the client run."""
        return self._pool.tasks

    def another(self) -> AbstractAsyncContextManager[Router]:
        """A router with connections of its own to the same servers, for another event loop."""
        first = self._next % len(self._addresses)
        addresses = self._addresses[first:] + self._addresses[:first]
        credentials = self._pool.credentials
        if credentials is not None:
            credentials = credentials.for_another_loop()
        return open_router(addresses, self._pool.tls, credentials, self._options)

    @property
    def renews_token(self) -> bool:
        """Whether the client may get another token when a server refuses the one it has."""
        return self._pool.credentials is not None and self._pool.credentials.renewable

    def note_refusal(self, token: str) -> None:
        """A server has refused a token: ask for another one."""
        if self._pool.credentials is not None:
            self._pool.credentials.note_refusal(token)

    # General calls.

    async def call(self, method: str, request: bytes, timeout: float) -> bytes:
        """Make a call that any server answers, at another one after UNAVAILABLE.

        Raises RpcError, whose `cut_off` tells of the attempts before the last.
        """

        async def attempt(left: float) -> bytes:
            connection = await self.any_connection()
            return await connection.unary(method, request, left)

        return await self._repeat(attempt, timeout, (StatusCode.UNAVAILABLE,))

    def _any(self) -> str:
        """The next address: what failed is not asked twice in a row if there is another."""
        return self._addresses[self._next % len(self._addresses)]

    def prefer_another(self) -> None:
        """The server that general calls go to does not answer: try the next one."""
        self._next += 1

    def leader_failed(self, connection: Connection) -> None:
        """A connection from `leaders` has brought no ack: try another server."""
        self.leaders.failed(connection.address)
        if connection.address == self._any():
            self.prefer_another()

    async def find_first(self) -> None:
        """Let general calls begin with the first server that can be reached now.

        Raises UnavailableError of the last attempt, when each was tried once.
        """
        for attempts_left in reversed(range(len(self._addresses))):
            try:
                await self.any_connection()
            except UnavailableError:
                if not attempts_left:
                    raise
                self.prefer_another()
            else:
                return

    def connection_at_hand(self) -> Connection | None:
        """As `any_connection`, but None if it has to be opened."""
        return self._pool.at_hand(self._any())

    async def any_connection(self) -> Connection:
        """A connection to the server that general calls go to.

        Raises UnavailableError; call `prefer_another` before the next attempt.
        """
        address = self._any()
        if address not in self._bootstrap and self._pool.at_hand(address) is None:
            return await self._first_connection(address)
        return await self._pool.get(address)

    async def _first_connection(self, advertised: str) -> Connection:
        """Connect to an address from the metadata, or to one of the program if that is faster.

        A client behind a proxy may get no answer at all from the advertised addresses. It must not wait for
        each of them when the proxy has cut a connection.
        """
        outcomes: list[Connection | LiftbridgeError] = []
        refusals: list[TlsError] = []

        async def attempt(address: str, delay: float) -> None:
            await anyio.sleep(delay)
            try:
                outcomes.append(await self._pool.get(address))
            except LiftbridgeError as error:
                if address != advertised:
                    return
                if isinstance(error, TlsError):  # the client's certificates may be meant for the proxy only
                    refusals.append(error)
                    return
                outcomes.append(error)
            tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            for place, address in enumerate([advertised, *self._bootstrap]):
                tasks.start_soon(protected(attempt), address, place * _HEAD_START)
        first = (outcomes or refusals)[0]
        if isinstance(first, LiftbridgeError):
            raise first
        if first.address in self._addresses:
            self._next = self._addresses.index(first.address)
        return first

    async def _repeat(
        self, attempt: Callable[[float], Awaitable[_T]], timeout: float, codes: Sequence[StatusCode]
    ) -> _T:
        pauses = Pauses(timeout, self._options.retry_pause)
        cut_off = False
        last: RpcError | None = None
        while True:
            try:
                with anyio.fail_after(pauses.left):
                    return await attempt(pauses.left)
            except TlsError:
                raise
            except RpcError as error:
                error.cut_off = cut_off
                if isinstance(error, DeadlineExceededError) and last is not None:
                    raise last from None  # it says more than that the time is over
                if error.code not in codes:
                    raise
                cut_off = cut_off or error.may_have_run
                last = error
            except TimeoutError:
                if last is None:
                    text = f"no server answered in {timeout:g} s"
                    last = DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, text)
                raise last from None
            self.prefer_another()
            if not await pauses.wait():
                raise last

    # Metadata.

    async def discover(self) -> None:
        """Ask for the servers of the cluster. Raises RpcError when none answers."""
        # With one stream, which groups need as well: without a name, the answer has all streams.
        await self.metadata([CURSORS])

    async def metadata(
        self, streams: Sequence[str] = (), groups: Sequence[str] = (), timeout: float | None = None
    ) -> Metadata:
        """Ask for metadata and remember what it says. Raises RpcError when no server answers."""
        request = api_pb2.FetchMetadataRequest(streams=names_of(streams), groups=names_of(groups))
        raw = await self.call("FetchMetadata", request.SerializeToString(), timeout or self._options.timeout)
        response = api_pb2.FetchMetadataResponse.FromString(raw)
        found, self._forwards = metadata_of(response), response.forwardsCalls
        self._remember(found, set(streams))
        return found

    async def takes_numbers(self) -> bool:
        """Whether servers store a numbered message once (`numbering.py`). A cluster begins with that when all
        servers know it, and never ends. So a negative answer holds for a short time only."""
        if not self._takes_numbers and anyio.current_time() >= self._asked + _LONGEST_DOUBT:
            with suppress(RpcError):  # the call for which this is asked tells what is wrong
                await self.discover()
        return self._takes_numbers

    def _remember(self, found: Metadata, asked: set[str]) -> None:
        self._takes_numbers = found.producer_numbers
        self._asked = anyio.current_time()
        streams = dict(found.streams)
        if asked:
            streams = {
                **{name: info for name, info in self._known.streams.items() if name not in asked},
                **streams,
            }
        self._known = Metadata(found.brokers, streams)
        self.leaders.alone = len(found.brokers) == 1
        if len(found.brokers) == 1:
            # It is the one that answered, so the address that worked is kept, whatever it advertises.
            return
        addresses = [broker.address for broker in found.brokers.values()]
        current = self._any()
        self._addresses = [*self._bootstrap, *(a for a in addresses if a not in self._bootstrap)]
        if current in self._addresses:
            self._next = self._addresses.index(current)

    def forget(self, stream: str) -> None:
        """What is known of a stream has proved wrong, or has changed."""
        self._asked = -math.inf  # the first stream of a cluster may have changed what servers take
        self.leaders.forget(stream)
        self._known = Metadata(
            self._known.brokers, {name: info for name, info in self._known.streams.items() if name != stream}
        )

    async def stream(self, name: str, timeout: float | None = None) -> StreamInfo:
        """What is known of a stream, asked for if nothing is. Raises NotFoundError and RpcError."""
        info = self._known.streams.get(name)
        if info is None:
            info = (await self.metadata([name], timeout=timeout)).streams.get(name)
        if info is None:
            hint = composition_hint(name)
            raise NotFoundError(StatusCode.NOT_FOUND, f"there is no stream {name!r}{hint and f': {hint}'}")
        return info

    async def partition(self, stream: str, partition: int, timeout: float | None = None) -> PartitionInfo:
        """As `stream`, for one partition of it."""
        info = await self.stream(stream, timeout)
        if partition not in info.partitions:
            # The server may have been told of it after us.
            self.forget(stream)
            info = await self.stream(stream, timeout)
        if partition not in info.partitions:
            text = f"stream {stream!r} has no partition {partition}"
            raise NotFoundError(StatusCode.NOT_FOUND, text)
        return info.partitions[partition]

    # Calls for one server.

    async def server(self, server: str, *, lasting: bool = False) -> Connection:
        """A connection for the calls of a server, by its id. `lasting` is for a call that does not end soon.

        Raises UnavailableError when it is not known or cannot be reached.
        """
        broker = self._known.brokers.get(server)
        if broker is None:
            raise UnavailableError(StatusCode.UNAVAILABLE, f"server {server!r} is not known")
        address = self._any() if len(self._known.brokers) == 1 else broker.address
        if self._has_alternative(address):
            if (direct := await self.relays.direct(address, lasting=lasting)) is not None:
                return direct
            return await self.relays.through((await self.any_connection()).address, server, lasting=lasting)
        try:
            return await self._pool.get(address, lasting=lasting)
        except TlsError:
            raise
        except UnavailableError as error:
            if address in self._bootstrap:
                raise
            raise UnreachableServerError(
                error.code,
                f"{error.message}. Start server {server}; if it runs, clients cannot reach it at this "
                "address: set `host` and `port` in its configuration",
                may_have_run=error.may_have_run,
            ) from error

    def _has_alternative(self, address: str) -> bool:
        """Whether calls go through another server if an address is unreachable. The addresses of the program
        are meant to be reachable, so that their servers are down then."""
        return self._forwards and len(self._known.brokers) > 1 and address not in self._bootstrap

    async def leader(
        self, stream: str, partition: int, *, replica: bool = False, lasting: bool = False
    ) -> Connection:
        """A connection to the leader of a partition, or with `replica` to any in-sync replica.

        `lasting` is for a call that does not end soon.

        Raises:
            NotFoundError: there is no such partition.
            UnavailableError: it is not known or cannot be reached.
        """
        info = await self.partition(stream, partition)
        server = info.leader
        if replica:
            servers = [name for name in info.isr if name in self._known.brokers]
            server = random.choice(servers) if servers else info.leader  # noqa: S311
            # Servers forward calls only to the leader.
            address = self._known.brokers[server].address if servers else ""
            if servers and self._has_alternative(address):
                if (direct := await self.relays.direct(address, lasting=lasting)) is not None:
                    return direct
                server = info.leader
        if not server:
            raise NoLeaderError(
                StatusCode.UNAVAILABLE,
                f"partition {partition} of stream {stream!r} has no leader: start the servers that have its "
                f"replicas ({', '.join(info.replicas)})",
            )
        return await self.server(server, lasting=lasting)

    async def call_leader(
        self,
        method: str,
        request: bytes,
        stream: str,
        partition: int,
        timeout: float,
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> bytes:
        """Make a call that the leader of a partition answers; looks it up again when it is another.

        Raises NotFoundError for an unknown partition, and RpcError as the last attempt said.
        """

        async def attempt(left: float) -> bytes:
            try:
                connection = await self.leader(stream, partition)
                return await connection.unary(method, request, left, metadata)
            except LiftbridgeError:
                self.forget(stream)
                raise

        return await self._repeat(attempt, timeout, (StatusCode.UNAVAILABLE, StatusCode.FAILED_PRECONDITION))


@asynccontextmanager
async def open_router(
    addresses: Sequence[str], tls: ssl.SSLContext | None, credentials: Credentials | None, options: Options
) -> AsyncIterator[Router]:
    """A router with its connections, which end with the block. It may be left by another task.

    Raises ValueError for an address that is not of the form host:port.
    """
    async with Background() as tasks:
        pool = Pool(tasks, tls, options, credentials)
        router = Router(addresses, pool, options)
        try:
            yield router
        finally:
            router.leaders.close()
            router.relays.close()
            pool.close()
