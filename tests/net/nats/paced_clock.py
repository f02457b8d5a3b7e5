"""Advances a mock clock only while real NATS servers deliver messages.

Invariant: between two ticks, a message passes over each route, the event loop runs, and at least a tick of
real time passes. So a timeout lasts for many round trips on any machine, and a stall counts as one tick.
"""

import time
import uuid
from contextlib import ExitStack, asynccontextmanager
from itertools import product

import trio
from calls import NatsClient
from harness import freeze
from waiting import TIMEOUT, until

TICK = 0.02


class _Route:
    """The way of a message from one client to another."""

    def __init__(self, sender, receiver):
        self._sender = sender
        self._subject = f"tick.{uuid.uuid4().hex}"
        self._arrived = receiver.subscribe(self._subject)
        until(self._is_open)

    def _is_open(self):
        self._sender.publish(self._subject, b"early")
        return not self._arrived.empty()

    def pass_message(self):
        self._sender.publish(self._subject, b"tick")
        while self._arrived.get(timeout=TIMEOUT).data != b"tick":
            pass


class ClockPacer:
    def __init__(self, clock, routes):
        self._clock = clock
        self._routes = routes  # by the two servers
        self._ticking = trio.Lock()

    async def run(self):
        while True:
            async with self._ticking:
                await trio.to_thread.run_sync(self._wait_tick)
            self._clock.jump(TICK)

    def _wait_tick(self):
        end = time.monotonic() + TICK
        for route in self._routes.values():
            route.pass_message()
        time.sleep(max(0, end - time.monotonic()))

    async def freeze(self, server):
        """Suspend a server, and let the time pass without it."""
        async with self._ticking:
            self._routes = {ends: route for ends, route in self._routes.items() if server not in ends}
            freeze(server.process.pid)


@asynccontextmanager
async def paced(clock, *clusters):
    """Wait until messages pass between the servers of each cluster, and run the clock during the block."""
    with ExitStack() as stack:
        routes = {}
        for servers in clusters:
            clients = {server: stack.enter_context(NatsClient(server.url)) for server in servers}
            for source, target in product(servers, repeat=2):
                routes[source, target] = _Route(clients[source], clients[target])
        pacer = ClockPacer(clock, routes)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pacer.run)
            yield pacer
            nursery.cancel_scope.cancel()
