"""Keeps the subscriptions of go-liftbridge from ending silently when a server stops.

That client subscribes again after UNAVAILABLE, but it ends a subscription without telling the application if
it closes the connection itself. It does so on two occasions, and the subscriptions that they would hit are
therefore ended with UNAVAILABLE beforehand:

- A server leaves the metadata. Its own subscriptions have moved with the leaderships by then, but those that
  it forwards have not.
- Its `PublishAsync` call ends. A proxy that routes each call separately may have put the subscriptions of
  that connection on any server, so all servers end those that came through a shared address. New ones wait
  until the client has replaced the connection.

The client cannot be told from other Go programs, which get the same treatment.

Tests: tests/system/clustering/test_forwarded_calls.py.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress

import trio

from liftbridge.broker.cluster.cluster import Cluster
from liftbridge.broker.forwarding.callers import FORWARDED, is_go_program, metadata_value
from liftbridge.broker.metadata.forwarding import NoAnswerError
from liftbridge.net.rpc import Request, Status, StatusCode, rpc_error

INTERRUPT = "forwarding.interrupt"
# The timeout for the other servers, and the part of it in which the statuses travel to the clients.
INTERRUPT_SECONDS, DELIVERY_SECONDS = 0.7, 0.2
# How long new subscriptions wait. A server that stops needs up to a second to end its PublishAsync calls.
HOLD_SECONDS = 2.0

_STOPPING = "a server is shutting down; subscribe again"


class GoSubscriptions:
    """See the module.

    Args:
        servers_at: returns the servers for which an authority is advertised.
    """

    def __init__(self, cluster: Cluster, servers_at: Callable[[str], Collection[str]]) -> None:
        self._cluster = cluster
        self._servers_at = servers_at
        self._shared: set[Request] = set()
        self._forwarded: set[Request] = set()  # those at this server's own address
        self._held_until = 0.0
        self._stopping = False
        cluster.answers[INTERRUPT] = self._interrupt_shared

    @asynccontextmanager
    async def serving(self, request: Request) -> AsyncIterator[None]:
        """Run a subscription, wherever it is served."""
        if self._servers_dialled(request) > 1:
            while trio.current_time() < self._held_until:  # noqa: ASYNC110  # the time may be extended
                await trio.sleep_until(self._held_until)
            self._shared.add(request)
        try:
            yield
        finally:
            self._shared.discard(request)

    @contextmanager
    def forwarding(self, request: Request) -> Iterator[None]:
        """Forward a subscription. Raises RpcFailedError UNAVAILABLE."""
        if self._servers_dialled(request) == 1:
            if self._stopping:
                raise rpc_error(StatusCode.UNAVAILABLE, _STOPPING)
            self._forwarded.add(request)
        try:
            yield
        finally:
            self._forwarded.discard(request)

    def _servers_dialled(self, request: Request) -> int:
        """Return how many servers have the address that a Go program has dialled; 0 for other clients."""
        context = request.context
        if not is_go_program(context) or metadata_value(context, FORWARDED) is not None:
            return 0
        return len(self._servers_at(context.authority))

    def before_leaving(self) -> None:
        """Call this before the server leaves the metadata."""
        self._stopping = True
        _interrupt(self._forwarded)

    async def before_ending_publishers(self) -> None:
        """Call this before the server ends its `PublishAsync` calls."""

        async def ask(server: str) -> None:
            with suppress(NoAnswerError):  # it has gone, or it is of a release that does not forward
                await self._cluster.ask_broker(server, INTERRUPT, b"")

        with trio.move_on_after(INTERRUPT_SECONDS):
            async with trio.open_nursery() as nursery:
                for server in self._cluster.peers.linked:
                    nursery.start_soon(ask, server)
                self._held_until = math.inf
                await self._interrupt_shared(b"")

    async def _interrupt_shared(self, payload: bytes) -> bytes:
        self._held_until = max(self._held_until, trio.current_time() + HOLD_SECONDS)
        if self._shared:
            _interrupt(self._shared)
            await trio.sleep(DELIVERY_SECONDS)
        return b""


def _interrupt(requests: Collection[Request]) -> None:
    for request in tuple(requests):
        request.abort(Status(StatusCode.UNAVAILABLE, _STOPPING))
