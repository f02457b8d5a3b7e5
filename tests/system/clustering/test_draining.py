"""Draining of servers and elections by operators, while clients publish."""

from __future__ import annotations

import grpc
import pytest
from calls import create, refused
from operating import Operator
from publishers import Publishers, all_stored_once
from reuse import reused
from servers import NO_FAILOVER, Servers, described

from liftbridge.proto import cluster_pb2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, NO_FAILOVER) as servers:
        yield servers


@pytest.fixture
def three(cluster):
    yield from reused(cluster)


def test_drain_moves_leaderships_without_client_errors(three):
    api = three[2].api()
    create(api, "orders", replicationFactor=3)
    with Publishers(api, three.nats.url, "orders") as publishers:
        for server in three.all[:2]:
            name = server.server_id
            Operator(three[2]).DrainBroker(broker=name)
            found = described(api, "orders")
            assert found.leader != name
            assert len(found.isr) == 3
            assert Operator(three[2]).broker(name).state == cluster_pb2.DRAINING
            Operator(three[2]).DrainBroker(broker=name, end=True)
            assert Operator(three[2]).broker(name).state == cluster_pb2.ACTIVE
    all_stored_once(three, publishers)


def test_operator_chooses_leaders(three):
    api = three[0].api()
    create(api, "orders", partitions=3, replicationFactor=3)
    operator = Operator(three[1])
    elected = operator.ElectLeaders(stream="orders", leader="s2").partitions
    assert [(each.leader, each.refusal) for each in elected] == [("s2", "")] * len(elected)
    assert {described(three[1].api(), "orders", number).leader for number in range(3)} == {"s2"}
    # It is the preferred leader now, so nothing moves the leadership back.
    assert {described(three[1].api(), "orders", number).replicas[0] for number in range(3)} == {"s2"}
    assert not operator.ElectLeaders().partitions
    operator.DrainBroker(broker="s0")
    with refused(grpc.StatusCode.FAILED_PRECONDITION, "'s0' is drained"):
        operator.ElectLeaders(stream="orders", leader="s0")
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "name a stream"):
        operator.ElectLeaders(unclean=True)
    with refused(grpc.StatusCode.NOT_FOUND, "No such partition"):
        operator.ElectLeaders(stream="orders", partitions=[7])
