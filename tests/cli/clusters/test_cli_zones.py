"""Real servers in three zones: the loss of each zone, the commands, and servers of the previous release."""

import itertools

import pytest
import released
from cli_support import cli
from operating import Operator
from servers import NO_FAILOVER, SLOW_FAILOVER, Servers, metadata, until

from liftbridge.client import AckPolicy, LiftbridgeError, sync

MIN_ISR = {"clustering.min.insync.replicas": 2, "cursors.stream.partitions": 1}


def in_zones(directory, zones, config):
    servers = Servers(directory, len(zones), MIN_ISR | config)
    for server, zone in zip(servers.all, zones, strict=True):
        server.config["clustering.zone"] = zone
    return servers


def zones_of_replicas(servers, *streams):
    """Return the distinct placements of some streams, or of all, as sorted letters."""
    return {
        "".join(sorted(servers.named(each).config["clustering.zone"] for each in partition.replicas))
        for stream in metadata(servers.any_api(), *streams).streamMetadata
        for partition in stream.partitions.values()
    }


def wait_safe(servers):
    def is_safe():
        found = operator.Status()
        return not (found.risks or found.moving or found.rebalancing or found.under_replicated)

    operator = Operator(next(servers.running()))
    until(is_safe, alive=servers.alive)


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(600)
def test_six_servers_lose_each_zone_in_turn(tmp_path):
    acked, counter = {number: {} for number in range(6)}, itertools.count()

    def write_and_check():
        with sync.connect(*(each.address for each in servers.running())) as client:

            def publish(number):
                value = b"%d" % next(counter)
                ack = client.publish("orders", value, partition=number, ack_policy=AckPolicy.ALL, timeout=5)
                acked[number][ack.offset] = value
                return True

            for number, expected in acked.items():
                until(lambda number=number: publish(number), retry_on=LiftbridgeError)
                with client.subscribe("orders", partition=number, start="earliest", stop="latest") as found:
                    assert expected.items() <= {each.offset: each.value for each in found}.items()

    with in_zones(tmp_path, "aabbcc", SLOW_FAILOVER) as servers:
        cli(servers[0], "stream", "create", "orders", "--partitions", "4", "--replication-factor", "3")
        cli(servers[0], "cluster", "partitions", "orders", "6")
        wait_safe(servers)
        assert zones_of_replicas(servers) == {"abc"}
        write_and_check()
        for first in 0, 2, 4:
            zone = servers.all[first : first + 2]
            for server in zone:
                server.kill()
            write_and_check()
            servers.start_together(*zone)
            wait_safe(servers)
        write_and_check()


def test_status_names_partitions_at_risk_and_rebalance_repairs_them(tmp_path):
    with in_zones(tmp_path, "aabc", NO_FAILOVER) as servers:
        asked = servers[0]
        cli(asked, "stream", "create", "orders", "--partitions", "2", "--replication-factor", "3")
        cli(asked, "cluster", "reassign", "orders", "--partition", "1", "--to", "s0,s1,s2")
        until(lambda: len(Operator(asked).Status().risks[0].partitions) == 1)
        cli(asked, "cluster", "status", "--wait")  # waiting cannot help, so it ends
        lines = cli(asked, "cluster", "status", status=10).out.splitlines()
        reason = "1 partition would not survive the loss of one zone"
        assert lines[0] == f"Not all is well: {reason}."
        assert f"At risk: {reason} (orders/1); run `liftbridge cluster rebalance`." in lines
        (document,) = cli(asked, "cluster", "status", "--json", status=10).documents
        assert [(each["cause"], each["partitions"]) for each in document["risks"]] == [
            ("zone_shared", [["orders", 1]])
        ]

        cli(asked, "backup", "orders", "--output", str(tmp_path / "backup"))
        cli(asked, "cluster", "rebalance")
        wait_safe(servers)
        cli(asked, "cluster", "status", "--wait")  # s3 updates its catch-up progress every two seconds
        assert "At risk" not in cli(asked, "cluster", "status").out
        cli(asked, "stream", "delete", "orders", "--yes")
        cli(asked, "restore", str(tmp_path / "backup"))
        assert zones_of_replicas(servers) == {"abc"}


@pytest.mark.long
@pytest.mark.timeout(900)  # the released version may have to be built first
def test_zones_and_machines_work_during_an_upgrade(tmp_path):
    def restart(server, environment, zone):
        assert server.stop() == 0
        server.environment = environment
        server.config.pop("clustering.zone", None)
        server.config |= {"clustering.zone": zone} if zone else {}
        server.start()
        cli(server, "cluster", "status", "--wait")

    def reported(server):
        found = sorted(Operator(server).Status().brokers, key=lambda each: each.id)
        return "".join(each.rack or "-" for each in found), {bool(each.machine) for each in found}

    old = released.environment()
    servers = Servers(tmp_path, 4, MIN_ISR | NO_FAILOVER | {"clustering.raft.snapshot.threshold": 1})
    for server in servers.all:
        server.environment = old
    with servers:
        for server, zone in zip(servers.all[1:], "aab", strict=True):
            restart(server, {}, zone)
        assert [reported(each) for each in servers.all] == [("-aab", {True})] * 4
        cli(servers[1], "stream", "create", "orders", "--partitions", "4", "--replication-factor", "3")
        restart(servers[0], {}, "c")
        assert zones_of_replicas(servers, "orders") == {"abc"}
        wait_safe(servers)

        restart(servers[1], old, "")
        assert [reported(each) for each in servers.all] == [("c-ab", {True})] * 4
        restart(servers[1], {}, "a")
        cli(servers[1], "cluster", "upgrade", "finish")
        until(lambda: [reported(each) for each in servers.all] == [("caab", {True})] * 4)
