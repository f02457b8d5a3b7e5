"""The network between the processes of a run, and its faults.

No port is opened. Each connection consists of two AF_UNIX socket pairs with a relay between them, which
delays the data or holds it back.

Invariants:
- As with TCP, a connection delivers its bytes in order, and what a cut has held back arrives after `heal`.
- Opening a connection needs both directions.
- The network keeps working while a process is paused.
"""

from __future__ import annotations

import errno
import itertools
import math
import os
import socket
from contextlib import suppress
from types import SimpleNamespace

import trio

from virtual_cluster.world import CURRENT, Changes, Process, world

HOST = "127.0.0.1"  # only a name in the virtual network
PORTS = {"nats-s": 4222, "nats-m": 4223}
PORTS |= {f"s{number}": 9000 + number for number in range(1, 10)}
PORTS |= {f"m{number}": 9100 + number for number in range(1, 10)}
NETWORK_DELAY = (0.0001, 0.001)  # seconds, in one direction


class AddressedSocket(socket.socket):
    """One end of a socket pair that reports the addresses of a TCP connection."""

    family = socket.AF_INET
    ports = (0, 0)

    def getsockname(self) -> tuple[str, int]:
        return HOST, self.ports[0]

    def getpeername(self) -> tuple[str, int]:
        return HOST, self.ports[1]


def as_stream(sock: AddressedSocket) -> trio.SocketStream:
    plain = socket.socket(fileno=sock.fileno())  # Trio accepts no subclass, so swap it in afterwards
    wrapped = trio.socket.from_stdlib_socket(plain)
    plain.detach()
    wrapped._sock = sock
    return trio.SocketStream(wrapped)


class Listener(trio.abc.Listener):
    def __init__(self, owner: Process, port: int) -> None:
        self.owner = owner
        self.is_open = True
        self.socket = SimpleNamespace(getsockname=lambda: (HOST, port))
        self.backlog, self._accepted = trio.open_memory_channel(math.inf)

    async def accept(self) -> trio.SocketStream:
        return as_stream(await self._accepted.receive())

    async def aclose(self) -> None:
        self.is_open = False
        with suppress(trio.WouldBlock):
            while True:
                self._accepted.receive_nowait().close()


class Network:
    """Connects processes, which it knows by their names."""

    def __init__(self, tasks: trio.Nursery) -> None:
        self._tasks = tasks
        self._listeners: dict[int, Listener] = {}
        self._ports = itertools.count(30000)
        self._cuts: set[tuple[str, str]] = set()
        self._refused: set[tuple[str, str]] = set()
        self._relays: dict[trio.CancelScope, tuple[str, str]] = {}
        self._forgotten: set[trio.CancelScope] = set()
        self._healed = Changes()

    def cut(self, one: str, *others: str) -> None:
        """Let nothing pass between `one` and `others`, without telling either side."""
        world.log(f"cut {one} from {', '.join(others)}")
        self._cuts.update(pair for other in others for pair in ((one, other), (other, one)))

    def cut_one_way(self, source: str, target: str) -> None:
        """Let nothing pass from `source` to `target`. Open connections still carry data the other way."""
        world.log(f"cut the way from {source} to {target}")
        self._cuts.add((source, target))

    def refuse(self, source: str, target: str) -> None:
        """Close the connections that `source` has opened to `target`, and refuse new ones."""
        world.log(f"refuse {source} at {target}")
        self._refused.add((source, target))
        for scope, pair in self._relays.items():
            if pair == (source, target):
                scope.cancel()

    def forget(self, source: str, target: str) -> None:
        """Act like a NAT gateway that forgets the open connections of `source` to `target`. New ones work."""
        world.log(f"forget the connections of {source} to {target}")
        self._forgotten.update(scope for scope, pair in self._relays.items() if pair == (source, target))

    def heal(self, one: str | None = None, *others: str) -> None:
        """End all faults, or those of `one`, or those between `one` and `others`."""
        world.log(f"heal {one or 'the network'}{' and ' if others else ''}{', '.join(others)}")

        def stays(pair: tuple[str, str]) -> bool:
            return one is not None and (one not in pair or (bool(others) and not set(pair) & set(others)))

        self._cuts = set(filter(stays, self._cuts))
        self._refused = set(filter(stays, self._refused))
        self._healed.announce()

    def listen(self, port: int) -> Listener:
        self._listeners[port] = listener = Listener(CURRENT.get(), port)
        return listener

    async def connect(self, port: int) -> AddressedSocket:
        source = CURRENT.get()
        name = next((name for name, known in PORTS.items() if known == port), "")
        await self._travel(source.name, name)
        await self._travel(name, source.name)
        listener = self._listeners.get(port)
        listens = listener is not None and listener.is_open and listener.owner.alive
        if not (listens and source.alive) or (source.name, name) in self._refused:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        own_port = next(self._ports)
        near, near_relay = self._pair(source, own_port, port)
        far, far_relay = self._pair(listener.owner, port, own_port)
        listener.backlog.send_nowait(far)
        self._relays[scope := trio.CancelScope()] = source.name, name
        self._tasks.start_soon(self._relay, scope, own_port, near_relay, far_relay)
        return near

    def _pair(self, owner: Process, *ports: int) -> tuple[AddressedSocket, socket.socket]:
        plain, relay = socket.socketpair()
        end = AddressedSocket(fileno=plain.detach())
        end.ports = ports
        end.setblocking(False)
        relay.setblocking(False)
        owner.sockets.append(end)
        return end, relay

    async def _travel(self, source: str, target: str) -> None:
        await trio.sleep(world.delays.uniform(*NETWORK_DELAY))
        while (source, target) in self._cuts:
            await self._healed.wait()

    async def _relay(
        self, scope: trio.CancelScope, port: int, near: socket.socket, far: socket.socket
    ) -> None:
        CURRENT.set(None)
        source, target = self._relays[scope]
        try:
            with near, far, scope:
                async with trio.open_nursery() as directions:
                    directions.start_soon(self._pump, scope, near, far, source, target, port)
                    directions.start_soon(self._pump, scope, far, near, target, source, port)
        finally:
            del self._relays[scope]

    async def _pump(
        self,
        relay: trio.CancelScope,
        read: socket.socket,
        write: socket.socket,
        source: str,
        target: str,
        port: int,
    ) -> None:
        with suppress(OSError):
            while True:
                await trio.lowlevel.wait_readable(read)
                await self._travel(source, target)
                if relay in self._forgotten:
                    await trio.sleep_forever()
                if not (data := read.recv(65536)):
                    break
                world.note_traffic(f"{source}>{target} #{port}", data)
                while data:
                    try:
                        data = data[write.send(data) :]
                    except BlockingIOError:  # noqa: PERF203
                        await trio.lowlevel.wait_writable(write)
        for sock, how in ((write, socket.SHUT_WR), (read, socket.SHUT_RD)):
            with suppress(OSError):
                sock.shutdown(how)
