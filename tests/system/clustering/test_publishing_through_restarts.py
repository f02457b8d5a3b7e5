"""Clients whose own server is restarted: each message is stored once and acked."""

from __future__ import annotations

import threading
from collections import Counter

import pytest
from calls import create
from publishers import PATIENT_STOP
from reuse import reused
from servers import NO_FAILOVER, Servers, until, values

from liftbridge.client import AckPolicy, sync

BATCH = 5


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, NO_FAILOVER, prepare=PATIENT_STOP) as servers:
        yield servers


@pytest.fixture
def three(cluster):
    yield from reused(cluster)


class Publishing:
    """A publisher in a thread, that begins with one server."""

    def __init__(self, servers: Servers, first: int) -> None:
        self.futures = []
        self.sent: list[bytes] = []
        self._addresses = [server.address for server in servers.all[first:] + servers.all[:first]]
        self._name = first
        self._failure = None
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Publishing:
        self._thread.start()
        return self

    def __exit__(self, *args: object) -> None:
        self._over.set()
        self._thread.join()
        assert self._failure is None, repr(self._failure)

    def wait_acked(self) -> None:
        """Wait until a message that is sent from now on has its ack."""
        index = len(self.sent)
        until(lambda: len(self.futures) > index)
        self.futures[index].result()

    def _run(self) -> None:
        try:
            self._publish()
        except Exception as error:
            self._failure = error

    def _publish(self) -> None:
        with (
            sync.connect(*self._addresses) as client,
            client.publisher("orders", ack_policy=AckPolicy.ALL, max_in_flight=1000) as publisher,
        ):
            while not self._over.wait(0.04):
                batch = [b"%d %d" % (self._name, len(self.sent) + number) for number in range(BATCH)]
                self.sent += batch
                self.futures += publisher.send_batch(batch)
            for future in self.futures:
                future.result()


def test_messages_to_restarted_servers_are_stored_once_without_other_replicas(three):
    """Publishers wait while nobody leads the partition."""
    api = three[2].api()
    create(api, "orders")
    with Publishing(three, 2) as publishing:
        for _ in range(2):
            publishing.wait_acked()
            leader = three.leader_of("orders")
            assert leader.stop() == 0
            leader.start()
        publishing.wait_acked()
    stored = values(three.leader_of("orders").api(), "orders", len(publishing.sent))
    assert Counter(stored) == Counter(publishing.sent)


def test_messages_through_a_stopping_server_are_stored_once_and_acked(three):
    api = three[2].api()
    create(api, "orders", replicationFactor=3)
    with Publishing(three, 0) as first, Publishing(three, 1) as second:
        for server in three.all[:2]:
            first.wait_acked()
            second.wait_acked()
            assert server.stop() == 0
            server.start()
            three.wait_in_sync("orders", 3)
    sent = first.sent + second.sent
    stored = values(three.leader_of("orders").api(), "orders", len(sent))
    assert Counter(stored) == Counter(sent)
    assert [value for value in stored if value.startswith(b"0 ")] == first.sent
