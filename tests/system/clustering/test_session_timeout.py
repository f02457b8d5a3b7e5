"""`clustering.session.timeout`, and leaderships that move back by themselves."""

import os
import signal
import time

from calls import create, publish
from harness import freeze
from operating import Operator
from servers import NO_FAILOVER, Servers, constants, described, until

from liftbridge.broker.timeouts import MIN_SESSION_SECONDS, FailureDetectionTimeouts


def test_lease_ends_before_the_shortest_session():
    assert FailureDetectionTimeouts(session=60).lease < MIN_SESSION_SECONDS


def test_stall_shorter_than_the_session_timeout_changes_nothing(tmp_path):
    with Servers(tmp_path, 3, {"clustering.session.timeout": "60s"}) as servers:
        create(servers.any_api(), "orders", replicationFactor=3)
        leader = servers.leader_of("orders")
        freeze(leader.pid)
        time.sleep(MIN_SESSION_SECONDS + 1.5)  # the stall, which is enough for a failover by default
        os.kill(leader.pid, signal.SIGCONT)

        assert publish(leader.api(), "orders", b"x").offset == 0
        for server in servers.all:
            partition = described(server.api(), "orders")
            assert (partition.leader, len(partition.isr)) == (leader.server_id, 3)
            assert "nothing was received" not in server.log


def test_servers_with_different_timeouts_fail_over_and_leadership_moves_back(tmp_path):
    soon = constants("core.metadata.controller_decisions", _MIN_UPTIME=0.1)
    servers = Servers(tmp_path, 3, {"clustering.leader.rebalance.enabled": True}, prepare=soon)
    servers[1].config["clustering.session.timeout"] = "4s"
    servers[2].config["clustering.session.timeout"] = "60s"
    with servers:
        create(servers.any_api(), "orders", replicationFactor=3, partitions=3)
        victim = servers[2]
        (partition,) = (
            each for each in range(3) if described(servers.any_api(), "orders", each).replicas[0] == "s2"
        )
        until(lambda: servers.leader_of("orders", partition) is victim)
        victim.kill()
        assert servers.leader_of("orders", partition) is not victim
        victim.start()
        until(lambda: servers.leader_of("orders", partition) is victim, 60)


def test_leadership_moves_back_on_request(tmp_path):
    with Servers(tmp_path, 2, NO_FAILOVER) as servers:
        create(servers.any_api(), "orders", replicationFactor=2)
        preferred = servers.leader_of("orders")
        preferred.stop()
        preferred.start()
        assert servers.leader_of("orders") is not preferred
        Operator(preferred).restore_preferred_leaders()
        assert servers.leader_of("orders") is preferred
