"""Acks of a partition leader whose lease has expired."""

from __future__ import annotations

import os
import queue
import signal
import threading
import time

from calls import TIMEOUT, RequestQueue, create
from harness import freeze
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.proto import api_pb2


def test_waiting_acks_are_sent_when_the_lease_is_renewed(tmp_path):
    """Of two replicas one is gone, and without a majority of servers the other one acks nothing by itself.
    Nothing more is published then, and no follower says anything."""
    with Servers(tmp_path, 3, NO_FAILOVER) as three:
        create(three.any_api(), "orders", replicationFactor=2, minIsr=api_pb2.NullableInt32(value=2))
        leader = three.leader_of("orders")
        replicas = set(described(leader.api(), "orders").replicas)
        (other,) = (server for server in three.all if server.server_id not in replicas)
        (follower,) = (server for server in three.all if server not in (leader, other))
        three.crash(follower)
        until(lambda: list(described(leader.api(), "orders").isr) == [leader.server_id])
        requests, acks = RequestQueue(), queue.Queue()

        def publish() -> None:
            for response in leader.api().PublishAsync(iter(requests), timeout=4 * TIMEOUT):
                acks.put(response.ack.correlationId)

        thread = threading.Thread(target=publish)
        thread.start()
        freeze(other.pid)
        try:
            last = _publish_until_silence(requests, acks)
        finally:
            os.kill(other.pid, signal.SIGCONT)
        assert acks.get(timeout=TIMEOUT) == last
        requests.close()
        thread.join()


def _publish_until_silence(requests: RequestQueue, acks: queue.Queue[str]) -> str:
    """Publish one message after the other; returns the first that has no ack a second later."""
    number = 0
    while True:
        number += 1
        requests.send(stream="orders", value=b"x", correlationId=str(number), ackPolicy=api_pb2.LEADER)
        try:
            assert acks.get(timeout=1.0) == str(number)
        except queue.Empty:
            return str(number)
        time.sleep(0.1)
