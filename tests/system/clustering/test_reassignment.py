"""Replicas move and partitions are added, while clients publish.

What has moved is asked of the server that was asked whether it has: another may hear of it later.
"""

from __future__ import annotations

import glob

import grpc
import pytest
from calls import create, publish, publish_many, refused
from operating import Operator
from publishers import Publishers, all_stored_once
from reuse import reused
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(
        tmp_path_factory.mktemp("cluster"), 4, {**NO_FAILOVER, "clustering.raft.snapshot.threshold": 1}
    ) as servers:
        yield servers


@pytest.fixture
def four(cluster):
    yield from reused(cluster)


def files(server, partition: int = 0) -> list[str]:
    """The files of a partition on a server's disk, for any stream."""
    # `Path.glob` of Python 3.11 fails if the server deletes a directory meanwhile.
    return glob.glob(f"streams/*/{partition}/*.log", root_dir=server.data_dir)


def test_reassignment_causes_no_client_errors(four):
    """Both replicas move, including the leader."""
    api, operator = four[3].api(), Operator(four[3])
    create(api, "orders", replicationFactor=2)
    before = set(described(api, "orders").replicas)
    after = sorted({"s0", "s1", "s2", "s3"} - before)
    with Publishers(api, four.nats.url, "orders") as publishers:
        (begun,) = operator.ReassignPartitions(
            moves=[{"stream": "orders", "partition": 0, "replicas": after}]
        ).moves
        assert (list(begun.replicas), set(begun.before)) == (after, before)
        operator.wait_still()
    found = described(api, "orders")
    assert (list(found.replicas), found.leader) == (after, after[0])
    all_stored_once(four, publishers)
    for server in four.all:
        until(lambda server=server: bool(files(server)) == (server.server_id in after))
    assert not operator.ReassignPartitions(
        moves=[{"stream": "orders", "partition": 0, "replicas": after}]
    ).moves


def test_replication_factor_changes_without_client_errors(four):
    api, operator = four[3].api(), Operator(four[3])
    create(api, "orders", replicationFactor=1)
    with Publishers(api, four.nats.url, "orders") as publishers:
        for factor in 3, 2:
            assert operator.ReassignPartitions(stream="orders", replication_factor=factor).moves
            operator.wait_still()
            found = described(api, "orders")
            assert len(found.replicas) == len(found.isr) == factor
    all_stored_once(four, publishers)
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "cannot have 5 replicas"):
        operator.ReassignPartitions(stream="orders", replication_factor=5)
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "either moves, or a stream"):
        operator.ReassignPartitions()
    with refused(grpc.StatusCode.NOT_FOUND, "No such stream"):
        operator.ReassignPartitions(stream="other", replication_factor=2)


def test_paused_partition_moves_and_stays_paused(four):
    api, operator = four[3].api(), Operator(four[3])
    create(api, "orders", replicationFactor=1)
    publish_many(api, "orders", [b"%d" % number for number in range(10)], ackPolicy=api_pb2.ALL)
    api.PauseStream(api_pb2.PauseStreamRequest(name="orders"), timeout=30)
    operator.ReassignPartitions(moves=[{"stream": "orders", "partition": 0, "replicas": ["s3"]}])
    operator.wait_still()
    found = described(api, "orders")
    assert (found.leader, found.paused) == ("s3", True)
    assert publish(api, "orders", b"more", ackPolicy=api_pb2.ALL).offset == 10


def test_added_partitions_take_messages_at_once(four):
    api, operator = four[3].api(), Operator(four[3])
    create(api, "orders", partitions=2, replicationFactor=3)
    api.JoinConsumerGroup(
        api_pb2.JoinConsumerGroupRequest(groupId="g", consumerId="c", streams=["orders"]), timeout=30
    )
    with Publishers(api, four.nats.url, "orders") as publishers:
        operator.AddPartitions(stream="orders", partitions=5)
        for server in four.all:
            for number in range(2, 5):
                ack = publish(server.api(), "orders", b"x", partition=number, ackPolicy=api_pb2.ALL)
                assert ack.msgSubject == f"orders.{number}"
    all_stored_once(four, publishers)
    assert {len(described(api, "orders", number).replicas) for number in range(5)} == {3}
    operator.AddPartitions(stream="orders", partitions=5)  # as an answer may have been lost
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "cannot be reduced"):
        operator.AddPartitions(stream="orders", partitions=4)
    with refused(grpc.StatusCode.NOT_FOUND, "No such stream"):
        operator.AddPartitions(stream="other", partitions=4)
