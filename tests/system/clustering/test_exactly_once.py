"""The Python client stores each message once and in order, whatever happens to the leader."""

from __future__ import annotations

import os
import signal
import threading

import pytest
from calls import create
from servers import Servers, described, until, values

from liftbridge.client import AckPolicy, sync

MESSAGES = 2_000
BATCH = 20


class Publisher(threading.Thread):
    """Publishes numbers from 0 on, and keeps what went wrong."""

    def __init__(self, servers: Servers, name: str) -> None:
        super().__init__(name=name)
        self.addresses = [server.address for server in servers.all]
        self.acked = 0
        self.errors = []

    def run(self) -> None:
        with sync.connect(*self.addresses) as client:
            try:
                if self.name == "single":
                    for number in range(MESSAGES // 10):
                        client.publish("orders", b"single %d" % number, ack_policy=AckPolicy.ALL)
                        self.acked += 10
                else:
                    self._publish_many(client)
            except Exception as error:
                self.errors.append(error)

    def _publish_many(self, client) -> None:
        with client.publisher("orders", ack_policy=AckPolicy.ALL, max_in_flight=200) as publisher:
            for number in range(0, MESSAGES, BATCH):
                batch = [b"many %d" % each for each in range(number, number + BATCH)]
                for future in publisher.send_batch(batch)[:1]:
                    future.result()
                self.acked += BATCH


@pytest.mark.parametrize("fault", ["killed", "stopped", "frozen"])
def test_messages_are_stored_once_and_in_order_while_leaders_are(tmp_path, fault):
    publish_during(tmp_path, fault)


def test_messages_are_stored_once_and_in_order_while_nats_restarts(tmp_path):
    publish_during(tmp_path, "without NATS")


def publish_during(tmp_path, fault):
    with Servers(tmp_path, 3) as servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        publishers = [Publisher(servers, "single"), Publisher(servers, "many")]
        for publisher in publishers:
            publisher.start()
        for third in (1, 2):
            until(lambda third=third: min(each.acked for each in publishers) >= third * MESSAGES // 4)
            leader = servers.leader_of("orders")
            if fault == "without NATS":
                servers.nats.stop()
                servers.nats.start()
            elif fault == "frozen":
                os.kill(leader.process.pid, signal.SIGSTOP)
                other = next(each for each in servers.all if each is not leader).api()
                until(lambda old=leader, api=other: described(api, "orders").leader != old.server_id)
                os.kill(leader.process.pid, signal.SIGCONT)
            else:
                leader.kill() if fault == "killed" else leader.stop()
                leader.start()
            until(lambda: len(described(servers.any_api(), "orders").isr) == 3)
        for publisher in publishers:
            publisher.join()
            assert not publisher.errors
        count = MESSAGES + MESSAGES // 10
        stored = values(servers.leader_of("orders").api(), "orders", count)
        for name, number in (("many", MESSAGES), ("single", MESSAGES // 10)):
            assert [each for each in stored if each.startswith(name.encode())] == [
                b"%s %d" % (name.encode(), each) for each in range(number)
            ]
