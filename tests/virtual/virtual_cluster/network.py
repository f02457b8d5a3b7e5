"""The network between the processes of a run, and its faults.

A connection has a socket pair at each end (`sockets.py`). The network copies the data between them, after a
delay, and holds it back during a cut. It uses timers, which cost less than tasks.

A link with a limited rate sends one packet of each of its connections in turn, as TCP roughly does. It has no
losses and no slow start. What waits for it stands for the senders' socket buffers.

Invariants:
- As with TCP, a connection delivers its bytes in order, and what a cut has held back arrives after `heal`.
- Opening a connection needs both directions.
- The network keeps working while a process is paused.
"""

from __future__ import annotations

import _socket
import errno
import itertools
import math
import select
import socket
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from virtual_cluster.sockets import BUFFER_BYTES, HOST, VirtualSocket
from virtual_cluster.world import TICK, world

PORTS = {"nats-s": 4222, "nats-m": 4223, "nats-s2": 4224, "nats-s3": 4225}
PORTS |= {f"s{number}": 9000 + number for number in range(1, 10)}
PORTS |= {f"m{number}": 9100 + number for number in range(1, 10)}
PACKET_BYTES = 16384  # on a link with a limited rate
PACKET_SECONDS = 0.002  # a fast link sends larger packets, which take this long, to save timers
SOCKET_BUFFER_BYTES = 4 << 20  # the most that Linux gives a sender by default
MAX_DELAYED_BYTES = 32 << 20  # in flight and in the receiver's socket buffer
FULL_BUFFER_RETRY = 0.01  # seconds
FORGOTTEN_SECONDS = 3  # until servers have replaced the connections that were forgotten
_READABLE_ONCE = select.EPOLLIN | select.EPOLLONESHOT

Route = tuple[str, str]  # the names of the sender and the receiver


def as_stream(sock: VirtualSocket) -> trio.SocketStream:
    return trio.SocketStream(trio.socket.from_stdlib_socket(sock))


def _shut_down(sock: _socket.socket, how: int = socket.SHUT_RDWR) -> None:
    with suppress(OSError):
        sock.shutdown(how)


class _Direction:
    """One direction of a connection. `opener` tells whether its sender has opened the connection."""

    reverse: _Direction
    ports: tuple[int, int]  # of the sender and the receiver

    def __init__(
        self, route: Route, port: int, read: _socket.socket, write: _socket.socket, opener: bool
    ) -> None:
        self.route, self.read, self.write, self.opener = route, read, write, opener
        self.label = f"{route[0]}>{route[1]} #{port}".encode()
        self.unwritten = b""
        self.delayed: deque[tuple[float, bytes]] = deque()  # with their arrival times; empty data is the end
        self.delayed_bytes = 0
        self.unsent = bytearray()  # what waits for a link with a limited rate
        self.has_turn = False  # at that link
        self.is_full = False  # whether the sender has to wait
        self.sender_has_ended = False
        self.ended = self.forgotten = False


class _Bottleneck:
    """One direction of a link with a limited rate, and the connections that wait for it."""

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.turns: deque[_Direction] = deque()
        self.free_at = 0.0


class Network:
    """Connects processes, which it knows by their names.

    Attributes:
        rewrite: may change the data that the process with the given name receives.
        carried: the bytes that each route has carried while it had a delay.
        unsent_limits: the TCP_NOTSENT_LOWAT of sockets, by their `ports`.
    """

    def __init__(self) -> None:
        self.listeners: dict[int, VirtualSocket] = {}
        self.rewrite: Callable[[str, bytes], bytes] = lambda target, data: data
        self.carried: Counter[Route] = Counter()
        self.unsent_limits: dict[tuple[int, int], int] = {}
        self._ports = itertools.count(30000)
        self._cuts: set[Route] = set()
        self._refused: set[Route] = set()
        self._latency = 0.0
        self._delays: dict[Route, float] = {}
        self._bottlenecks: dict[Route, _Bottleneck] = {}
        self._cut_periods: list[tuple[Route, float, float]] = []
        self._cut_since: dict[Route, float] = {}
        self._held: list[tuple[Route, Callable[[], None]]] = []
        self._directions: dict[int, _Direction] = {}  # by the descriptor that they read
        self._senders = select.epoll()

    # Faults.

    def cut(self, one: str, *others: str) -> None:
        """Let nothing pass between `one` and `others`, without telling either side."""
        world.log(f"cut {one} from {', '.join(others)}")
        self._cuts.update(pair for other in others for pair in ((one, other), (other, one)))
        self._record_cuts()

    def cut_one_way(self, source: str, target: str) -> None:
        """Let nothing pass from `source` to `target`. Open connections still carry data the other way."""
        world.log(f"cut the way from {source} to {target}")
        self._cuts.add((source, target))
        self._record_cuts()

    def refuse(self, source: str, target: str) -> None:
        """Close the connections that `source` has opened to `target`, and refuse new ones."""
        world.log(f"refuse {source} at {target}")
        self._refused.add((source, target))
        self._record_cuts()
        for direction in self._opened(source, target):
            self._close(direction)

    def forget(self, source: str, target: str) -> None:
        """Act like a NAT gateway that forgets the open connections of `source` to `target`. New ones work."""
        world.log(f"forget the connections of {source} to {target}")
        self._cut_periods.append(((source, target), world.now(), world.now() + FORGOTTEN_SECONDS))
        for direction in self._opened(source, target):
            direction.forgotten = direction.reverse.forgotten = True

    def slow_down(self, seconds: float) -> None:
        """Delay all data by up to this long, until the next call."""
        world.log(f"the network takes {seconds:g} s")
        self._latency = seconds

    def delay(self, one: str, others: list[str], seconds: float) -> None:
        """Delay all data between `one` and `others` by this long in each direction, until the next call."""
        world.log(f"the links between {one} and {', '.join(others)} take {seconds:g} s")
        self._delays |= {pair: seconds for other in others for pair in ((one, other), (other, one))}

    def limit(self, one: str, others: list[str], bytes_per_second: float) -> None:
        """Limit the rate from `one` to each of `others`, which must have a `delay`."""
        world.log(f"the way from {one} to each of {', '.join(others)} carries {bytes_per_second:g} bytes/s")
        for other in others:
            self._set_rate([(one, other)], bytes_per_second)

    def link(
        self, one: str, others: list[str], round_trip: float, bytes_per_second: float = math.inf
    ) -> None:
        """Put `one` behind a link to `others`, whose rate in each direction all connections share."""
        self.delay(one, others, round_trip / 2)
        world.log(f"the link of {one} carries {bytes_per_second:g} bytes/s")
        self._set_rate([(one, other) for other in others], bytes_per_second)
        self._set_rate([(other, one) for other in others], bytes_per_second)

    def _set_rate(self, routes: list[Route], bytes_per_second: float) -> None:
        self._bottlenecks |= dict.fromkeys(routes, _Bottleneck(bytes_per_second))

    def heal(self, one: str | None = None, *others: str) -> None:
        """End all cuts and refusals, or those of `one`, or those between `one` and `others`."""
        world.log(f"heal {one or 'the network'}{' and ' if others else ''}{', '.join(others)}")

        def stays(pair: Route) -> bool:
            return one is not None and (one not in pair or (bool(others) and not set(pair) & set(others)))

        self._cuts = set(filter(stays, self._cuts))
        self._refused = set(filter(stays, self._refused))
        self._record_cuts()
        held, self._held = self._held, []
        for route, arrive in held:
            self._travel(route, arrive)

    def _record_cuts(self) -> None:
        broken = self._cuts | self._refused
        self._cut_periods += [
            (route, since, world.now()) for route, since in self._cut_since.items() if route not in broken
        ]
        self._cut_since = {route: self._cut_since.get(route, world.now()) for route in broken}

    def cut_periods(self, one: str, others: list[str]) -> list[tuple[float, float]]:
        """Return the beginning and the end of each cut between `one` and any of `others`."""
        periods = [
            *self._cut_periods,
            *((route, since, math.inf) for route, since in self._cut_since.items()),
        ]
        return [(since, until) for route, since, until in periods if one in route and {*route} & {*others}]

    def _opened(self, source: str, target: str) -> list[_Direction]:
        return [each for each in self._directions.values() if each.opener and each.route == (source, target)]

    # For scenarios that use sockets themselves.

    def listen(self, port: int) -> trio.SocketListener:
        listener = VirtualSocket()
        listener.bind((HOST, port))
        listener.listen()
        return trio.SocketListener(trio.socket.from_stdlib_socket(listener))

    async def connect(self, port: int) -> VirtualSocket:
        sock = VirtualSocket()
        try:
            await trio.socket.from_stdlib_socket(sock).connect((HOST, port))
        except OSError:
            sock.close()
            raise
        return sock

    # Opening and closing connections.

    def unused_port(self) -> int:
        return next(self._ports)

    def listener_at(self, port: int) -> VirtualSocket | None:
        listener = self.listeners.get(port)
        return listener if listener and listener.fileno() >= 0 and listener.owner.alive else None

    def begin_connection(self, sock: VirtualSocket) -> None:
        source, port = sock.owner.name, sock.ports[1]
        if port in self.listeners:
            target = self.listeners[port].owner.name
        else:
            target = next((name for name, known in PORTS.items() if known == port), "")
        establish = partial(self._establish, sock, (source, target))
        self._travel((source, target), partial(self._travel, (target, source), establish))

    def _establish(self, sock: VirtualSocket, route: Route) -> None:
        own_port, port = sock.ports
        if sock.fileno() < 0 or not sock.owner.alive:
            return
        if (listener := self.listener_at(port)) is None or route in self._refused:
            sock.finish_connecting(errno.ECONNREFUSED)
            return
        sock.finish_connecting()
        near, far = sock.relay, listener.add_connection(own_port)
        forth = _Direction(route, own_port, near, far, opener=True)
        back = _Direction(route[::-1], own_port, far, near, opener=False)
        forth.reverse, back.reverse = back, forth
        forth.ports, back.ports = (own_port, port), (port, own_port)
        for direction, sender in ((forth, sock.owner), (back, listener.owner)):
            direction.read.setblocking(False)
            self._directions[direction.read.fileno()] = direction
            self._senders.register(direction.read, _READABLE_ONCE)
            sender.at_exit.append(partial(_shut_down, direction.read))

    def _close(self, direction: _Direction) -> None:
        for each in (direction, direction.reverse):
            each.ended = True
            del self._directions[each.read.fileno()]
            each.read.close()

    # Moving data.

    def take_sent(self) -> None:
        """Send on its way what the processes have written. Call this before time passes."""
        for descriptor, _ in self._senders.poll(0):
            direction = self._directions[descriptor]
            if self._delays.get(direction.route) or direction.delayed or direction.has_turn:
                self._take_delayed(direction)
            else:
                self._travel(direction.route, partial(self._deliver, direction))

    def _take_delayed(self, direction: _Direction) -> None:
        """Read the data at once, so that later data does not arrive together with it."""
        data = b""
        with suppress(OSError):
            data = direction.read.recv(BUFFER_BYTES)
        bottleneck = self._bottlenecks.get(direction.route)
        if direction.has_turn or (bottleneck and bottleneck.rate < math.inf):
            direction.unsent += data
            direction.sender_has_ended = not data
            if not direction.has_turn:
                self._queue_up(direction)
        else:
            self._send_delayed(direction, data)
        if data:
            direction.is_full = True
            self._resume_sender(direction)

    def _resume_sender(self, direction: _Direction) -> None:
        """Go on reading if there is room. Only a receiver that does not read lets `delayed` grow this far."""
        max_unsent = self.unsent_limits.get(direction.ports) or SOCKET_BUFFER_BYTES
        has_room = len(direction.unsent) < max_unsent and direction.delayed_bytes < MAX_DELAYED_BYTES
        if direction.is_full and has_room and not direction.ended:
            direction.is_full = False
            self._senders.modify(direction.read, _READABLE_ONCE)

    def _queue_up(self, direction: _Direction) -> None:
        bottleneck = self._bottlenecks[direction.route]
        direction.has_turn = True
        bottleneck.turns.append(direction)
        if len(bottleneck.turns) == 1:
            bottleneck.free_at = max(bottleneck.free_at, world.now())
            self._begin_packet(bottleneck)

    def _begin_packet(self, bottleneck: _Bottleneck) -> None:
        direction = bottleneck.turns[0]
        size = int(min(len(direction.unsent), max(PACKET_BYTES, bottleneck.rate * PACKET_SECONDS)))

        def end_packet() -> None:
            if size:
                self._send_delayed(direction, bytes(direction.unsent[:size]))
                del direction.unsent[:size]
                self._resume_sender(direction)
            bottleneck.turns.popleft()
            direction.has_turn = False
            if not direction.unsent:
                if direction.sender_has_ended:
                    self._send_delayed(direction, b"")
            elif self._bottlenecks[direction.route] is bottleneck:
                direction.has_turn = True
                bottleneck.turns.append(direction)
            else:
                self._queue_up(direction)  # the link has been replaced
            if bottleneck.turns:
                self._begin_packet(bottleneck)

        # Timers are a little late, which must not add up to a lower rate.
        bottleneck.free_at += size / bottleneck.rate
        world.call_soon(end_packet, max(bottleneck.free_at - world.now(), 0))

    def _send_delayed(self, direction: _Direction, data: bytes) -> None:
        delay = self._delays[direction.route]
        direction.delayed.append((world.now() + delay, data))
        direction.delayed_bytes += len(data)
        self.carried[direction.route] += len(data)
        if len(direction.delayed) == 1:
            self._travel(direction.route, partial(self._deliver_delayed, direction), delay)

    def _deliver_delayed(self, direction: _Direction) -> None:
        delayed = direction.delayed
        if direction.ended or direction.forgotten:
            return
        waiting_bytes = direction.delayed_bytes
        while delayed and delayed[0][0] <= world.now() + TICK:
            due, data = delayed[0]
            try:
                if not data:
                    raise ConnectionResetError
                sent = direction.write.send(data)
            except BlockingIOError:
                break
            except OSError:
                self._end(direction)
                return
            direction.delayed_bytes -= sent
            if sent < len(data):
                delayed[0] = due, data[sent:]
                break
            delayed.popleft()
        self._resume_sender(direction)
        if delayed:
            wait = delayed[0][0] - world.now()
            # A receiver that keeps reading empties its buffer at once. Others are polled slowly.
            retry = 0 if direction.delayed_bytes < waiting_bytes else FULL_BUFFER_RETRY
            self._travel(
                direction.route, partial(self._deliver_delayed, direction), wait if wait > TICK else retry
            )

    def _travel(self, route: Route, arrive: Callable[[], None], delay: float = 0) -> None:
        def arrive_unless_cut() -> None:
            if route in self._cuts:
                self._held.append((route, arrive))
            else:
                arrive()

        world.call_soon(arrive_unless_cut, delay + self._latency)

    def _deliver(self, direction: _Direction) -> None:
        if direction.ended or direction.forgotten:
            return
        try:
            if not (data := direction.unwritten):
                if not (data := direction.read.recv(BUFFER_BYTES)):
                    self._end(direction)
                    return
                data = self.rewrite(direction.route[1], data)
                world.note_traffic(direction.label, data)
            try:
                direction.unwritten = data[direction.write.send(data) :]
            except BlockingIOError:
                direction.unwritten = data
        except OSError:
            self._end(direction)
            return
        if direction.unwritten:
            self._travel(direction.route, partial(self._deliver, direction), FULL_BUFFER_RETRY)
        else:
            self._senders.modify(direction.read, _READABLE_ONCE)

    def _end(self, direction: _Direction) -> None:
        direction.ended = True
        _shut_down(direction.write, socket.SHUT_WR)
        _shut_down(direction.read, socket.SHUT_RD)
        if direction.reverse.ended:
            self._close(direction)
