"""TCP proxies in front of servers and NATS, which block, delay and reset their connections.

Each server advertises the port of its proxy, and reaches NATS through a dedicated proxy. Each ordered pair
of processes has a `Way` that applies to all their connections, so a link can be cut in only one direction.
All connections come from one address, so the proxy identifies a peer by the owner of its socket in /proc,
which needs Linux.

A cut buffers the bytes and delivers them afterwards, as TCP would retransmit lost packets. A way that
swallows bytes discards them, so its connections are reset when the fault ends.
A silenced connection loses everything in both directions, even its closing, while new connections work.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import Awaitable, Callable
from typing import TypeVar

from .socket_owners import SocketOwners

Address = tuple[str, int]
T = TypeVar("T")

CHUNK_BYTES = 65536
# The chunks in flight in one direction of a connection, before backpressure blocks the sender.
ON_THEIR_WAY = 64
RESET = struct.pack("ii", 1, 0)


class Way:
    """One direction of a link. Only `Proxies` may change it.

    Attributes:
        open: whether bytes are forwarded.
        swallows: whether bytes are read and discarded.
        refuses: new connections are reset.
        delay: the latency in seconds.
        rate: bytes per second, or 0 for no limit.
        passed: bytes that have arrived.
        lost: bytes that were swallowed.
    """

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.open.set()
        self.swallows = False
        self.refuses = False
        self.delay = 0.0
        self.rate = 0
        self.passed = 0
        self.lost = 0


class _Connection:
    """A connection through a proxy: two pumps."""

    def __init__(self, source: str, target: str, writer: asyncio.StreamWriter) -> None:
        self.ends = {source, target}
        self.broken = False  # bytes of it were swallowed
        self.silent = False
        self.was_reset = asyncio.Event()
        self._writers = [writer]

    def add(self, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)

    def reset(self) -> None:
        """Abort the connection with RST."""
        self.was_reset.set()
        for writer in self._writers:
            sock = writer.get_extra_info("socket")
            if sock is not None and sock.fileno() != -1:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            writer.transport.abort()


class Proxies:
    """All proxies, in a thread of their own; a context manager.

    `pids` gives the process id for each name. Any other process is called "client".
    """

    def __init__(self, pids: Callable[[], dict[str, int]]) -> None:
        self._owners = SocketOwners(pids)
        self._ways: dict[tuple[str, str], Way] = {}
        self._connections: set[_Connection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._listeners: list[asyncio.Server] = []
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Proxies:
        self._thread.start()
        return self

    def __exit__(self, *args: object) -> None:
        self._call(self._end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    # -- interface for tests

    def listen(self, target: str, upstream: Callable[[], Address | None], source: str | None = None) -> int:
        """Start a proxy in front of `target`, and return its port.

        `upstream` returns the target's address or None. If given, `source` names every connecting peer.
        """
        return self._call(self._listen(target, upstream, source))

    def cut(self, source: str, target: str) -> None:
        """Hold back the traffic in one direction until it is healed."""
        self._call(self._change(source, target, lambda way: way.open.clear()))

    def slow(self, source: str, target: str, *, delay: float = 0.0, rate: int = 0) -> None:
        """Add latency in seconds, and limit the rate in bytes per second."""

        def change(way: Way) -> None:
            way.delay, way.rate = delay, rate

        self._call(self._change(source, target, change))

    def swallow(self, source: str, target: str) -> None:
        """Discard the traffic in one direction, which leaves the connections half open."""

        def change(way: Way) -> None:
            way.swallows = True

        self._call(self._change(source, target, change))

    def refuse(self, source: str, target: str) -> None:
        """Reset the connections between two, and each new one that `source` opens."""

        def change(way: Way) -> None:
            way.refuses = True

        self._call(self._change(source, target, change))
        self.reset(source, target)

    def silence(self, one: str, other: str) -> None:
        """Make the open connections between two lose everything, until `heal` resets them."""
        self._call(self._silence({one, other}))

    def reset(self, one: str, other: str) -> int:
        """Reset the connections between two; returns how many there were."""
        return self._call(self._reset({one, other}))

    def heal(self, source: str, target: str) -> None:
        """Remove the faults of one direction."""
        self._call(self._heal(source, target))

    def heal_all(self) -> None:
        """Remove the faults of all links."""
        for source, target in list(self._ways):
            self.heal(source, target)

    def passed(self, source: str, target: str) -> int:
        """Bytes that have arrived from one at the other."""
        return self._call(self._look(source, target)).passed

    def lost(self, source: str, target: str) -> int:
        """Bytes from one to the other that were swallowed."""
        return self._call(self._look(source, target)).lost

    # -- in the thread

    def _call(self, work: Awaitable[T]) -> T:
        return asyncio.run_coroutine_threadsafe(_awaited(work), self._loop).result(30)

    async def _listen(self, target: str, upstream: Callable[[], Address | None], source: str | None) -> int:
        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._tasks.add(task)
            try:
                await self._serve(reader, writer, target, upstream, source)
            except (asyncio.CancelledError, OSError):
                pass  # the proxies end, or one of the two ends did
            finally:
                self._tasks.discard(task)
                writer.transport.abort()

        listener = await asyncio.start_server(accept, "127.0.0.1", 0)
        self._listeners.append(listener)
        port: int = listener.sockets[0].getsockname()[1]
        return port

    async def _serve(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        target: str,
        upstream: Callable[[], Address | None],
        source: str | None,
    ) -> None:
        if source is None:
            ports = writer.get_extra_info("peername")[1], writer.get_extra_info("sockname")[1]
            source = await self._owners.find(*ports)
        connection = _Connection(source, target, writer)
        self._connections.add(connection)
        there, back = self._way(source, target), self._way(target, source)
        try:
            # Act like a lost SYN or SYN-ACK: the connection is not established yet.
            await there.open.wait()
            await back.open.wait()
            address = await asyncio.to_thread(upstream)  # it may ask another process
            if address is None or there.refuses:
                raise ConnectionRefusedError
            upstream_reader, upstream_writer = await asyncio.open_connection(*address)
            connection.add(upstream_writer)
            pumps = [
                asyncio.ensure_future(_pump(reader, upstream_writer, there, connection)),
                asyncio.ensure_future(_pump(upstream_reader, writer, back, connection)),
            ]
            try:
                with contextlib.suppress(OSError):
                    await asyncio.gather(*pumps)
                if connection.silent:  # the other end must not learn that this one has closed
                    await connection.was_reset.wait()
            finally:
                for pump in pumps:  # one that broke leaves the other one behind
                    pump.cancel()
                await asyncio.wait(pumps)
        finally:
            connection.reset()
            self._connections.discard(connection)

    def _way(self, source: str, target: str) -> Way:
        return self._ways.setdefault((source, target), Way())

    async def _look(self, source: str, target: str) -> Way:
        return self._way(source, target)

    async def _change(self, source: str, target: str, change: Callable[[Way], None]) -> None:
        change(self._way(source, target))

    async def _reset(self, ends: set[str]) -> int:
        found = [each for each in self._connections if each.ends == ends]
        for connection in found:
            connection.reset()
        return len(found)

    async def _silence(self, ends: set[str]) -> None:
        for connection in self._connections:
            if connection.ends == ends:
                connection.silent = connection.broken = True

    async def _heal(self, source: str, target: str) -> None:
        way = self._way(source, target)
        way.swallows, way.refuses, way.delay, way.rate = False, False, 0.0, 0
        for connection in [each for each in self._connections if each.ends == {source, target}]:
            if connection.broken:
                connection.reset()
        way.open.set()

    async def _end(self) -> None:
        for listener in self._listeners:
            listener.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _awaited(work: Awaitable[T]) -> T:
    return await work


async def _pump(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way: Way, connection: _Connection
) -> None:
    """Forward bytes in one direction until the end of the stream."""
    queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(ON_THEIR_WAY)
    deliver = asyncio.ensure_future(_deliver(queue, writer, way, connection))
    loop = asyncio.get_running_loop()
    try:
        while True:
            data = await reader.read(CHUNK_BYTES)
            chunk = loop.time() + way.delay, data
            if queue.full():
                putting = asyncio.ensure_future(queue.put(chunk))
                await asyncio.wait({putting, deliver}, return_when=asyncio.FIRST_COMPLETED)
                putting.cancel()
            else:
                queue.put_nowait(chunk)
            if not data or deliver.done():
                break
        await deliver
    finally:
        deliver.cancel()
        await asyncio.wait({deliver})


async def _deliver(
    queue: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter, way: Way, connection: _Connection
) -> None:
    loop = asyncio.get_running_loop()
    while True:
        due, data = await queue.get()
        if (delay := due - loop.time()) > 0:
            await asyncio.sleep(delay)
        if way.rate:
            await asyncio.sleep(len(data) / way.rate)
        await way.open.wait()
        if way.swallows or connection.silent:
            connection.broken = True
            way.lost += len(data)
            if not data:
                return
            continue
        if not data:
            with contextlib.suppress(OSError):
                writer.write_eof()
            return
        writer.write(data)
        await writer.drain()
        way.passed += len(data)
