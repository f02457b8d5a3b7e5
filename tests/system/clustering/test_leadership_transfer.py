"""Leadership transfers lose no message and refuse none."""

from __future__ import annotations

import itertools
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from calls import create
from harness import freeze
from operating import Operator
from publishers import Publishers, all_stored_once
from rounds import soak
from servers import NO_FAILOVER, Servers, described, until, values

from liftbridge.proto import api_pb2


@pytest.fixture
def four(tmp_path):
    """Four servers: one that clients are connected to, and three to be stopped."""
    with Servers(tmp_path, 4, NO_FAILOVER) as servers:
        yield servers


def test_stopping_server_acks_stored_messages(four):
    """A message without an ack is not stored, so clients can publish it elsewhere."""
    api = four[0].api()
    create(api, "orders", replicationFactor=4)
    sent, acked = [], []

    def requests():
        for number in itertools.count():
            sent.append(b"%d" % number)
            yield api_pb2.PublishRequest(stream="orders", value=sent[-1], ackPolicy=api_pb2.ALL)
            time.sleep(0.001)

    stopping = threading.Timer(0.5, four[0].process.terminate)
    stopping.start()
    with pytest.raises(grpc.RpcError) as ended:
        acked.extend(response.ack.offset for response in api.PublishAsync(requests()))
    assert ended.value.code() == grpc.StatusCode.UNAVAILABLE
    assert four[0].wait_end() == 0
    leader = four.leader_of("orders")
    assert described(leader.api(), "orders").newestOffset + 1 == len(acked)
    assert values(leader.api(), "orders", len(acked)) == sent[: len(acked)]


def test_rolling_restart_loses_refuses_and_repeats_no_message(four):
    api = four[3].api()
    create(api, "orders", replicationFactor=4)
    with Publishers(api, four.nats.url, "orders") as publishers:
        for number in range(3):
            server = four[number]
            until(lambda: len(described(api, "orders").isr) == 4)
            assert server.stop() == 0
            server.start()
    print({kind: len(sent) for kind, sent in publishers.sent.items()}, publishers.slowest)
    all_stored_once(four, publishers)


def test_stopping_server_waits_for_a_slow_replica(four):
    """Messages that wait for its acks are not refused."""
    api = four[3].api()
    create(api, "orders", replicationFactor=4)
    with Publishers(api, four.nats.url, "orders") as publishers:
        leader = four.leader_of("orders")
        slow = next(server for server in four.all[:3] if server is not leader)
        freeze(slow.pid)
        # Longer than a leader waits that does not stop.
        going_on = threading.Timer(1.6, os.kill, (slow.pid, signal.SIGCONT))
        going_on.start()
        assert leader.stop() == 0
        going_on.join()
        leader.start()
    all_stored_once(four, publishers)


def test_repeated_transfer_request_refuses_no_message(four):
    """It waits for a slow replica. Meanwhile the partition changes, so that who asked first is refused at the
    end, and another one asks, who is not."""
    api = four[3].api()
    create(api, "orders", replicationFactor=4)
    replicas = list(described(api, "orders").replicas)
    with Publishers(api, four.nats.url, "orders") as publishers, ThreadPoolExecutor(4) as threads:
        leader = four.leader_of("orders")
        slow = next(server for server in four.all[1:3] if server is not leader)
        successor = next(server for server in four.all if server not in (leader, slow))
        operator = Operator(four[3])

        def after(seconds, do, *args, **fields):
            time.sleep(seconds)
            do(*args, **fields)

        for _ in range(5):
            replicas.reverse()
            move = {"stream": "orders", "partition": 0, "replicas": replicas}
            wish = {"stream": "orders", "leader": successor.server_id}
            freeze(slow.pid)
            steps = [
                threads.submit(after, 0.0, operator.ElectLeaders, **wish),
                threads.submit(after, 0.2, operator.ReassignPartitions, moves=[move]),
                threads.submit(after, 0.4, operator.ElectLeaders, **wish),
                threads.submit(after, 0.6, os.kill, slow.pid, signal.SIGCONT),
            ]
            for step in steps:
                step.result()
            leader, successor = successor, leader
    all_stored_once(four, publishers)


def test_new_leader_takes_over_before_it_transfers_again(tmp_path):
    """It first stores and commits the messages held by its predecessor."""
    servers = Servers(tmp_path, 3, NO_FAILOVER)
    for server in servers.all:
        server.prefix = (sys.executable, str(Path(__file__).with_name("slow_new_leader.py")))
    with servers:
        api = servers[0].api()
        create(api, "orders", replicationFactor=3)
        first = servers.leader_of("orders")
        second, third = (server for server in servers.all if server is not first)
        operators = [Operator(server) for server in servers.all]
        with Publishers(api, servers.nats.url, "orders") as publishers, ThreadPoolExecutor(1) as threads:
            for leader, following in ((second, third), (first, second), (third, first)):
                asked = threads.submit(operators[0].ElectLeaders, stream="orders", leader=leader.server_id)
                until(lambda leader=leader: described(api, "orders").leader == leader.server_id)
                operators[1].ElectLeaders(stream="orders", leader=following.server_id)
                asked.result()
        all_stored_once(servers, publishers)


@pytest.mark.soak
def test_concurrent_transfer_requests_cause_one_transfer(four):
    """Operators want the same leader while the partition changes, so that one of them is refused: its end
    must not have the old leader go on in the middle of the other's."""
    api, operators = four[3].api(), [Operator(server) for server in four.all]
    create(api, "orders", replicationFactor=4)
    replicas = list(described(api, "orders").replicas)
    with Publishers(api, four.nats.url, "orders") as publishers, ThreadPoolExecutor(4) as threads:
        for number in range(soak(8, 20)):
            leader, order = replicas[number % 4], replicas[number % 4 :] + replicas[: number % 4]
            asked = [
                threads.submit(operator.ElectLeaders, stream="orders", leader=leader)
                for operator in operators[:3]
            ]
            move = {"stream": "orders", "partition": 0, "replicas": order}
            operators[3].ReassignPartitions(moves=[move])
            for each in asked:
                each.result()
    all_stored_once(four, publishers)
