"""How commands report unhealthy servers and partitions."""

from __future__ import annotations

import pytest
from calls import TIMEOUT, create, publish
from cli_support import cli
from operating import Operator
from ports import free_port
from servers import NO_FAILOVER, Servers, until

from liftbridge.proto import api_pb2

# The servers may not subscribe to `other.>`.
NATS = """
no_auth_user: lift
authorization { users = [ { user: lift, password: lift, permissions: {
  publish: ">", subscribe: { allow: ">", deny: "other.>" }
} } ] }
"""


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    """Two servers that may not receive everything."""
    servers = Servers(tmp_path_factory.mktemp("sick"), 2, NO_FAILOVER)
    servers.nats.config = NATS
    with servers:
        yield servers


def table(server, *command: str, status: int = 0) -> dict[str, list[str]]:
    """The rows that a command prints, by their first cells."""
    rows = [line.split("\t") for line in cli(server, *command, status=status).out.splitlines()]
    return {row[0]: row for row in rows if len(row) > 1}


def test_any_server_reports_partitions_without_messages_from_nats(two):
    name = create(two[0].api(), "audit", subject="secret.audit", partitions=2, group="workers")
    two.nats.reload(NATS.replace("other.>", "secret.>"))
    for operator in map(Operator, two.all):
        until(lambda operator=operator: len(operator.DescribeStreams(streams=[name]).problems) == 2)
    (status,) = cli(two[0], "cluster", "status", "--json", status=10).documents
    assert (status["well"], status["failing"], status["offline"]) == (False, 2, 0)
    assert [each["problems"][0]["cause"] for each in status["troubled"]] == ["nats_refused"] * 2
    assert {each["problems"][0]["broker"] for each in status["troubled"]} == {"s0", "s1"}
    text = cli(two[1], "cluster", "status", status=10).out
    assert text.startswith("Not all is well: 2 partitions do not store messages or cannot be read.\n")
    assert text.count("\tstores nothing") == text.count("let the NATS user of this server subscribe") == 2
    row = table(two[1], "stream", "list")[name]
    assert row[4] == "offline"
    assert row[6].startswith("2 of 2 partitions: NATS")
    assert table(two[0], "top", "-n", "1", "-i", "0.1")[name][6].startswith("2 of 2 partitions: NATS")
    (info,) = cli(two[0], "stream", "info", name, "--json").documents
    assert [each["state"] for each in info["partitions"]] == ["offline", "offline"]
    assert [each["problem"]["cause"] for each in info["partitions"]] == ["nats_refused"] * 2
    two[0].api().DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)
    assert cli(two[1], "cluster", "status", "--wait").out.startswith("All is well: 2 servers")


def test_message_counts_include_partitions_of_all_leaders(two):
    names = [create(two[0].api()) for _ in range(4)]
    for name in names:
        two.leader_of(name)  # both servers know the stream
        for _ in range(3):
            publish(two[0].api(), name, b"x")
    for server in two.all:
        rows = table(server, "stream", "list")
        assert [rows[name][3] for name in names] == ["3"] * 4
        rows = table(server, "top", "-n", "1", "-i", "0.1")
        assert [rows[name][2] for name in names] == ["3"] * 4
        assert "-" not in [rows[name][5] for name in names]


def test_message_counts_exclude_removed_messages(two):
    name = create(
        two[0].api(),
        retentionMaxMessages=api_pb2.NullableInt64(value=4),
        segmentMaxBytes=api_pb2.NullableInt64(value=1),
        cleanerInterval=api_pb2.NullableInt64(value=100),
    )
    two.leader_of(name)
    for _ in range(20):
        publish(two[0].api(), name, b"x")
    # The count is "unknown" if the leader answers late.
    until(lambda: table(two[1], "stream", "list")[name][3] in map(str, range(10)))
    (info,) = cli(two[0], "stream", "info", name, "--json").documents
    assert info["partitions"][0]["newest_offset"] == 19


def test_message_count_of_an_unreachable_leader_is_unknown(two):
    gone, other = two.all  # the other one has no majority, so it elects no leader
    while two.leader_of(name := create(gone.api())) is not gone:
        pass
    while two.leader_of(unconfirmed := create(gone.api())) is not other:
        pass
    gone.kill()
    until(lambda: table(other, "stream", "list")[name][3] == "unknown")
    assert unconfirmed in table(other, "stream", "list")  # its leader has no follower to confirm it
    row = table(other, "stream", "list")[name]
    assert row[4] == "offline"
    assert row[6].startswith(f"its leader {gone.server_id} does not answer {other.server_id}: ")
    gone.start()
    cli(other, "cluster", "status", "--wait")
    assert table(other, "stream", "list")[name][3:5] == ["0", "open"]


def test_unreachable_server_and_lost_nats_are_reported(tmp_path):
    servers = Servers(tmp_path, 2, NO_FAILOVER)
    servers[1].config |= {"host": "127.0.0.1", "port": free_port()}  # what it advertises; nobody is there
    with servers:
        operator = Operator(servers[1])
        # Until the two are linked, s1 reports s0 as silent.
        until(lambda: "unreachable" in [each.cause for each in operator.broker("s0").problems])
        text = cli(servers[0], "cluster", "status", status=10).out
        assert text.startswith("Not all is well: s0 reports problems.\n")
        assert "s0: s1 cannot be reached: " in text
        assert "`host` and `port` of s1" in text
        servers.nats.stop()
        until(lambda: operator.broker("s1").problems)
        # s0 cannot ask s1, so the command shows only what s0 has noticed itself.
        until(lambda: "nats_down" in [each.cause for each in operator.broker("s0").problems])
        assert "connection to NATS is down" in cli(servers[0], "cluster", "status", status=10).out
