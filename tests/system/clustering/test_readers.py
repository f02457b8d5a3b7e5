"""Every server of a cluster knows who reads a stream, or says what it does not know."""

from __future__ import annotations

import signal

from calls import create, subscribe
from harness import freeze
from in_sync_reads import wait_readable
from operating import Operator
from servers import NO_FAILOVER, Servers


def test_subscriptions_on_all_servers_are_found(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER | {"cursors.stream.partitions": 3}) as servers:
        name = create(servers.any_api(), replicationFactor=3)
        for server in servers.all:
            wait_readable(server, name)
        calls = [subscribe(server.api(), name, readISRReplica=True) for server in servers.all]
        for server in servers.all:
            found = Operator(server).DescribeReaders(stream=name)
            assert sorted(each.broker for each in found.subscriptions) == ["s0", "s1", "s2"]
            assert not found.incomplete
        freeze(servers[2].pid)
        try:
            found = Operator(servers[0]).DescribeReaders(stream=name)
        finally:
            servers[2].process.send_signal(signal.SIGCONT)
        assert "s2" not in [each.broker for each in found.subscriptions]
        assert any(each.startswith("the subscriptions on s2 are not known") for each in found.incomplete)
        for call in calls:
            call.cancel()
