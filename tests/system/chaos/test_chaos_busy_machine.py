"""The run on a busy machine notices changes of leadership, and reports the slowest syncs."""

from __future__ import annotations

from ports import free_port
from servers import NO_FAILOVER, Servers, until

from chaos.busy_machine import PARTITIONS, SERVERS, STREAM, changes, leaderships, slowest_syncs
from liftbridge.client import sync


def test_leadership_that_moves_away_and_back_is_found(tmp_path):
    servers = Servers(tmp_path, SERVERS, NO_FAILOVER)
    for server in servers.all:
        server.config["http.listen"] = f"127.0.0.1:{free_port()}"
    with servers, sync.connect(servers[0].address) as client:
        client.create_stream(STREAM, partitions=PARTITIONS, replication_factor=SERVERS)
        before = leaderships(servers, client)
        assert changes(before, leaderships(servers, client)) == []

        first = servers.leader_of(STREAM, 2)
        for leader in (next(server for server in servers.all if server is not first), first):

            def elect(leader=leader):
                client.cluster.elect(STREAM, [2], leader=leader.server_id)
                return servers.leader_of(STREAM, 2) is leader

            until(elect)
        (found,) = changes(before, leaderships(servers, client))
        assert found.startswith("the leader epoch of partition 2 went from ")


def histogram(*counts):
    buckets = zip(("0.1", "1.0", "+Inf"), counts, strict=True)
    return "".join(f'liftbridge_sync_seconds_bucket{{le="{bound}"}} {count}\n' for bound, count in buckets)


def test_slowest_syncs_are_those_of_the_highest_occupied_bucket():
    assert slowest_syncs(histogram(5, 8, 9)) == "1 of 9 syncs took more than 1.0 s"
    assert slowest_syncs(histogram(5, 9, 9)) == "4 of 9 syncs took more than 0.1 s"
    assert slowest_syncs(histogram(9, 9, 9)) == "all 9 syncs took at most 0.1 s"
