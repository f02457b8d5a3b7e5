"""Servers that lost data which other replicas have."""

from __future__ import annotations

import os
import shutil

import pytest
from calls import TIMEOUT, create, publish, publish_many
from harness import Server
from in_sync_reads import wait_readable
from reuse import reused
from servers import NO_FAILOVER, Servers, constants, values

from liftbridge.proto import api_pb2

VALUES = [b"%d" % number for number in range(100)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, NO_FAILOVER) as servers:
        yield servers


@pytest.fixture
def servers(cluster):
    yield from reused(cluster)


def cut_log(server: Server, *, unnoticed: bool) -> None:
    """Cut the only log of a server to half. Without the index file it looks as if it was never longer."""
    (log,) = (server.data_dir / "streams").rglob("*.log")
    os.truncate(log, log.stat().st_size // 2)
    if unnoticed:
        log.with_suffix(".index").unlink(missing_ok=True)


@pytest.mark.parametrize("unnoticed", [True, False])
def test_complete_replica_leads_after_a_common_start(servers, unnoticed):
    """The damaged server ran last, so the metadata lists only that one as in sync."""
    create(servers.any_api(), "orders", replicationFactor=3)
    publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
    damaged = servers.leader_of("orders")
    for server in sorted(servers.all, key=lambda server: server is damaged):
        server.stop()
    cut_log(damaged, unnoticed=unnoticed)
    servers.start_together(*servers.all)
    leader = servers.leader_of("orders")
    assert leader is not damaged
    assert values(leader.api(), "orders", len(VALUES)) == VALUES
    servers.wait_in_sync("orders", 3)
    if unnoticed:
        wait_readable(damaged, "orders")
        assert values(damaged.api(), "orders", len(VALUES), readISRReplica=True) == VALUES


def test_server_with_lost_messages_leaves_the_isr_until_it_catches_up(servers):
    create(servers.any_api(), "orders", replicationFactor=3)
    publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
    leader = servers.leader_of("orders")
    damaged = next(server for server in servers.all if server is not leader)
    damaged.kill()
    cut_log(damaged, unnoticed=True)
    damaged.start()
    servers.wait_in_sync("orders", 3)
    servers.crash(leader)
    assert values(servers.leader_of("orders").api(), "orders", len(VALUES)) == VALUES


def test_paused_partition_gets_a_complete_leader_after_a_resume(servers):
    """During the pause, the damaged server gets the lost messages, and then becomes the leader."""
    create(servers.any_api(), "orders", replicationFactor=3)
    publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
    damaged = next(server for server in servers.all if server is not servers.leader_of("orders"))
    pause = api_pb2.PauseStreamRequest(name="orders")
    servers.any_api().PauseStream(pause, timeout=TIMEOUT)
    damaged.kill()
    cut_log(damaged, unnoticed=True)
    damaged.start()
    while (leader := servers.leader_of("orders")) is not damaged:
        servers.wait_in_sync("orders", 3)
        leader.stop()
        leader.start()
    assert publish(damaged.api(), "orders", b"after", ackPolicy=api_pb2.ALL).offset == len(VALUES)
    assert values(servers.leader_of("orders").api(), "orders", len(VALUES) + 1) == [*VALUES, b"after"]


def everything_is_back(servers: Servers, server: Server, count: int) -> None:
    """Wait until a server has all messages in sync, and votes."""
    servers.wait_in_sync("orders", 3)
    wait_readable(server, "orders")
    assert values(server.api(), "orders", count, readISRReplica=True) == (VALUES * 2)[:count]


def test_old_copy_of_a_data_directory_catches_up(servers, tmp_path, monkeypatch):
    create(servers.any_api(), "orders", replicationFactor=3)
    publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
    server = servers.leader_of("orders")
    server.stop()
    shutil.copytree(server.data_dir, tmp_path / "copy")
    server.start()
    create(servers.any_api(), "later", replicationFactor=3)
    publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
    server.kill()
    shutil.rmtree(server.data_dir)
    (tmp_path / "copy").rename(server.data_dir)
    # If it heard of the newer revision only later, it would exit and ask for another start.
    monkeypatch.setattr(
        server, "prepare", constants("broker.cluster.old_copy", REVISION_CHECK_TIMEOUT=TIMEOUT)
    )
    server.start()
    server.wait_log("because its data directory was restored from an outdated copy")
    everything_is_back(servers, server, 2 * len(VALUES))
    servers.wait_in_sync("later", 3)
    servers.wait_members(3)


def test_server_with_an_empty_disk_gets_all_replicas(servers):
    create(servers.any_api(), "orders", replicationFactor=3)
    publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
    server = servers.leader_of("orders")
    server.kill()
    shutil.rmtree(server.data_dir)
    server.start()
    everything_is_back(servers, server, len(VALUES))
