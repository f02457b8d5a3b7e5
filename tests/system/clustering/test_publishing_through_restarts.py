"""Clients whose own server is restarted: each message is stored once and acked."""

from __future__ import annotations

import threading
from collections import Counter

import pytest
from calls import create
from servers import NO_FAILOVER, Servers, described, until, values

from liftbridge.client import AckPolicy, sync

BATCH = 20


@pytest.fixture
def three(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
        yield servers


class Publishing:
    """A publisher in a thread, that begins with one server."""

    def __init__(self, servers: Servers, first: int) -> None:
        self.futures = []
        self.sent: list[bytes] = []
        self._addresses = [server.address for server in servers.all[first:] + servers.all[:first]]
        self._name = first
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Publishing:
        self._thread.start()
        return self

    def __exit__(self, *args: object) -> None:
        self._over.set()
        self._thread.join()

    def _run(self) -> None:
        with (
            sync.connect(*self._addresses) as client,
            client.publisher("orders", ack_policy=AckPolicy.ALL, max_in_flight=1000) as publisher,
        ):
            while not self._over.wait(0.02):
                batch = [b"%d %d" % (self._name, len(self.sent) + number) for number in range(BATCH)]
                self.sent += batch
                self.futures += publisher.send_batch(batch)


def test_messages_to_restarted_servers_are_stored_once_without_other_replicas(three):
    """Publishers wait while nobody leads the partition."""
    api = three[2].api()
    create(api, "orders")
    with Publishing(three, 2) as publishing:
        for _ in range(2):
            before = len(publishing.sent)
            until(lambda before=before: len(publishing.sent) > before + 10 * BATCH)
            leader = three.leader_of("orders")
            assert leader.stop() == 0
            leader.start()
            until(lambda: described(three.any_api(), "orders").leader)
    stored = values(three.leader_of("orders").api(), "orders", len(publishing.sent))
    assert Counter(stored) == Counter(publishing.sent)


def test_messages_through_a_stopping_server_are_stored_once_and_acked(three):
    api = three[2].api()
    create(api, "orders", replicationFactor=3)
    with Publishing(three, 0) as first, Publishing(three, 1) as second:
        for server in three.all[:2]:
            before = len(first.sent)
            until(lambda before=before: len(first.sent) > before + 10 * BATCH)
            assert server.stop() == 0
            server.start()
            until(lambda: len(described(api, "orders").isr) == 3)
    sent = first.sent + second.sent
    stored = values(three.leader_of("orders").api(), "orders", len(sent))
    assert Counter(stored) == Counter(sent)
    assert [value for value in stored if value.startswith(b"0 ")] == first.sent
