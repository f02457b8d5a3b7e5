"""Replacing and removing servers, by running the commands that the errors recommend."""

import re

import grpc
from calls import TIMEOUT, create, publish, publish_many, refused
from cli_support import CONFIG, advised, cli, client_options, started
from operating import Operator, wait_formed
from servers import NO_FAILOVER, SLOW_FAILOVER, Servers, described, until, values

from liftbridge.proto import api_pb2, cluster_pb2


def voters(operator: Operator) -> list[str]:
    return [each.id for each in operator.Status().brokers if each.votes]


def test_dead_server_is_replaced(tmp_path):
    with Servers(tmp_path, 3, CONFIG | SLOW_FAILOVER) as servers:
        wait_formed(servers.all)
        first = servers[0]
        api, operator = first.api(), Operator(first)
        create(api, "orders", replicationFactor=3)
        publish_many(api, "orders", [b"order"], ackPolicy=api_pb2.ALL)
        for name in "notes", "paused":
            create(api, name, partitions=3)
            for number, server in enumerate(servers.all):
                operator.ReassignPartitions(
                    moves=[cluster_pb2.Move(stream=name, partition=number, replicas=[server.server_id])]
                )
        cli(first, "cluster", "status", "--wait")
        for number in range(3):
            cli(first, "publish", "--stream", "notes", "--partition", str(number), "old")
        cli(first, "publish", "--stream", "notes", "--partition", "2", "read")
        cli(first, "group", "reset", "readers", "--stream", "notes", "--to", "latest")
        cli(first, "stream", "pause", "paused")
        servers[2].kill()
        until(lambda: operator.broker("s2").state == cluster_pb2.FENCED)

        # Every command that meets the dead server names it. These three wait for a leader, so they overlap.
        impatient = client_options(retry_timeout=0.2)
        with (
            started(first, "subscribe", "notes", "-p", "2", "--until-end", prepare=impatient) as reading,
            started(first, "cluster", "elect", "notes", "--unclean", "--yes", "--timeout", "25") as electing,
        ):
            with refused(grpc.StatusCode.UNKNOWN, "nobody leads partition 2 of stream 'notes'; start s2"):
                publish(api, "notes", b"x", partition=2, ackPolicy=api_pb2.ALL)
            assert b"(s2)" in reading.communicate(b"", timeout=TIMEOUT)[1]
            election = electing.communicate(b"", timeout=TIMEOUT)[0].decode()
            assert (reading.returncode, electing.returncode) == (5, 1)
        assert "s2 is down" in cli(first, "cluster", "replicas", "notes", "3", status=1).err
        assert "s2 is down" in cli(first, "cluster", "replicas", "orders", "3").err
        remove = advised(cli(first, "cluster", "rebalance", "--dry-run").err, "remove")
        assert advised(cli(first, "cluster", "status", status=10).out, "remove") == remove

        refusal = cli(first, *remove, status=1).err
        assert "start another server" in refusal
        assert "of stream 'notes' (partition 2), stream 'paused' (partition 2);" in refusal
        give_up = advised(refusal, "--accept-loss")
        assert advised(election, "remove") == give_up
        # Nothing is given up as long as the removal has another obstacle.
        assert "start another server" in cli(first, *give_up, status=1).err
        assert list(described(api, "notes", 2).replicas) == ["s2"]

        servers.join()
        done = cli(first, *give_up, "--wait")
        assert re.findall(r"partition (\d) of stream (\w+) continues", done.err) == [
            ("2", "notes"),
            ("2", "paused"),
        ]
        assert cli(first, "cluster", "status", "--wait").out.startswith("All is well: 3 servers")
        until(lambda: voters(operator) == ["s0", "s1", "s3"])
        servers.wait_in_sync("orders", 3)
        assert values(servers[3].api(), "orders", 1, readISRReplica=True) == [b"order"]
        for name in "notes", "paused":
            cli(first, "publish", "--stream", name, "--partition", "2", "new")
        read = [
            cli(first, "subscribe", "notes", "-p", str(n), "--until-end").out.split()[-1] for n in range(3)
        ]
        assert read == ["old", "old", "new"]
        cli(first, *advised(done.err, "group reset"))
        (group,) = operator.DescribeGroups(groups=["readers"]).groups
        assert [each.lag for each in group.positions] == [0, 0, 1]

        # If the server returns after all, it is refused and keeps what it has.
        logs = sorted(servers[2].data_dir.glob("streams/*/*/*.log"))
        servers[2].spawn()
        assert servers[2].wait_end(60) == 11
        assert set(logs) <= set(servers[2].data_dir.glob("streams/*/*/*.log"))


def test_cluster_shrinks_from_three_servers_to_one(tmp_path):
    with Servers(tmp_path, 3, CONFIG | NO_FAILOVER | {"clustering.min.insync.replicas": 2}) as servers:
        wait_formed(servers.all)
        last = servers[1]
        api, operator = last.api(), Operator(last)
        create(api, "orders", replicationFactor=1)
        edit = ("stream", "edit", "orders", "--min-isr", "3")
        cli(last, *advised(cli(last, *edit, status=1).err, "replicas"))
        cli(last, "cluster", "status", "--wait")
        cli(last, *edit)
        cli(last, "stream", "edit", "orders", "--min-isr", "2")
        publish_many(api, "orders", [b"order"], ackPolicy=api_pb2.ALL)
        until(lambda: len(described(api, "__cursors").isr) == 3)
        cli(last, "cursor", "set", "reader", "orders", "0")
        assert "would add them again" in cli(last, "cluster", "replicas", "__cursors", "1", status=1).err

        cli(last, "cluster", "drain", "s2")
        for command in ("elect", "--leader", "s2"), ("remove", "s0"):
            undrain = advised(cli(last, "cluster", *command, status=1).err, "drain")
        cli(last, *undrain)

        cli(last, *advised(cli(last, "cluster", "remove", "s2", status=1).err, "replicas"))
        cli(last, "cluster", "remove", "s2", "--wait")
        assert servers[2].wait_end() == 0
        until(lambda: len(voters(operator)) == 1)

        # The voter goes next, and is killed as soon as the command allows it.
        (voter,) = voters(operator)
        last = servers[1 - int(voter[1])]
        fewer = advised(cli(last, "cluster", "remove", voter, status=1).err, "replicas")
        cli(last, *advised(cli(last, *fewer, status=1).err, "edit"))
        cli(last, *fewer)
        cli(last, "cluster", "remove", voter, "--wait")
        servers.named(voter).kill()

        last.stop()
        last.start()
        assert cli(last, "cluster", "status", "--wait").out.startswith("All is well: 1 server")
        assert cli(last, "cursor", "get", "reader", "orders").out.split()[-1] == "0"
        cli(last, "cursor", "set", "reader", "orders", "1")
        cli(last, "publish", "--stream", "orders", "--ack", "all", "more")
        assert values(last.api(), "orders", 2) == [b"order", b"more"]
        create(last.api(), "new")
