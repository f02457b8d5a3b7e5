"""Leadership transfers lose no message and refuse none."""

from __future__ import annotations

import itertools
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from calls import create
from harness import freeze
from operating import Operator
from publishers import PATIENT_STOP, Publishers, all_stored_once
from reuse import reused
from rounds import soak
from servers import NO_FAILOVER, Servers, constants, described, until, values

from liftbridge.proto import api_pb2

# New leaders hear late what their predecessors have left, and transfers wait for that.
SLOW_TAKEOVER = (
    constants("broker.partitions.leadership_transfer", COMMIT_TIMEOUT=10)
    + """
import trio
from liftbridge.broker.replication.held_messages import LeaderHandoverBuffer

take = LeaderHandoverBuffer.take

async def take_slowly(self, predecessor, key):
    await trio.sleep(0.5)
    return await take(self, predecessor, key)

LeaderHandoverBuffer.take = take_slowly
"""
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 4, NO_FAILOVER, prepare=PATIENT_STOP) as servers:
        yield servers


@pytest.fixture
def four(cluster):
    """s0 leads `orders`, which has a replica on every server. s3 is for clients and is never stopped."""
    for servers in reused(cluster):
        create(servers.any_api(), "orders", replicationFactor=4)
        assert servers.leader_of("orders") is servers[0]
        yield servers


def bystander(four: Servers):
    """A follower that can be frozen without delaying clients or the controller."""
    controller = until(lambda: Operator(four[3]).Status().controller)
    return next(server for server in four.all[1:3] if server.server_id != controller)


@pytest.mark.soak
def test_new_leader_takes_over_before_it_transfers_again(tmp_path):
    """It first stores and commits the messages held by its predecessor."""
    with Servers(tmp_path, 3, NO_FAILOVER, prepare=SLOW_TAKEOVER) as servers:
        api = servers[0].api()
        create(api, "orders", replicationFactor=3)
        first = servers.leader_of("orders")
        second, third = (server for server in servers.all if server is not first)
        operators = [Operator(server) for server in servers.all]
        with Publishers(api, servers.nats.url, "orders") as publishers, ThreadPoolExecutor(1) as threads:
            for leader, following in [(second, third), (first, second), (third, first)][: soak(1, 3)]:
                asked = threads.submit(operators[0].ElectLeaders, stream="orders", leader=leader.server_id)
                until(lambda leader=leader: described(api, "orders").leader == leader.server_id)
                operators[1].ElectLeaders(stream="orders", leader=following.server_id)
                asked.result()
        all_stored_once(servers, publishers)


def test_rolling_restart_loses_refuses_and_repeats_no_message(four):
    api = four[3].api()
    with Publishers(api, four.nats.url, "orders") as publishers:
        for server in four.all[:3]:
            four.wait_in_sync("orders", 4)
            assert server.stop() == 0
            server.start()
    all_stored_once(four, publishers)


def test_stopping_server_waits_for_a_slow_replica(four):
    """Messages that wait for its acks are not refused."""
    api = four[3].api()
    with Publishers(api, four.nats.url, "orders") as publishers:
        leader = four.leader_of("orders")
        slow = bystander(four)
        freeze(slow.pid)
        # Longer than a leader waits that does not stop.
        going_on = threading.Timer(1.6, os.kill, (slow.pid, signal.SIGCONT))
        going_on.start()
        assert leader.stop() == 0
        going_on.join()
    all_stored_once(four, publishers)


@pytest.mark.soak
def test_repeated_transfer_request_refuses_no_message(four):
    """It waits for a slow replica. Meanwhile the partition changes, so that who asked first is refused at the
    end, and another one asks, who is not."""
    api = four[3].api()
    replicas = list(described(api, "orders").replicas)
    with Publishers(api, four.nats.url, "orders") as publishers, ThreadPoolExecutor(4) as threads:
        leader = four.leader_of("orders")
        slow = bystander(four)
        successor = next(server for server in four.all if server not in (leader, slow))
        operator = Operator(four[3])

        def after(seconds, do, *args, **fields):
            time.sleep(seconds)
            do(*args, **fields)

        for _ in range(soak(2, 5)):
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


@pytest.mark.soak
def test_concurrent_transfer_requests_cause_one_transfer(four):
    """Operators want the same leader while the partition changes, so that one of them is refused: its end
    must not have the old leader go on in the middle of the other's."""
    api, operators = four[3].api(), [Operator(server) for server in four.all]
    replicas = list(described(api, "orders").replicas)
    with Publishers(api, four.nats.url, "orders") as publishers, ThreadPoolExecutor(4) as threads:
        for number in range(soak(4, 20)):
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


def test_stopping_server_acks_stored_messages(four):
    """A message without an ack is not stored, so clients can publish it elsewhere."""
    api = four[0].api()
    sent, acked = [], []

    def requests():
        for number in itertools.count():
            sent.append(b"%d" % number)
            yield api_pb2.PublishRequest(stream="orders", value=sent[-1], ackPolicy=api_pb2.ALL)
            time.sleep(0.002)

    with pytest.raises(grpc.RpcError) as ended:
        for response in api.PublishAsync(requests()):
            acked.append(response.ack.offset)
            if len(acked) == 20:
                four[0].process.terminate()
    assert ended.value.code() == grpc.StatusCode.UNAVAILABLE
    assert four[0].wait_end() == 0
    leader = four.leader_of("orders")
    assert described(leader.api(), "orders").newestOffset + 1 == len(acked)
    assert values(leader.api(), "orders", len(acked)) == sent[: len(acked)]
