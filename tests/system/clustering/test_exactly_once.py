"""The Python client stores each message once and in order, with real NATS, syncs and timeouts."""

from __future__ import annotations

import threading

import pytest
from calls import TIMEOUT, create
from rounds import soak
from servers import Servers, until, values

from liftbridge.client import AckPolicy, Options, sync

pytestmark = [pytest.mark.quick, pytest.mark.soak]

BATCH = 20
OPTIONS = Options(timeout=TIMEOUT, ack_timeout=1)


class Publisher(threading.Thread):
    """Publishes numbers from 0 on until it is `over`, and keeps what went wrong."""

    def __init__(self, servers: Servers, name: str) -> None:
        super().__init__(name=name)
        self.addresses = [server.address for server in servers.all]
        self.sent: list[bytes] = []
        self.rounds = 0
        self.pause = 0.05
        self.over = threading.Event()
        self.errors = []

    def run(self) -> None:
        try:
            with sync.connect(*self.addresses, options=OPTIONS) as client:
                if self.name == "single":
                    for (value,) in self._batches(1):
                        client.publish("orders", value, ack_policy=AckPolicy.ALL)
                else:
                    with client.publisher("orders", ack_policy=AckPolicy.ALL, max_in_flight=200) as publisher:
                        for batch in self._batches(BATCH):
                            publisher.send_batch(batch)[0].result()
        except Exception as error:
            self.errors.append(error)

    def _batches(self, size: int):
        while not self.over.wait(self.pause):
            self.sent += [b"%s %d" % (self.name.encode(), len(self.sent) + each) for each in range(size)]
            yield self.sent[-size:]
            self.rounds += 1


def wait_rounds(publishers: list[Publisher], count: int) -> None:
    for each, wanted in [(each, each.rounds + count) for each in publishers]:
        until(lambda each=each, wanted=wanted: each.errors or each.rounds >= wanted)
        assert not each.errors


def test_messages_are_stored_once_and_in_order_while_nats_and_the_leader_are_killed(tmp_path):
    servers = Servers(tmp_path, 3)
    for server in servers.all:
        server.real_syncs = True
    with servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        publishers = [Publisher(servers, "single"), Publisher(servers, "many")]
        for publisher in publishers:
            publisher.start()
        try:
            for _ in range(soak(1, 2)):
                interrupt(servers, publishers, servers.nats.stop, servers.nats.start)
                leader = servers.leader_of("orders")
                interrupt(servers, publishers, leader.kill, leader.start)
        finally:
            for publisher in publishers:
                publisher.over.set()
                publisher.join()
        stored = until(
            lambda: values(servers.any_api(), "orders", sum(len(each.sent) for each in publishers))
        )
    for publisher in publishers:
        assert not publisher.errors
        assert [each for each in stored if each.startswith(publisher.name.encode())] == publisher.sent


def interrupt(servers, publishers, cause, repair):
    """Cause a fault while messages are in flight, and repair it."""
    for publisher in publishers:
        publisher.pause = 0
    wait_rounds(publishers, soak(5, 25))
    cause()
    for publisher in publishers:
        publisher.pause = 0.05
    repair()
    servers.wait_in_sync("orders", 3)
    wait_rounds(publishers, 3)
