"""Draining of servers and elections by operators, while clients publish."""

from __future__ import annotations

import grpc
import pytest
from calls import create, publish, publish_many, refused
from in_sync_reads import wait_readable
from operating import Operator
from publishers import Publishers, all_stored_once
from reuse import reused
from servers import NO_FAILOVER, Servers, described, until, values

from liftbridge.core.metadata.features import FEATURE_LEVEL
from liftbridge.proto import api_pb2, cluster_pb2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, NO_FAILOVER) as servers:
        yield servers


@pytest.fixture
def three(cluster):
    yield from reused(cluster)


def test_status_lists_servers_and_problems(three):
    create(three[1].api(), "orders", partitions=3, replicationFactor=3)
    create(three[1].api(), "single", partitions=3)
    for server in three.all:
        until(lambda server=server: Operator(server).Status().streams == 2)
        status = Operator(server).Status()
        assert [broker.id for broker in status.brokers] == ["s0", "s1", "s2"]
        assert {broker.state for broker in status.brokers} == {cluster_pb2.ACTIVE}
        assert {(broker.replicas, broker.leaders) for broker in status.brokers} == {(4, 2)}
        assert [broker.id for broker in status.brokers if broker.controller] == [status.controller]
        assert all(broker.votes and broker.feature_level for broker in status.brokers)
        assert (status.streams, status.partitions, status.feature_level) == (2, 6, FEATURE_LEVEL)
        assert not status.troubled
    three.crash(three[2])
    operator = Operator(three[1])
    status = until(lambda: (found := operator.Status()).offline and found)
    assert (status.offline, status.under_replicated, status.moving) == (1, 3, 0)
    assert operator.broker("s2").state == cluster_pb2.FENCED
    worst, *others = status.troubled
    assert (worst.stream, worst.leader, list(worst.eligible)) == ("single", "", ["s2"])
    assert {each.stream for each in others} == {"orders"}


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


def test_drain_lasts_over_restarts(three):
    operator = Operator(three[0])
    operator.DrainBroker(broker="s1")
    # Whoever decides on metadata is another one, too.
    until(lambda: operator.Status().controller not in ("", "s1"))
    for server in three.all:
        assert server.stop() == 0
        server.start()
    api = three[0].api()
    create(api, "orders", partitions=4)
    assert {described(api, "orders", number).leader for number in range(4)} == {"s0", "s2"}
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "drained"):
        create(api, "wide", replicationFactor=3)
    operator = Operator(three[0])
    with refused(grpc.StatusCode.NOT_FOUND, "'s9'"):
        operator.DrainBroker(broker="s9")
    operator.DrainBroker(broker="s0")
    with refused(grpc.StatusCode.FAILED_PRECONDITION, "nobody would be left to lead"):
        operator.DrainBroker(broker="s2")
    operator.DrainBroker(broker="s1", end=True)
    create(api, "again", partitions=4)
    assert {described(api, "again", number).leader for number in range(4)} == {"s1", "s2"}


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


def test_incomplete_replica_leads_after_unclean_election(three):
    """Messages that only the dead server has are lost. It truncates them when it returns."""
    api = three[2].api()
    create(api, "orders", replicationFactor=2)  # on the first two, as nobody has anything yet
    assert set(described(api, "orders").replicas) == {"s0", "s1"}
    common, lost = [b"%d" % number for number in range(10)], [b"lost %d" % number for number in range(10)]
    publish_many(api, "orders", common, ackPolicy=api_pb2.ALL)
    three.crash(three[0])
    # Only the new leader knows when it receives messages. Others may publish before that.
    successor = three[1].api()
    until(lambda: list(described(successor, "orders").isr) == ["s1"])
    publish_many(successor, "orders", lost, ackPolicy=api_pb2.ALL)
    three.crash(three[1])
    three[0].start()
    operator = Operator(three[2])
    until(lambda: operator.Status().offline)
    (refusal,) = operator.ElectLeaders(stream="orders", leader="s0").partitions
    assert (refusal.leader, refusal.refusal) == ("", "s0 is not in sync")
    (elected,) = operator.ElectLeaders(stream="orders", unclean=True).partitions
    assert (elected.leader, elected.refusal) == ("s0", "")
    for server in three[0], three[2]:
        server.wait_log("partition 0 of stream orders is led by s0, which may lack messages")
    assert publish(api, "orders", b"after", ackPolicy=api_pb2.ALL).offset == 10
    three[1].start()
    until(lambda: len(described(api, "orders").isr) == 2)
    for server in three.all[:2]:
        wait_readable(server, "orders")
        assert values(server.api(), "orders", 11, readISRReplica=True) == [*common, b"after"]
