"""`liftbridge cluster` on three real servers."""

from __future__ import annotations

import json

import pytest
from calls import create, publish_many
from cli_support import NOBODY, cli, on_terminal, started
from operating import wait_formed
from servers import NO_FAILOVER, Servers, described, until, values

from liftbridge import __version__
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.move_file import read_moves
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def three(tmp_path_factory, cluster_deployment):
    """Three servers; a test leaves them running, in sync, and neither drained nor on their way."""
    with cluster_deployment(tmp_path_factory.mktemp("operated"), 3, NO_FAILOVER) as servers:
        wait_formed(servers.all)
        yield servers


def status(servers: Servers, exit_status: int = 0) -> dict:
    """The output of `cluster status --json`."""
    asked = next(servers.running())
    (document,) = cli(asked, "cluster", "status", "--json", status=exit_status).documents
    return document


def test_status_of_a_healthy_cluster_has_two_lines(three):
    name = create(three.any_api(), partitions=2, replicationFactor=3)
    cli(three[0], "cluster", "status", "--wait")
    for server in three.all:
        lines = cli(server, "cluster", "status").out.splitlines()
        found = status(three)
        assert lines == [
            f"All is well: 3 servers, {found['streams']} streams, {found['partitions']} partitions."
            if found["streams"] > 1
            else f"All is well: 3 servers, 1 stream, {found['partitions']} partitions.",
            f"{found['controller']} is the controller.",
            f"All servers run version {__version__}; all features are on.",
        ]
    assert (found["well"], found["troubled"], found["offline"]) == (True, [], 0)
    assert name in cli(three[0], "stream", "list").out


@pytest.mark.direct_only
def test_brokers_lists_state_address_and_vote_of_each_server(three):
    documents = cli(three[1], "cluster", "brokers", "--json").documents
    assert [(each["broker"], each["state"], each["votes"]) for each in documents] == [
        ("s0", "active", True),
        ("s1", "active", True),
        ("s2", "active", True),
    ]
    assert [each["addresses"] for each in documents] == [[server.address] for server in three.all]
    assert sum(each["controller"] for each in documents) == 1
    rows = [line.split("\t") for line in cli(three[1], "cluster", "brokers").out.splitlines()]
    assert [row[:4] for row in rows] == [[f"s{n}", three[n].address, "-", "active"] for n in range(3)]
    assert all(0 < each["disk"]["free_bytes"] <= each["disk"]["total_bytes"] for each in documents)
    assert all(int(row[8]) > 0 for row in rows)


def test_drain_says_that_the_majority_needs_the_server(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
        wait_formed(servers.all)
        assert servers[2].stop() == 0
        done = cli(servers[0], "cluster", "drain", "s1", "--wait", status=1)
        assert "s1 is drained, but the majority needs its vote; start s2 before you stop it" in done.err


def test_drained_server_leads_again_after_the_drain(three):
    api = three.any_api()
    name = create(api, partitions=6, replicationFactor=3, minIsr=api_pb2.NullableInt32(value=2))
    alone = create(api, partitions=3, replicationFactor=1)
    (kept,) = (n for n in range(3) if described(api, alone, n).leader == "s1")
    done = cli(three[0], "cluster", "drain", "s1", "--wait")
    assert done.out == (
        f"s1 can be stopped, but nobody else has a replica of {alone}/{kept}: it has no leader meanwhile\n"
    )
    assert "s1" not in {described(three[0].api(), name, number).leader for number in range(6)}
    lines = cli(three[0], "cluster", "status").out.splitlines()
    assert lines[0].startswith("All is well")
    assert lines[2].startswith("At risk:") and "with one replica" in lines[2] and f"{alone}/0" in lines[2]
    assert lines[3:-1] == ["s1 is drained; `liftbridge cluster drain s1 --end` lets it lead again."]

    assert three[1].stop() == 0
    until(lambda: not described(api, alone, kept).leader)
    found = status(three, exit_status=10)
    assert (found["well"], found["offline"], found["under_replicated"] >= 6) == (False, 1, True)
    (offline,) = (each for each in found["troubled"] if each["leader"] is None)
    assert (offline["stream"], offline["partition"], offline["replicas"]) == (alone, kept, ["s1"])
    text = cli(three[0], "cluster", "status", status=10).out
    assert text.startswith("Not all is well: s1 is down; 1 partition has no leader; ")
    assert f"\n{alone}\t{kept}\tno leader until s1 is back\t-\ts1\t" in text

    with started(three[0], "cluster", "status", "--wait") as waiting:
        three[1].start()
        assert waiting.wait(60) == 0
    assert "s1" not in {described(three[0].api(), name, number).leader for number in range(6)}, (
        "still drained"
    )
    assert cli(three[0], "cluster", "drain", "s1", "--end").out == "s1 may lead again\n"
    elected = cli(three[0], "cluster", "elect", name, "--json").documents
    assert {each["leader"] for each in elected} <= {"s1"}, "unless it leads again by itself already"
    partitions = [described(three[0].api(), name, number) for number in range(6)]
    assert [each.leader for each in partitions] == [each.replicas[0] for each in partitions]
    assert "s1" in {each.leader for each in partitions}
    assert cli(three[0], "cluster", "elect", name).out == ""


@pytest.mark.one_address
def test_elect_makes_the_given_server_leader(three):
    name = create(three.any_api(), partitions=2, replicationFactor=2)
    three.leader_of(name)  # every server knows the stream
    replicas = {number: list(described(three.any_api(), name, number).replicas) for number in range(2)}
    leader, follower = replicas[0]
    done = cli(three[2], "cluster", "elect", name, "-p", "0", "--leader", follower)
    assert done.out == f"{name}\t0\t{follower}\telected\n"
    (absent,) = {"s0", "s1", "s2"} - {leader, follower}
    done = cli(three[2], "cluster", "elect", name, "-p", "0", "--leader", absent, "--json", status=1)
    assert done.documents[0]["leader"] in replicas[0]
    assert "no replica" in done.documents[0]["refusal"]
    assert json.loads(done.err)["error"] == "1 partition did not get the requested leader"


def test_unclean_election_requires_a_flag_and_confirmation(three):
    """The last in-sync replica is down, and the other one lacks messages."""
    name = create(three.any_api(), replicationFactor=2)
    leader = three.leader_of(name)
    others = [server for server in three.all if server is not leader]
    follower = next(each for each in others if each.server_id in described(leader.api(), name).replicas)
    publish_many(leader.api(), name, [b"both"], ackPolicy=api_pb2.ALL)
    assert follower.stop() == 0
    api = leader.api()
    until(lambda: list(described(api, name).isr) == [leader.server_id])
    publish_many(leader.api(), name, [b"one"], ackPolicy=api_pb2.ALL)
    assert leader.stop() == 0
    follower.start()
    api = follower.api()
    until(lambda: not described(api, name).leader)

    elect = ("cluster", "elect", name, "--unclean")
    assert cli(follower, *elect, status=2).err.endswith("add --yes to proceed\n")
    asked, shown = on_terminal(follower, *elect, typed=b"no\n")
    assert asked == 1
    assert f"Partition 0 of stream {name} has no leader." in shown
    assert f"known to be on: {leader.server_id}." in shown
    assert shown.endswith("Nothing was changed.\n")
    assert not described(follower.api(), name).leader
    asked, shown = on_terminal(follower, *elect, typed=b"yes\n")
    assert (asked, f" {follower.server_id} " in shown.partition("RESULT")[2]) == (0, True), shown
    assert values(follower.api(), name, 1) == [b"both"]
    assert described(follower.api(), name).newestOffset == 0, "the other message is lost"

    leader.start()
    cli(follower, "cluster", "status", "--wait")
    assert described(follower.api(), name).newestOffset == 0, "also when who had it is back"
    asked, shown = on_terminal(follower, *elect)
    assert (asked, "has a leader; nothing was changed" in shown) == (0, True)


@pytest.mark.one_address
def test_replicas_are_moved_by_flags_and_by_a_file(three, tmp_path):
    api = three.any_api()
    name = create(api, replicationFactor=1)
    old = three.leader_of(name).server_id
    new = min({"s0", "s1", "s2"} - {old})
    assert cli(three[0], "cluster", "reassign", name, "--to", new).out == f"{name}\t0\t{old}\t{new}\n"
    until(lambda: list(described(api, name).replicas) == [new])
    shown = on_terminal(three[0], "cluster", "reassign", name, "--to", new)
    assert shown == (0, "All replicas are there already.\n")
    move = {"stream": name, "partition": 0, "replicas": [old]}
    (tmp_path / "moves").write_text(json.dumps(move))
    status, shown = on_terminal(three[0], "cluster", "reassign", "--file", str(tmp_path / "moves"))
    assert (status, "1 partition began to move" in shown) == (0, True)
    until(lambda: list(described(api, name).replicas) == [old])
    assert cli(three[0], "cluster", "rebalance", "--end", "--json").documents == [{"rebalancing": False}]
    cli(three[0], "cluster", "status", "--wait")


def test_missing_names_are_reported(three):
    """Each kind of error has its own exit status and advice."""
    for command in (("drain", "s9"), ("drain", "s9", "--end"), ("elect", "--leader", "s9")):
        done = cli(three[0], "cluster", *command, status=3)
        assert "'s9'; `liftbridge cluster brokers` lists the servers" in done.err
    assert "liftbridge stream list" in cli(three[0], "cluster", "elect", "nothing", status=3).err
    assert cli(NOBODY, "cluster", "status", status=5).out == ""


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("elect", "-p", "1"), "--partition needs the name of a stream"),
        (("elect", "--unclean", "--yes"), "--unclean needs the name of a stream"),
        (("reassign",), "give either STREAM and --to, or --file"),
        (("reassign", "x"), "give either STREAM and --to, or --file"),
        (("reassign", "x", "--file", "-"), "give either STREAM and --to, or --file"),
        (("reassign", "x", "--to", "s1,,s2"), "'s1,,s2' is not a list of servers"),
        (("reassign", "x", "--to", "s1,s1"), "distinct ids"),
        (("reassign", "--file", "/nonexistent"), "/nonexistent: No such file"),
        (("replicas", "x", "0"), "'0' is not an integer from 1"),
        (("partitions", "x"), "required: count"),
        (("drain",), "required: SERVER"),
        ((), "required: ACTION"),
    ],
)
def test_invalid_command_line_is_rejected(arguments, text):
    done = cli(NOBODY, "cluster", *arguments, status=2)
    assert text in done.err
    assert done.out == ""


@pytest.mark.parametrize(
    "line",
    [
        b"x",
        b"[]",
        b"{}",
        b"[" * 100_000,
        b'{"stream": "x", "partition": true, "replicas": ["a"]}',
        b'{"stream": "x", "partition": -1, "replicas": ["a"]}',
        b'{"stream": "x", "partition": 4294967296, "replicas": ["a"]}',
        b'{"stream": "x", "partition": 0, "replicas": []}',
        b'{"stream": "x", "partition": 0, "replicas": [1]}',
        b'{"stream": 1, "partition": 0, "replicas": ["a"]}',
    ],
)
def test_invalid_moves_are_rejected(line, tmp_path):
    file = tmp_path / "moves"
    file.write_bytes(b'{"stream": "x", "partition": 0, "replicas": ["a"]}\n\n' + line)
    with pytest.raises(CommandError, match="line 3: this is not a valid move; a line is") as refused:
        read_moves(str(file))
    assert refused.value.status is ExitStatus.USAGE


def test_moves_may_come_from_windows(tmp_path):
    file = tmp_path / "moves"
    file.write_bytes('{"stream": "Küche", "partition": 0, "replicas": ["a"]}\r\n'.encode("utf-8-sig"))
    (move,) = read_moves(str(file))
    assert (move.stream, move.replicas) == ("Küche", ("a",))


def test_empty_list_of_moves_is_rejected():
    assert "there are no moves" in cli(NOBODY, "cluster", "reassign", "--file", "-", status=2).err
