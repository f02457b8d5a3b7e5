"""Replicas of paused partitions stay in sync and are reported like others."""

from __future__ import annotations

import shutil

import pytest
from calls import TIMEOUT, create, publish_many
from operating import Operator
from reuse import reused
from servers import NO_FAILOVER, Servers, described, until, values

from liftbridge.proto import api_pb2, cluster_pb2

MESSAGES = [b"%d" % number for number in range(50)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, NO_FAILOVER) as servers:
        yield servers


@pytest.fixture
def three(cluster):
    for servers in reused(cluster):
        api = servers.any_api()
        create(api, "orders", replicationFactor=3)
        publish_many(api, "orders", MESSAGES, ackPolicy=api_pb2.ALL)
        api.PauseStream(api_pb2.PauseStreamRequest(name="orders"), timeout=TIMEOUT)
        until(lambda: all(described(each.api(), "orders").paused for each in cluster.all))
        yield servers


def in_sync(servers: Servers) -> set[str]:
    """The in-sync replicas of the paused partition."""
    found = described(servers.any_api(), "orders")
    assert found.paused
    return set(found.isr)


def wait_complete(servers: Servers) -> None:
    """Wait until all replicas are in sync, while the partition stays paused."""
    servers.wait_in_sync("orders", 3)
    assert len(in_sync(servers)) == 3


def read_by_resuming(servers: Servers) -> list[bytes]:
    """Read all messages. The resume may elect another leader, so ask for it again after a refusal."""

    def read() -> list[bytes]:
        leader = described(servers.any_api(), "orders").leader
        return values(servers.named(leader).api(), "orders", len(MESSAGES), resume=True) if leader else []

    return until(read)


def test_empty_disk_is_filled_during_the_pause(three):
    server = three[2]
    server.stop()
    shutil.rmtree(server.data_dir)
    until(lambda: len(in_sync(three)) == 2)
    server.start()
    wait_complete(three)
    assert read_by_resuming(three) == MESSAGES
    assert until(lambda: values(server.api(), "orders", len(MESSAGES), readISRReplica=True)) == MESSAGES


def test_status_reports_missing_replicas_of_paused_partitions(three):
    three.crash(three[2])
    operator = Operator(three[0])
    status = until(lambda: found if (found := operator.Status()).under_replicated else None)
    assert isinstance(status, cluster_pb2.StatusResponse)
    assert [(each.stream, len(each.isr)) for each in status.troubled] == [("orders", 2)]
    three[2].start()
    until(lambda: not operator.Status().under_replicated)
    assert len(in_sync(three)) == 3


def test_any_server_may_die_after_a_rolling_restart(three):
    for server in three.all:
        server.stop()
        until(lambda: len(in_sync(three)) == 2)
        server.start()
        wait_complete(three)
    last = three.leader_of("orders")
    for server in three.all:
        if server is not last:
            three.crash(server)
            until(lambda server=server: server.server_id not in in_sync(three))
            server.start()
            wait_complete(three)
    three.crash(last)
    until(lambda: described(three.any_api(), "orders").leader != last.server_id)
    assert read_by_resuming(three) == MESSAGES
