"""Removal of live and dead servers, and rebalancing to new ones, while clients publish."""

from __future__ import annotations

import shutil

import grpc
import pytest
from calls import create, publish_many, refused
from operating import Operator
from publishers import Publishers, all_stored_once
from reuse import reused
from servers import NO_FAILOVER, Servers, constants, described, metadata, until, values

from liftbridge.proto import api_pb2, cluster_pb2

# A removed server that is started again may wait in vain for a confirmation before it exits.
QUICK_EXIT = constants("broker.cluster.cluster", REMOVAL_NOTICE_SECONDS=0.5, MEMBERSHIP_POLL_INTERVAL=0.1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 4, NO_FAILOVER, prepare=QUICK_EXIT) as servers:
        yield servers


@pytest.fixture
def four(cluster):
    yield from reused(cluster)


def votes(operator: Operator) -> set[str]:
    return {broker.id for broker in operator.Status().brokers if broker.votes}


@pytest.mark.parametrize("deciding", [False, True])
def test_server_is_removed_without_client_errors(four, deciding):
    """It exits when the others no longer need its vote, even if it is the controller."""
    controller = until(lambda: Operator(four[3]).Status().controller)
    gone = (
        four.named(controller)
        if deciding
        else next(each for each in four.all if each.server_id != controller)
    )
    staying = next(each for each in four.all if each is not gone)
    api, operator = staying.api(), Operator(staying)
    create(api, "orders", replicationFactor=3)
    create(api, "single", partitions=4)
    publish_many(api, "single", [b"x"] * 10, ackPolicy=api_pb2.ALL)
    replicas = [gone.server_id, *[each.server_id for each in four.all if each is not gone][:2]]
    operator.ReassignPartitions(moves=[{"stream": "orders", "partition": 0, "replicas": replicas}])
    operator.wait_still()
    operator.ElectLeaders(stream="orders", leader=gone.server_id)
    with Publishers(api, four.nats.url, "orders") as publishers:
        operator.RemoveBroker(broker=gone.server_id)
        assert gone.wait_end(60) == 0
        until(lambda: operator.broker(gone.server_id) is None)
    all_stored_once(four, publishers)
    gone.wait_log("was removed from its cluster")
    left = {"s0", "s1", "s2", "s3"} - {gone.server_id}
    until(lambda: votes(operator) == left)
    assert set(described(api, "orders").replicas) == left
    assert all(set(described(api, "single", number).replicas) <= left for number in range(4))
    assert values(four.named(described(api, "single").leader).api(), "single", 10) == [b"x"] * 10
    with refused(grpc.StatusCode.NOT_FOUND, "was removed"):
        operator.RemoveBroker(broker=gone.server_id)
    # It says so also when somebody starts it again.
    gone.spawn()
    assert gone.wait_end(60) == 11
    until(lambda: gone.log.count("removed from") >= 2)
    # With an empty data directory it takes part again, under its old id.
    shutil.rmtree(gone.data_dir)
    gone.start()
    until(lambda: (found := operator.broker(gone.server_id)) and found.state == cluster_pb2.ACTIVE)


def test_server_needed_for_replicas_cannot_be_removed(four):
    api, operator = four[0].api(), Operator(four[0])
    create(api, "orders", replicationFactor=4)
    with refused(grpc.StatusCode.FAILED_PRECONDITION, "too few brokers"):
        operator.RemoveBroker(broker="s1")
    operator.ReassignPartitions(stream="orders", replication_factor=3)
    operator.wait_still()
    operator.RemoveBroker(broker="s1")
    assert four[1].wait_end(60) == 0
    shutil.rmtree(four[1].data_dir)


def test_rebalance_to_new_servers_causes_no_client_errors(four):
    """Two servers were drained when the partitions were created."""
    api, operator = four[0].api(), Operator(four[0])
    for name in "s2", "s3":
        operator.DrainBroker(broker=name)
    create(api, "orders", replicationFactor=2)
    create(api, "others", partitions=7, replicationFactor=2)
    for name in "s2", "s3":
        operator.DrainBroker(broker=name, end=True)
    planned = operator.Rebalance(dry_run=True).moves
    assert [broker.replicas for broker in operator.Status().brokers] == [8, 8, 0, 0]
    assert sum(len(set(move.replicas) - set(move.before)) for move in planned) == 8
    with Publishers(api, four.nats.url, "orders") as publishers:
        assert operator.Rebalance().moves == planned
        until(lambda: not operator.Rebalance(dry_run=True).moves and not operator.Status().moving)
    all_stored_once(four, publishers)
    assert [broker.replicas for broker in operator.Status().brokers] == [4, 4, 4, 4]
    assert len(metadata(api).brokers) == 4


def test_removal_of_a_dead_server_removes_its_vote(four):
    """With four votes, only one may be missing. After the removal there are three votes."""
    api, operator = four[0].api(), Operator(four[0])
    create(api, "orders", replicationFactor=3)
    dead = next(each for each in four.all[1:] if each.server_id in described(api, "orders").replicas)
    with Publishers(api, four.nats.url, "orders") as publishers:
        operator.DrainBroker(broker=dead.server_id)
        four.crash(dead)
        until(lambda: operator.broker(dead.server_id).state == cluster_pb2.FENCED)
        operator.RemoveBroker(broker=dead.server_id)
        until(lambda: operator.broker(dead.server_id) is None)
        until(lambda: len(votes(operator)) == 3)
        until(lambda: len(described(api, "orders").isr) == 3)
    all_stored_once(four, publishers)
    another = next(each for each in four.all[1:] if each is not dead)
    four.crash(another)
    until(lambda: create(api))
    # One that was away while it was removed is told when it comes back.
    dead.spawn()
    assert dead.wait_end(60) == 11
    dead.wait_log("removed from")
    shutil.rmtree(dead.data_dir)
