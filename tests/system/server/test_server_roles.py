"""Roles on the command line and in the console, and the limits between teams."""

import re
import secrets
import shlex

import httpx2 as httpx
import pytest
from calls import TIMEOUT, until
from console_support import OURS, Console, started, wait_for_cluster
from granting import granting_server

from liftbridge.client import InvalidArgumentError, PermissionDeniedError
from liftbridge.proto import api_pb2
from liftbridge.protocol.grants import Grant

DENIED = 6


@pytest.fixture(name="granting", scope="module")
def _granting(tmp_path_factory):
    with granting_server(tmp_path_factory.mktemp("roles")) as running:
        yield running


def filled(granting):
    """Return a new stream with two messages, and with a group of the same name at its start."""
    name = f"s{secrets.token_hex(4)}"
    granting.admin.create_stream(name)
    for value in (b"good", b"bad"):
        granting.admin.publish(name, value, key=b"k")
    granting.admin.cluster.reset_group(name, "earliest", stream=name)
    return name


def with_dead_job(granting, stream, group):
    with granting.admin.queue(stream, group=group) as jobs:
        next(jobs).done()
        next(jobs).reject("no")
    until(lambda: granting.admin.cluster.dead_jobs(stream, group))


# For each role, its grant and the commands of its job. {s} is a stream, a group and a queue with a dead job.
COMMANDS = {
    ("publish", "{s}"): ["publish --stream {s} one", "publish {s} two", "stream info {s}", "ls"],
    ("consume", "{s}", "{s}"): [
        "subscribe {s} --until-end",
        "subscribe {s} --group {s} --until-end --raw --exec true",
        "group list",
        "group describe {s}",
        "group reset {s} --to earliest",
        "group skip {s} -p 0 --offset 0",
        "cursor set {s} {s} 1",
        "explain {s} 0",
        "group delete {s}",
    ],
    ("work", "{s}", "{s}"): [
        "queue list",
        "queue describe {s} --group {s}",
        "queue dead {s} --group {s}",
        "subscribe {s}.dead --until-end",
        "queue retry {s} --group {s}",
        "queue pause {s} --group {s}",
        "queue purge {s} --group {s} --yes",
    ],
    ("manage", "{s}*"): [
        "stream create {s}.new --partitions 2",
        "stream edit {s} --retention-max-age 30d --yes",
        "stream readers {s}",
        "queue retry {s} --group {s}",
        "stream purge {s} --all --yes",
        "stream delete {s} --yes",
    ],
    ("observe", "*"): [
        "cluster status",
        "events --until-end",
        "group describe {s}",
        "queue describe {s}",
        "stream readers {s}",
        "explain {s} 0",
    ],
}


@pytest.mark.parametrize("grant", COMMANDS, ids=lambda grant: grant[0])
def test_role_is_enough_for_its_commands(granting, grant):
    stream = filled(granting)
    with_dead_job(granting, stream, stream)
    if grant[0] == "observe":
        granting.admin.cluster.purge_queue(stream, stream, "dead")  # `cluster status` would report it
    client = granting.client(tuple(field.format(s=stream) for field in grant))
    for command in COMMANDS[grant]:
        granting.run(client, *command.format(s=stream).split())


def test_consume_and_observe_are_enough_for_a_backup(granting, tmp_path):
    stream = filled(granting)
    with_dead_job(granting, stream, stream)
    client = granting.client(("consume", stream), ("observe", "*"))
    assert "of 2 streams" in granting.run(client, "backup", stream, "--output", str(tmp_path / "b")).out


def test_consumer_stores_dead_letters_in_a_stream_that_the_server_has_chosen(granting):
    stream, other = filled(granting), filled(granting)
    client = granting.client(("consume", stream, stream), ("consume", other, other))
    granting.admin.publish(stream, b"good")  # A message is bad only if the program accepts a later one.
    command = "subscribe", stream, "--group", stream, "--raw", "--until-end", "--dead-letters"
    with granting.connect(client) as connected:
        # Another reader could take the id of the letter first.
        connected.create_stream(f"{stream}.dead", "_exec.dead.1")
        with connected.subscribe(stream, start=1) as messages:
            taken = {"Nats-Msg-Id": f"exec/0/{stream}/1/{next(messages).timestamp}".encode()}
        connected.publish(f"{stream}.dead", b"other", headers=taken)
    granting.run(client, *command, "--exec", "! grep bad")
    assert granting.run(client, "subscribe", f"{stream}.dead", "--until-end", "--raw").out == "other\nbad\n"
    with granting.connect(client) as connected:
        with pytest.raises(InvalidArgumentError, match="too long"):
            connected.create_stream(f"{stream}.dead.dead.dead", "_exec.dead.1")
        connected.create_stream(f"{other}.dead", "_exec.dead.>", partitions=1, retention_max_messages=1)
    settings = granting.admin.cluster.streams([f"{other}.dead"])[f"{other}.dead"].settings
    assert not settings.retention_max_messages and settings.dedup_window
    assert not granting.admin.stream(f"{other}.dead").subject.startswith("_exec")


def test_denial_names_the_command_that_ends_it_and_may_agrees(granting):
    stream = filled(granting)
    client = granting.client(("consume", stream, "mine"))
    denied = granting.run(client, "group", "describe", stream, status=DENIED).err
    assert "The client is not authorized to call DescribeGroups" in denied and "restart" not in denied
    (command,) = re.findall(r"`liftbridge (grant .*?)`", denied)
    question = "may", client, "consume", stream, "--group", stream
    assert command in granting.run(client, *question, status=DENIED).out
    granting.run("admin", *shlex.split(command))
    granting.run(client, "group", "describe", stream)
    assert granting.run("admin", *question).out == f"yes, Consume: the grant `{command[6:]}`\n"
    assert "grant" in granting.run(client, "may", "admin", "admin", status=DENIED).err
    assert "neither an RPC" in granting.run("admin", "may", client, "read", status=1).err


def test_mistyped_names_are_pointed_out(granting):
    own, other = filled(granting), filled(granting)
    client = granting.client(("publish", own))
    with granting.connect(client) as team:
        with pytest.raises(PermissionDeniedError, match="'ordres'; this server knows no stream of that name"):
            team.publish("ordres", b"v")
        with pytest.raises(PermissionDeniedError, match=f"'{other}'; it lacks"):
            team.publish(other, b"v")
    assert "no grant on the stream" in granting.run(client, "stream", "info", other).out
    granting.admin.cluster.change_grants(add=[Grant("shpo", "publish", "ordres")])
    notes = granting.run("admin", "may", "shpo", "publish", "ordres").err
    assert "no stream 'ordres'" in notes and "no token for 'shpo'" in notes
    assert granting.run("admin", "may", client, "publish", own).err == ""


@pytest.mark.parametrize("groups", ["own", "*"])
def test_team_reaches_no_group_of_another_stream(granting, groups):
    own, other = filled(granting), filled(granting)
    client = granting.client(("consume", own, own if groups == "own" else "*"))
    with granting.connect(client) as team:
        assert list(team.cluster.groups().groups) == [own]
        assert set(team.cluster.streams()) == {own}
        team.cluster.reset_group(own, "latest")
        for change in (
            lambda: team.cluster.reset_group(other, "latest"),
            lambda: team.cluster.reset_group(other, "latest", stream=other),
            lambda: team.cluster.skip_message(other, partition=0, offset=0),
            lambda: team.cluster.delete_group(other),
        ):
            with pytest.raises(PermissionDeniedError, match=f"--group {other}"):
                change()
    stubs = granting.server.api(granting.files.anybody())
    login = [("authorization", f"Bearer {granting.token_file(client).read_text()}")]
    with granting.admin.consumer(other, streams=[other], consumer_id="member") as messages:
        assert next(messages).value == b"good"
        leave = api_pb2.LeaveConsumerGroupRequest(groupId=other, consumerId="member")
        refused = stubs.LeaveConsumerGroup.future(leave, metadata=login, timeout=TIMEOUT)
        assert refused.code().name == "PERMISSION_DENIED"


def test_shared_group_is_shown_and_changed_only_in_the_streams_of_the_grant(granting):
    own, other = filled(granting), filled(granting)
    granting.admin.cluster.reset_group(own, "earliest", stream=other)
    with granting.connect(granting.client(("consume", own, own))) as team:
        with pytest.raises(PermissionDeniedError, match="name one stream"):
            team.cluster.reset_group(own, "latest")
        team.cluster.reset_group(own, "earliest", stream=own)
        with granting.admin.consumer(own, streams=[own, other]) as messages:
            next(messages)
            group = team.cluster.groups([own]).groups[own]
    assert [list(member.streams) for member in group.members] == [[own]]
    assert [position.stream for position in group.positions] == [own]


def test_manager_cannot_record_the_subject_of_another_stream(granting):
    admin = granting.admin
    admin.create_stream("payroll", "team.pay.1")
    with granting.connect(granting.client(("manage", "team.*"))) as team:
        team.create_stream("team.pay")
        for widen in (
            lambda: team.create_stream("team.all", "team.>"),
            lambda: team.cluster.edit_stream("team.pay", add_subjects=["team.pay.1"]),
            lambda: team.cluster.add_partitions("team.pay", 2),
        ):
            with pytest.raises(PermissionDeniedError, match="messages of stream 'payroll'"):
                widen()


def test_removing_a_grant_ends_open_calls(granting):
    stream = filled(granting)
    grants = [("consume", stream, stream), ("work", stream, stream), ("publish", stream)]
    client = granting.client(*grants, ("observe", stream))
    with granting.connect(client) as team:
        readers = team.subscribe(stream, start="earliest"), team.consumer(stream, streams=[stream])
        with pytest.raises(PermissionDeniedError), readers[0] as messages:
            next(messages)
            team.publish(stream, b"allowed")
            granting.admin.cluster.change_grants(remove=[Grant(client, *each) for each in grants])
            list(messages)
        with pytest.raises(PermissionDeniedError):
            team.publish(stream, b"denied")
        for grant, reader in zip(grants, (readers[1], team.queue(stream, group=stream)), strict=False):
            granting.admin.cluster.change_grants(add=[Grant(client, *grant)])
            with pytest.raises(PermissionDeniedError), reader as messages:
                next(messages)
                granting.admin.cluster.change_grants(remove=[Grant(client, *grant)])
                list(messages)


def test_console_of_a_team_shows_and_changes_its_own(granting):
    own, other = filled(granting), filled(granting)
    for stream in (own, other):
        with_dead_job(granting, stream, "workers")
    client = granting.client(("consume", own, own), ("work", own, "workers"))
    flags = *granting.flags(client), "--allow-changes", "--trust-local-users"
    with started(granting.server.address, *flags) as (url, _):
        wait_for_cluster(url)
        with httpx.Client(base_url=url, headers=OURS, timeout=TIMEOUT) as http:
            console = Console(http)
            assert [row["id"] for row in console.get("groups")["rows"]] == [own]
            assert [row["stream"] for row in console.get("queues")["rows"]] == [own]
            dead = console.get("dead-jobs", stream=own, group="workers")
            assert (len(dead["jobs"]), dead["problem"]) == (1, "")
            console.get("stream", name=own)
            console.do("retry-queue", stream=own, group="workers")
            console.do("reset-group", group=own, to="latest")
            denied = console.do("reset-group", 403, group=other, to="latest")
            assert f"--group {other}" in denied["error"]
