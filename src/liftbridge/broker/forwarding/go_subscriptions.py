"""Keeps the subscriptions of go-liftbridge from ending silently when a server stops.

That client resubscribes after UNAVAILABLE, but if it closes the connection itself, its subscriptions end
without notice to the application. It does so in two situations, and the affected subscriptions are therefore
ended with UNAVAILABLE beforehand:

- A server disappears from the metadata. Subscriptions to the partitions that it led have moved to the new
  leaders by then, but those that it forwards to other servers are still open.
- The client's `PublishAsync` call ends. Behind a proxy that routes each call separately, the subscriptions of
  that connection may be on any server. All servers therefore end the subscriptions that arrived through a
  shared address. New subscriptions are delayed until the client has replaced the connection.

go-liftbridge cannot be distinguished from other Go programs, which get the same treatment.

Tests: tests/system/clustering/test_forwarded_calls.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.forwarding.callers import FORWARDED, is_go_program, metadata_value
from liftbridge.broker.requests import NOTHING, PeerRequest
from liftbridge.net.rpc import ErrorStatus, RpcRequest, rpc_error
from liftbridge.protocol.reasons import Reason

INTERRUPT = PeerRequest("forwarding.interrupt", NOTHING, NOTHING)
# The timeout for asking other servers to end their Go subscriptions, and how long each server then waits for
# the UNAVAILABLE statuses to reach its clients.
INTERRUPT_TIMEOUT = 0.7
STATUS_DELIVERY_TIME = 0.2
# How long new Go subscriptions are delayed, so that a stopping server can first end its PublishAsync calls.
HOLD_SECONDS = 2.0

_STOPPING = "a server is shutting down; subscribe again"


class GoClientSubscriptionRegistry:
    """The registry of Go clients' subscriptions that must be interrupted before a server stops.

    `servers_at` returns the servers that are advertised under an address.
    """

    def __init__(self, cluster: ClusterMember, servers_at: Callable[[str], Collection[str]]) -> None:
        self._cluster = cluster
        self._servers_at = servers_at
        self._shared: set[RpcRequest] = set()
        # The subscriptions of Go clients that connected to this server directly, rather than through a shared
        # address, and that this server forwards to another one.
        self._forwarded: set[RpcRequest] = set()
        self._held_until = 0.0
        self._stopping = False
        cluster.requests.serve(INTERRUPT, self._interrupt_shared)

    async def admit(self, request: RpcRequest) -> None:
        """Track a Go client's subscription until `release`, if it came through an address that several
        servers share. This waits while such subscriptions are delayed."""
        if self._servers_dialled(request) > 1:
            while trio.current_time() < self._held_until:  # noqa: ASYNC110  # the deadline can move later
                await trio.sleep_until(self._held_until)
            self._shared.add(request)

    def release(self, request: RpcRequest) -> None:
        """Stop tracking a subscription that has ended."""
        self._shared.discard(request)

    @contextmanager
    def forwarding(self, request: RpcRequest) -> Iterator[None]:
        """Track a subscription while it is forwarded. Raises UNAVAILABLE if the server is stopping."""
        if self._servers_dialled(request) == 1:
            if self._stopping:
                raise rpc_error(Reason.UNAVAILABLE, _STOPPING)
            self._forwarded.add(request)
        try:
            yield
        finally:
            self._forwarded.discard(request)

    def _servers_dialled(self, request: RpcRequest) -> int:
        """Return how many servers share the address that a Go client dialled, or 0 for other clients."""
        context = request.context
        if not is_go_program(context) or metadata_value(context, FORWARDED) is not None:
            return 0
        return len(self._servers_at(context.authority))

    def before_leaving(self) -> None:
        """Interrupt the forwarded subscriptions. Call this before clients stop seeing this server in the
        cluster metadata."""
        self._stopping = True
        _interrupt(self._forwarded)

    async def before_ending_publishers(self) -> None:
        """Interrupt Go subscriptions on all servers. Call this before ending `PublishAsync` calls."""
        requests = self._cluster.requests
        self._held_until = math.inf
        await requests.ask_all([*requests.linked(), requests.own], INTERRUPT, None, INTERRUPT_TIMEOUT)

    async def _interrupt_shared(self, _: None) -> None:
        self._held_until = max(self._held_until, trio.current_time() + HOLD_SECONDS)
        if self._shared:
            _interrupt(self._shared)
            await trio.sleep(STATUS_DELIVERY_TIME)


def _interrupt(requests: Collection[RpcRequest]) -> None:
    for request in tuple(requests):
        request.abort(ErrorStatus(Reason.UNAVAILABLE, _STOPPING))
