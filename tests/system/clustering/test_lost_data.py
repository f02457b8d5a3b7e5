"""Servers that lost data which other replicas have."""

from __future__ import annotations

import os
import shutil

import pytest
from calls import TIMEOUT, create, publish, publish_many
from harness import Server
from servers import NO_FAILOVER, Servers, described, until, values

from liftbridge.proto import api_pb2

VALUES = [b"%d" % number for number in range(1000)]


def cut_log(server: Server, *, unnoticed: bool) -> None:
    """Cut the only log of a server to half. Without the index file it looks as if it was never longer."""
    (log,) = (server.data_dir / "streams").rglob("*.log")
    os.truncate(log, log.stat().st_size // 2)
    if unnoticed:
        log.with_suffix(".index").unlink(missing_ok=True)


@pytest.mark.parametrize("unnoticed", [True, False])
def test_complete_replica_leads_after_a_common_start(tmp_path, unnoticed):
    """The damaged server ran last, so the metadata lists only that one as in sync."""
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
        damaged = servers.leader_of("orders")
        for server in sorted(servers.all, key=lambda server: server is damaged):
            server.stop()
        cut_log(damaged, unnoticed=unnoticed)
        for server in servers.all:
            server.spawn()
        for server in servers.all:
            server.wait_up()
        leader = servers.leader_of("orders")
        assert leader is not damaged
        assert values(leader.api(), "orders", len(VALUES)) == VALUES
        until(lambda: len(described(damaged.api(), "orders").isr) == 3)
        if unnoticed:
            assert values(damaged.api(), "orders", len(VALUES), readISRReplica=True) == VALUES


def test_server_with_lost_messages_leaves_the_isr_until_it_catches_up(tmp_path):
    with Servers(tmp_path, 3) as servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
        leader = servers.leader_of("orders")
        damaged = next(server for server in servers.all if server is not leader)
        damaged.kill()
        cut_log(damaged, unnoticed=True)
        damaged.start()
        until(lambda: len(described(damaged.api(), "orders").isr) == 3)
        leader.kill()
        assert values(servers.leader_of("orders").api(), "orders", len(VALUES)) == VALUES


def test_paused_partition_gets_a_complete_leader_after_a_resume(tmp_path):
    """During the pause, the damaged server gets the lost messages, and then becomes the leader."""
    with Servers(tmp_path, 3) as servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
        damaged = next(server for server in servers.all if server is not servers.leader_of("orders"))
        pause = api_pb2.PauseStreamRequest(name="orders")
        servers.any_api().PauseStream(pause, timeout=TIMEOUT)
        damaged.kill()
        cut_log(damaged, unnoticed=True)
        damaged.start()
        while (leader := described(damaged.api(), "orders").leader) != damaged.server_id:
            servers.named(leader).stop()
            servers.named(leader).start()
        assert publish(damaged.api(), "orders", b"after", ackPolicy=api_pb2.ALL).offset == len(VALUES)
        assert values(servers.leader_of("orders").api(), "orders", len(VALUES) + 1) == [*VALUES, b"after"]


def everything_is_back(servers: Servers, server: Server, count: int) -> None:
    """Wait until a server has all messages in sync, and votes."""
    until(lambda: len(described(server.api(), "orders").isr) == 3)
    assert values(server.api(), "orders", count, readISRReplica=True) == (VALUES * 2)[:count]


def test_old_copy_of_a_data_directory_catches_up(tmp_path):
    with Servers(tmp_path, 3) as servers:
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
        server.start()
        server.wait_log("because its data directory was restored from an outdated copy")
        everything_is_back(servers, server, 2 * len(VALUES))
        until(lambda: len(described(server.api(), "later").isr) == 3)
        servers.wait_members(3)


def test_server_with_an_empty_disk_gets_all_replicas(tmp_path):
    with Servers(tmp_path, 3) as servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
        server = servers.leader_of("orders")
        server.kill()
        shutil.rmtree(server.data_dir)
        server.start()
        everything_is_back(servers, server, len(VALUES))
