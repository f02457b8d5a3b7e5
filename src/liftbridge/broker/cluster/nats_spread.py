"""Spreads the servers of a cluster over the NATS servers that they are given.

Replicas that receive from the same NATS server lose plain messages together. If the lists of all servers
begin with the same address, each therefore prefers another entry, by its place among the server ids. Lists
that begin differently, or with the only loopback address, are used in their own order.

A server returns to its first choice whenever that works again. Otherwise a rolling restart of NATS would
leave all servers on the NATS server that was restarted first.

Tests: tests/virtual/test_virtual_nats_cluster.py.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from urllib.parse import urlsplit

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import NOTHING, TEXT, NoResponse, PeerRequest
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.protocol.credentials import is_loopback

FIRST_NATS_SERVER = PeerRequest("nats.first", NOTHING, TEXT)
# A NATS server that has returned must respond twice, this far apart, because its routes need time to open.
RETURN_INTERVAL = 4.0
POLL_INTERVAL = 0.5
REQUEST_TIMEOUT = 1.0


def first_choice(urls: Sequence[str], place: int, others_first: Collection[str]) -> int:
    """Return the index of the URL that a server tries first, given the first URLs of the other servers."""
    is_local = [is_loopback(urlsplit(url if "://" in url else f"//{url}").hostname or "") for url in urls]
    if set(others_first) != {urls[0]} or (is_local[0] and not all(is_local)):
        return 0
    return place % len(urls)


class NatsSpreader:
    """Keeps the NATS connections of this server on its first choice. Call `run`."""

    def __init__(self, cluster: ClusterMember, connections: Sequence[NatsConnection]) -> None:
        self._cluster = cluster
        self._connections = connections
        self._urls = [str(address) for address in connections[0].dialer.given_servers]
        self._others_first: dict[tuple[str, int], str] = {}  # by server id and broker epoch
        self._choice = 0
        cluster.requests.serve(FIRST_NATS_SERVER, self._answer)

    async def _answer(self, _: None) -> str:
        return self._urls[0]

    async def run(self) -> None:
        """Poll until cancelled, unless there is no choice."""
        responding: set[NatsConnection] = set()
        next_return = 0.0
        while len(self._urls) > 1:
            before = self._choice
            self._choice = await self._choose()
            if self._choice != before:
                responding = set(self._connections)
                next_return = 0.0
            if self._others_first and trio.current_time() >= next_return:
                responding = await self._move(responding)
                next_return = trio.current_time() + RETURN_INTERVAL
            await trio.sleep_until(next_check(POLL_INTERVAL))

    async def _choose(self) -> int:
        requests = self._cluster.requests
        brokers = self._cluster.controller.state.brokers.values()
        epochs = {each.id: each.epoch for each in brokers if each.state is not BrokerState.REMOVED}
        self._others_first = {key: url for key, url in self._others_first.items() if key in epochs.items()}
        unknown = [
            each
            for each in requests.linked()
            if each in epochs and (each, epochs[each]) not in self._others_first
        ]
        for broker, url in (
            await requests.ask_all(unknown, FIRST_NATS_SERVER, None, REQUEST_TIMEOUT)
        ).items():
            if not isinstance(url, NoResponse):
                self._others_first[broker, epochs[broker]] = url
        if not self._others_first:
            return self._choice
        place = sum(each < requests.own for each in epochs)
        return first_choice(self._urls, place, self._others_first.values())

    async def _move(self, responding: Collection[NatsConnection]) -> set[NatsConnection]:
        """Move the connections whose first choice responds again. Returns those for which that is new."""
        newly_responding = set()
        for connection in self._connections:
            connection.dialer.try_first(self._choice)
        for connection in self._connections:
            if await connection.migrator.can_move_to_first():
                if connection in responding:
                    connection.migrator.move_to_first()
                else:
                    newly_responding.add(connection)
        return newly_responding
