"""A removed server joins its cluster again with its old data directory, when somebody wants it back."""

from __future__ import annotations

import pytest
from calls import create, publish_many
from operating import Operator
from reuse import reused
from servers import NO_FAILOVER, Servers, constants, described, until, values

from liftbridge.admin.errors import ExitStatus
from liftbridge.proto import api_pb2, cluster_pb2

QUICK_EXIT = constants("broker.cluster.cluster", MEMBERSHIP_POLL_INTERVAL=0.1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(
        tmp_path_factory.mktemp("cluster"),
        3,
        {**NO_FAILOVER, "clustering.rejoin": "first"},
        prepare=QUICK_EXIT,
    ) as servers:
        yield servers


@pytest.fixture
def three(cluster):
    yield from reused(cluster)


@pytest.mark.parametrize("restarted", [True, False])
def test_removed_server_returns_with_old_data(three, restarted):
    """Its old replica does not replace newer messages. A restart alone does not undo the removal."""
    api, operator = three[0].api(), Operator(three[0])
    create(api, "orders", replicationFactor=2)
    publish_many(api, "orders", [b"old"] * 5, ackPolicy=api_pb2.ALL)
    gone = next(each for each in three.all[1:] if each.server_id in described(api, "orders").replicas)
    three.crash(gone)
    until(lambda: operator.broker(gone.server_id).state == cluster_pb2.FENCED)
    operator.RemoveBroker(broker=gone.server_id)
    until(lambda: operator.broker(gone.server_id) is None)
    until(lambda: len(described(api, "orders").isr) == 2)
    publish_many(api, "orders", [b"new"] * 5, ackPolicy=api_pb2.ALL)

    if restarted:
        gone.spawn()
        assert gone.wait_end(60) == ExitStatus.NOT_ACCEPTED
        gone.wait_log("clustering.rejoin")
    gone.config["clustering.rejoin"] += " and again"
    if not restarted:  # it was away, and has to hear of its removal first
        gone.spawn()
        assert gone.wait_end(60) == ExitStatus.FAILED
        gone.wait_log("start it again")
    gone.start()
    until(lambda: (found := operator.broker(gone.server_id)) and found.state == cluster_pb2.ACTIVE)

    operator.ReassignPartitions(stream="orders", replication_factor=3)
    until(lambda: len(described(api, "orders").isr) == 3)
    operator.ElectLeaders(stream="orders", leader=gone.server_id)
    until(lambda: three.leader_of("orders") is gone)
    assert values(gone.api(), "orders", 10) == [b"old"] * 5 + [b"new"] * 5
    gone.stop()
    gone.start()  # it is an ordinary member again
    until(lambda: (found := operator.broker(gone.server_id)) and found.state == cluster_pb2.ACTIVE)
