"""A model of NATS: one server, or a cluster of three with routes between them.

It has wildcards, queue groups, headers, `echo`, the status "no responders", `max_subscriptions` and
traces, but no logins or lame duck mode. It reports that it has no leaf nodes. Its buffers have no limits, so
a subscriber stalls publishers only if `add_slow_subscriber` has made it.

Invariants:
- A command that the model lacks fails the run, and is never ignored.
- A route carries messages and changes of subscriptions in one order, and no cut of the network affects it.
"""

from __future__ import annotations

import itertools
import json
import math
import re
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import trio

from virtual_cluster.network import HOST, PORTS
from virtual_cluster.world import CURRENT, Process, world

NO_RESPONDERS = b"NATS/1.0 503\r\n\r\n"
ROUTE_LATENCIES = (0, 0.001, 0.005)  # seconds, in addition to the delay of the network
# The ranges of seconds until a started server has a route, and until a route to a silent one is closed.
ROUTE_OPENING = (0.02, 0.3)
ROUTE_TIMEOUT = (60, 90)
# A client's connection sleeps this long before each delivery to a slow subscriber, up to a limit for each
# read. Routes never sleep. See `stalledWait` in server/client.go of nats-server.
STALL_SECONDS = 0.002
MAX_STALLS_PER_READ = 5
READ_BYTES = 65536

Subscription = tuple[list[bytes], bytes]  # the pattern and the queue group


def subject_matches(pattern: list[bytes], subject: list[bytes]) -> bool:
    if pattern[-1] == b">":
        pattern, fits = pattern[:-1], len(subject) >= len(pattern)
    else:
        fits = len(subject) == len(pattern)
    return fits and all(wanted in (b"*", token) for wanted, token in zip(pattern, subject, strict=False))


@dataclass(eq=False)
class NatsClient:
    output: trio.MemorySendChannel
    options: dict[str, Any] = field(default_factory=dict)
    subscriptions: dict[bytes, Subscription] = field(default_factory=dict)
    stalls: int = 0  # how many deliveries to slow subscribers it has caused in the current read

    def deliver(self, subject: bytes, sid: bytes, reply: list[bytes], header_size: int, body: bytes) -> None:
        sizes = b"%d %d" % (header_size, len(body)) if header_size else b"%d" % len(body)
        line = b" ".join([b"HMSG" if header_size else b"MSG", subject, sid, *reply, sizes])
        self.output.send_nowait(line + b"\r\n" + body + b"\r\n")


class SlowSubscriber(NatsClient):
    """A client whose buffer in NATS stays three quarters full."""

    def deliver(self, subject: bytes, sid: bytes, reply: list[bytes], header_size: int, body: bytes) -> None:
        pass


class Message(NamedTuple):
    subject: bytes
    reply: list[bytes]
    header_size: int
    body: bytes
    hop: str = ""  # the routes that a probe has taken

    @property
    def trace_destination(self) -> bytes | None:
        """Where to report a probe, which is delivered to nobody. None for other messages."""
        headers = self.body[: self.header_size]
        if b"\r\nNats-Trace-Only: true\r\n" not in headers:
            return None
        return re.search(rb"\r\nNats-Trace-Dest: (\S+)", headers)[1]

    def traced(self, hop: int) -> Message:
        """Return the message as it crosses a route, which adds a header if it is traced."""
        if self.trace_destination:
            return self._replace(hop=f"{self.hop}.{hop}".lstrip("."))
        if b"\r\ntraceparent:" not in self.body[: self.header_size]:
            return self
        header, end = b"Nats-Trace-Hop: %d\r\n" % hop, self.header_size - 2
        body = self.body[:end] + header + self.body[end:]
        return self._replace(header_size=self.header_size + len(header), body=body)


class Route:
    """The way from one server to another.

    Attributes:
        interest: the subscriptions of the target, as far as the source has heard of them.
    """

    reverse: Route

    def __init__(self, target: Nats, latency: float) -> None:
        self.target = target
        self.interest: dict[tuple[NatsClient, bytes], Subscription] = {}
        self._latency = latency
        self._in_transit: deque[Callable[[], object]] = deque()

    def send(self, arrive: Callable[[], object]) -> None:
        self._in_transit.append(arrive)
        world.call_soon(lambda: self.target.receive(self._in_transit.popleft()), self._latency)

    def announce(self, client: NatsClient, sid: bytes) -> None:
        """Tell the target that a subscription of the source has begun or ended."""
        interest = self.reverse.interest
        if sid in client.subscriptions:
            self.send(partial(interest.update, {(client, sid): client.subscriptions[sid]}))
        else:
            self.send(partial(interest.pop, (client, sid), None))


class Nats:
    """One life of a server, which listens while `run` runs."""

    def __init__(self, cluster: NatsCluster, name: str, number: int) -> None:
        self.process = Process(name)
        self.routes: dict[Nats, Route] = {}
        self._cluster = cluster
        self._id = f"VIRTUAL{number}"
        self._clients: list[NatsClient] = []
        self._backlog: list[Callable[[], object]] = []  # what routes have brought while it was frozen

    async def run(self) -> None:
        CURRENT.set(self.process)
        await trio.lowlevel.checkpoint()  # it may have been frozen or killed already
        await trio.serve_listeners(self._serve, [world.network.listen(PORTS[self.process.name])])

    def open_route(self, other: Nats) -> None:
        if other in self.routes or self.process.paused or other.process.paused:
            return
        latency = world.delays.choice(ROUTE_LATENCIES)
        forth, back = Route(other, latency), Route(self, latency)
        forth.reverse, back.reverse = back, forth
        for server, route in ((self, forth), (other, back)):
            server.routes[route.target] = route
            for client in server._clients:
                for sid in client.subscriptions:
                    route.announce(client, sid)

    def close_routes(self) -> None:
        for other in self.routes:
            del other.routes[self]
        self.routes.clear()

    def receive(self, arrive: Callable[[], object]) -> None:
        if self.process.paused:
            self._backlog.append(arrive)
        else:
            arrive()

    def resume(self) -> None:
        self.process.resume()
        backlog, self._backlog = self._backlog, []
        for arrive in backlog:
            arrive()

    def _info(self) -> bytes:
        info = {"server_id": self._id, "server_name": "nats", "version": "2.15.1", "max_payload": 1 << 20}
        if len(self._cluster.names) > 1:
            info |= {"server_name": self.process.name, "cluster": "virtual"}
        return b"INFO %s\r\n" % json.dumps({**info, "proto": 1, "headers": True}).encode()

    async def _serve(self, stream: trio.SocketStream) -> None:
        output, queued = trio.open_memory_channel(math.inf)
        self._clients.append(client := NatsClient(output))
        output.send_nowait(self._info())

        async def write() -> None:
            with suppress(trio.BrokenResourceError):
                async for data in queued:
                    await stream.send_all(data)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(write)
            buffer = bytearray()
            with suppress(trio.BrokenResourceError):
                while data := await stream.receive_some(READ_BYTES):
                    buffer += data
                    client.stalls = slept = 0
                    while used := self._command(client, buffer):
                        del buffer[:used]
                        if due := min(client.stalls, MAX_STALLS_PER_READ) - slept:
                            slept += due
                            await trio.sleep(due * STALL_SECONDS)
            self._remove(client)
            tasks.cancel_scope.cancel()

    def _remove(self, client: NatsClient) -> None:
        self._clients.remove(client)
        for sid in list(client.subscriptions):
            self._unsubscribe(client, sid)

    def add_slow_subscriber(self, subject: str) -> None:
        self._clients.append(client := SlowSubscriber(trio.open_memory_channel(0)[0]))
        self._subscribe(client, b"1", (subject.encode().split(b"."), b""))

    def remove_slow_subscribers(self) -> None:
        for client in [each for each in self._clients if isinstance(each, SlowSubscriber)]:
            self._remove(client)

    def _command(self, client: NatsClient, buffer: bytearray) -> int:
        """Run the first command in the buffer. Return its length, or 0 if it is incomplete."""
        if (end := buffer.find(b"\r\n")) < 0:
            return 0
        verb, *words = bytes(buffer[:end]).split()
        if verb in (b"PUB", b"HPUB"):
            start, end = end + 2, end + 2 + int(words.pop())
            if len(buffer) < end + 2:
                return 0
            header_size = int(words.pop()) if verb == b"HPUB" else 0
            self._publish(client, words[0], words[1:], header_size, bytes(buffer[start:end]))
        elif verb == b"SUB":
            self._subscribe(client, words[-1], (words[0].split(b"."), b"".join(words[1:-1])))
        elif verb == b"UNSUB" and len(words) == 1:
            self._unsubscribe(client, words[0])
        elif verb == b"CONNECT":
            client.options = json.loads(buffer[len(verb) : end])
        elif verb == b"PING":
            client.output.send_nowait(b"PONG\r\n")
        elif verb != b"PONG":
            raise NotImplementedError(f"the model of NATS lacks {bytes(buffer[:end])!r}")
        return end + 2

    def _subscribe(self, client: NatsClient, sid: bytes, subscription: Subscription) -> None:
        if len(client.subscriptions) >= self._cluster.max_subscriptions:
            client.output.send_nowait(b"-ERR 'maximum subscriptions exceeded'\r\n")
            return
        client.subscriptions.setdefault(sid, subscription)
        for route in self.routes.values():
            route.announce(client, sid)

    def _unsubscribe(self, client: NatsClient, sid: bytes) -> None:
        client.subscriptions.pop(sid, None)
        for route in self.routes.values():
            route.announce(client, sid)

    def _publish(
        self, sender: NatsClient, subject: bytes, reply: list[bytes], headers: int, body: bytes
    ) -> None:
        if subject == b"$SYS.REQ.ACCOUNT.PING.STATZ":
            subject, reply, body = reply[0], [], b'{"data":{"account_statz":[{"leafnodes":0}]}}'
        is_wanted = self._distribute(Message(subject, reply, headers, body), sender, None)
        if not is_wanted and reply and sender.options.get("no_responders"):
            for sid, (pattern, _) in sender.subscriptions.items():
                if subject_matches(pattern, reply[0].split(b".")):
                    sender.deliver(reply[0], sid, [], len(NO_RESPONDERS), NO_RESPONDERS)
                    break

    def _distribute(self, message: Message, sender: NatsClient | None, queues: set[bytes] | None) -> bool:
        """Deliver and forward a message, and return whether anybody subscribes to it.

        One that has come over a route is only for `queues`, where b"" stands for the subscriptions without a
        queue group. It goes to a local member of each group, or is forwarded again if the last one has left.
        """
        tokens = message.subject.split(b".")
        is_probe, egresses = message.trace_destination is not None, []
        local: dict[object, list[tuple[NatsClient, bytes]]] = {}
        for client in self._clients:
            if client is not sender or client.options.get("echo", True):
                for sid, (pattern, queue) in client.subscriptions.items():
                    if (queues is None or queue in queues) and subject_matches(pattern, tokens):
                        local.setdefault(queue or (client, sid), []).append((client, sid))
        remote: dict[bytes, list[Route]] = {}
        for route in self.routes.values():
            for pattern, queue in route.interest.values():
                if (queues is None or (queue and queue in queues)) and subject_matches(pattern, tokens):
                    remote.setdefault(queue, []).append(route)
        prefers_local = queues is not None or self._cluster.prefers_local
        for group, members in local.items():
            member = world.delays.choice(members if prefers_local else [*members, *remote.get(group, ())])
            remote.pop(group, None)
            if isinstance(member, Route):
                remote[group] = [member]
            elif is_probe:
                egresses.append({"kind": 0} | ({"queue": group.decode()} if isinstance(group, bytes) else {}))
            else:
                client, sid = member
                client.deliver(message.subject, sid, message.reply, message.header_size, message.body)
                if sender is not None and isinstance(client, SlowSubscriber):
                    sender.stalls += 1
        chosen = {queue: [world.delays.choice(each)] if queue else each for queue, each in remote.items()}
        for hop, route in enumerate(self.routes.values(), 1):
            if forwarded := {queue for queue, routes in chosen.items() if route in routes}:
                route.send(partial(route.target._distribute, message.traced(hop), None, forwarded))
                egresses.append({"kind": 1, "hop": message.traced(hop).hop})
        if is_probe:
            self._report(message, egresses)
        return bool(local or remote)

    def _report(self, probe: Message, egresses: list[dict[str, Any]]) -> None:
        report = {
            "request": {"header": {"Nats-Trace-Hop": [probe.hop]} if probe.hop else {}},
            "hops": sum("hop" in each for each in egresses),
            "events": [{"type": "in"}, *({"type": "eg"} | each for each in egresses)],
        }
        self._distribute(Message(probe.trace_destination, [], 0, json.dumps(report).encode()), None, None)


class NatsCluster:
    """The NATS servers of a cluster, and their faults. There is one until `grow` is called.

    Attributes:
        max_subscriptions: the limit for each connection.
        prefers_local: whether a queue group's members at the publisher's server get all its messages, as
            with gateways. Otherwise all members get equal shares, as with the routes of nats-server.
        outages: for each server, the periods of virtual time from a fault until its routes were open again.
    """

    def __init__(self, tasks: trio.Nursery, name: str) -> None:
        self.names: list[str] = []
        self.max_subscriptions = math.inf
        self.prefers_local = False
        self.outages: dict[str, list[list[float]]] = {}
        self._tasks = tasks
        self._numbers = itertools.count(1)
        self._servers: dict[str, Nats] = {}
        self._unplugged: set[str] = set()
        self._add(name)

    def grow(self) -> None:
        """Add two servers. Call this before anybody connects."""
        for number in (2, 3):
            self._add(f"{self.names[0]}{number}")
        for one, other in itertools.combinations(self._servers.values(), 2):
            one.open_route(other)

    @property
    def urls(self) -> list[str]:
        return [f"nats://{HOST}:{PORTS[name]}" for name in self.names]

    def is_healthy(self, name: str) -> bool:
        return not self.outages[name] or self.outages[name][-1][1] <= world.now()

    def add_slow_subscriber(self, subject: str) -> None:
        """Give each running server a subscriber that stalls the clients which publish to a subject there."""
        world.log(f"a subscriber of {subject} falls behind")
        for server in self._servers.values():
            server.add_slow_subscriber(subject)

    def remove_slow_subscribers(self) -> None:
        world.log("the slow subscribers are disconnected")
        for server in self._servers.values():
            server.remove_slow_subscribers()

    def freeze(self, name: str) -> None:
        """Act like SIGSTOP. The others go on sending messages to it until their routes time out."""
        server = self._servers[name]
        if server.process.paused:
            return
        world.log(f"freeze {name}")
        server.process.pause()
        outage = self._begin_outage(name)

        def time_out() -> None:
            if outage is self.outages[name][-1] and outage[1] == math.inf:
                world.log(f"the routes to {name} time out")
                server.close_routes()

        world.call_soon(time_out, world.delays.uniform(*ROUTE_TIMEOUT))

    def kill(self, name: str) -> None:
        """Act like kill -9, which closes all connections and routes."""
        if name not in self._unplugged:
            world.log(f"kill {name}")
            self._servers[name].process.end()
            self._servers[name].close_routes()
            self._begin_outage(name)

    def kill_machine(self, name: str) -> None:
        """Act like a power loss. Its connections stay open until the machine is back to reset them."""
        world.log(f"the machine of {name} dies")
        self.freeze(name)
        self._unplugged.add(name)

    def repair(self, name: str) -> None:
        """Resume a frozen server, or restart a dead one, which accepts clients before it has routes."""
        if name in self._unplugged:
            self._unplugged.remove(name)
            self.kill(name)
        server = self._servers[name]
        if not server.process.paused:
            return
        world.log(f"{'resume' if server.process.alive else 'start'} {name}")
        if server.process.alive:
            server.resume()
        else:
            server = self._start(name)
        for other in self._servers.values():
            if other is not server:
                world.call_soon(partial(server.open_route, other), world.delays.uniform(*ROUTE_OPENING))
        self.outages[name][-1][1] = world.now() + ROUTE_OPENING[1] + 2 * max(ROUTE_LATENCIES)

    def _begin_outage(self, name: str) -> list[float]:
        outages = self.outages[name]
        if not outages or outages[-1][1] < math.inf:
            outages.append([world.now(), math.inf])
        return outages[-1]

    def _add(self, name: str) -> None:
        self.names.append(name)
        self.outages[name] = []
        self._start(name)

    def _start(self, name: str) -> Nats:
        self._servers[name] = server = Nats(self, name, next(self._numbers))
        self._tasks.start_soon(server.run)
        return server
