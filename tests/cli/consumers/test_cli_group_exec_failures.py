"""`subscribe --exec` with a target that rejects some messages, or is down."""

import json
import re
import signal
from datetime import timedelta

import pytest
from calls import TIMEOUT, create, fresh, publish, publish_many, read_all
from cli_support import advised, cli, line_of, started
from secured import Files
from servers import NO_FAILOVER, Servers, until

from liftbridge.client import sync

NEVER = range(0)  # the numbers of the runs during which the target is down
QUICK_RETRIES = "patch('liftbridge.cli.messages.execution.policy._FIRST_BACKOFF', 0.02)\n"


class Sink:
    """A group whose program stores each batch, unless a value contains `bad` or the target is down."""

    def __init__(self, server, folder, *partitions, down=NEVER):
        self.server = server
        self.folder = folder
        self.stream = create(server.api(), partitions=len(partitions))
        self.group = fresh("group")
        for partition, values in enumerate(partitions):
            publish_many(server.api(), self.stream, [value.encode() for value in values], partition=partition)
        (folder / "rows").touch()
        program = (
            f"cd {folder}; cat >batch; echo >>runs; run=$(wc -l <runs); "
            f"[ $run -lt {down.start} -o $run -ge {down.stop} ] && ! grep -q bad batch && cat batch >>rows"
        )
        self.command = "subscribe", self.stream, "--group", self.group, "--raw", "--exec", program

    def run(self, *flags, status=0):
        return cli(self.server, *self.command, "--until-end", *flags, status=status, prepare=QUICK_RETRIES)

    def started(self, *flags):
        return started(self.server, *self.command, *flags, prepare=QUICK_RETRIES)

    def rows(self):
        return (self.folder / "rows").read_text().split()

    def dead(self):
        return [letter.value.decode() for letter in read_all(self.server.api(), f"{self.stream}.dead")]

    def positions(self, client):
        partitions = sorted(client.stream(self.stream).partitions)
        return [client.fetch_cursor(f"__group:{self.group}", self.stream, number) for number in partitions]


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


def numbered(count, prefix="", bad=()):
    return [f"bad{offset}" if offset in bad else f"{prefix}{offset}" for offset in range(count)]


def good(values):
    return [value for value in values if "bad" not in value]


def note_with(process, words):
    while words not in (note := line_of(process.stderr)):
        assert note, "the command has ended"
    return note


def test_bad_message_is_named_and_only_its_partition_waits(shared, stubs, client, tmp_path):
    sink = Sink(shared, tmp_path, numbered(40, "a"), numbered(40, "b", bad={37}), numbered(40, "c"))
    with sink.started("--batch-wait", "0.2") as process:
        assert "offset 37 of partition 1 is not committed" in line_of(process.stderr)
        publish(stubs, sink.stream, b"a40")
        until(lambda: sink.positions(client) == [40, 36, 39])
        assert "--partition 1 --offset 37" in note_with(process, "it is bad")
    by_partition = sorted(sink.rows(), key=lambda row: row[0])
    assert by_partition == numbered(41, "a") + numbered(37, "b") + numbered(40, "c")


@pytest.mark.parametrize("bad", [2, 4], ids=["middle", "last"])
def test_advised_command_skips_the_message_while_the_member_runs(shared, tmp_path, bad):
    values = numbered(5, bad={bad})
    sink = Sink(shared, tmp_path, values)
    with sink.started("--until-end") as process:
        cli(shared, *advised(line_of(process.stderr), "group skip"))
        assert process.wait(TIMEOUT) == 0
    assert sink.rows() == good(values)


@pytest.mark.parametrize("flags", [(), ("--batch-size", "1"), ("--batch-size", "100")], ids=str)
def test_first_and_adjacent_bad_messages_become_dead_letters(shared, client, tmp_path, flags):
    bad = [0, *range(5, 11), 18]
    values = numbered(20, bad=bad)
    sink = Sink(shared, tmp_path, values)
    sink.run("--dead-letters", *flags)
    assert (sink.rows(), sink.dead()) == (good(values), [values[offset] for offset in bad])
    assert sink.positions(client) == [19]


def test_skipped_message_is_not_tried_early(shared, client, tmp_path):
    sink = Sink(shared, tmp_path, ["bad", "skipped", "last"])
    client.cluster.reset_group(sink.group, "earliest", stream=sink.stream)
    client.cluster.skip_message(sink.group, partition=0, offset=1)
    sink.run("--dead-letters")
    assert (sink.rows(), sink.dead()) == (["last"], ["bad"])


def test_bad_last_message_waits_for_a_later_one(shared, stubs, tmp_path):
    sink = Sink(shared, tmp_path, ["first", "bad"])
    assert "offset 1 of partition 0 is left for the next run" in sink.run("--dead-letters", status=1).err
    publish(stubs, sink.stream, b"later")
    sink.run("--dead-letters")
    assert (sink.rows(), sink.dead()) == (["first", "later"], ["bad"])


@pytest.mark.parametrize("down", [range(1, 3), range(1, 9), range(3, 5), range(3, 14), range(5, 12)], ids=str)
def test_outage_during_a_split_blames_no_good_message(shared, tmp_path, down):
    values = numbered(40, bad={25})
    sink = Sink(shared, tmp_path, values, down=down)
    notes = sink.run("--dead-letters", "--batch-size", "40").err
    assert sink.dead() == ["bad25"]
    assert set(re.findall(r"offset (\d+) .*it is bad", notes)) <= {"25"}
    # The probe during which an outage ends is repeated in its place.
    assert list(dict.fromkeys(reversed(sink.rows())))[::-1] == good(values)
    assert len(sink.rows()) <= len(good(values)) + 1


def test_outage_keeps_the_order_without_dead_letters(shared, tmp_path):
    sink = Sink(shared, tmp_path, numbered(40), down=range(1, 6))
    assert "it is bad" not in sink.run("--batch-size", "40").err
    assert sink.rows() == numbered(40)


def test_message_is_committed_only_after_its_dead_letter_is_acked(shared, client, tmp_path):
    sink = Sink(shared, tmp_path, ["first", "bad", "last"])
    client.create_stream(f"{sink.stream}.dead")
    client.set_readonly(f"{sink.stream}.dead")
    with sink.started("--dead-letters", "--until-end") as process:
        note_with(process, "cannot take its dead letter")
        assert sink.positions(client) == [0]
        client.set_readonly(f"{sink.stream}.dead", readonly=False)
        assert process.wait(TIMEOUT) == 0
    assert (sink.rows(), sink.dead()) == (["first", "last"], ["bad"])


@pytest.mark.parametrize("queue_first", [False, True])
def test_dead_letters_share_their_stream_and_form_with_a_queue(shared, client, tmp_path, queue_first):
    def reject_in_queue():
        with client.queue(sink.stream, group="workers") as jobs:
            next(jobs).reject("no")
        until(lambda: client.cluster.dead_jobs(sink.stream, "workers"))

    sink = Sink(shared, tmp_path, [])
    client.publish(sink.stream, b"bad", key=b"k", headers={"Nats-Msg-Id": b"1", "Nats-TTL": b"1h", "a": b"b"})
    client.publish(sink.stream, b"good")
    if queue_first:
        reject_in_queue()
        cli(shared, "stream", "edit", f"{sink.stream}.dead", "--dedup-window", "2m")  # a queue sets none
    sink.run("--dead-letters")
    client.cluster.reset_group(sink.group, "earliest")  # as if the commit were lost
    notes = sink.run("--dead-letters").err
    if not queue_first:
        reject_in_queue()
    first, second = map(json.loads, cli(shared, *advised(notes, "subscribe")).out.splitlines())
    assert first["headers"].keys() == second["headers"].keys()
    letter = second if queue_first else first
    assert (letter["key"], letter["value"]) == ("k", "bad")
    assert letter["headers"]["Liftbridge-Dead-Reason"] == "the program exited with status 1"


@pytest.mark.parametrize("action", ["pause", "readonly"])
def test_dead_letters_of_a_closed_stream(shared, tmp_path, action):
    sink = Sink(shared, tmp_path, ["bad", "good"])
    cli(shared, "stream", action, sink.stream)
    sink.run("--dead-letters")
    assert (sink.rows(), sink.dead()) == (["good"], ["bad"])


class TokenServers(Servers):
    """Three servers on which `admin` manages `orders`, and `sink` may store its dead letters."""

    def __init__(self, directory):
        self.files = files = Files(directory / "files")
        files.put("sink.token", files.add_token("sink"))
        (files.directory / "sink.token").chmod(0o600)
        self._admin_token = files.add_token("admin")
        self.ca = str(files.directory / "ca.pem")
        self.allow()
        config = files.config(
            tls_client_auth_enabled=False,
            tls_client_authz_tokens=str(files.tokens),
            clustering_tls_ca=self.ca,
            cursors_stream_partitions=1,
        )
        super().__init__(directory, 3, config | NO_FAILOVER)

    def allow(self, *rules):
        rights = {
            "admin, *": "FetchMetadata DescribeStreams",
            "admin, orders": "CreateStream RecordSubject Publish",
            "admin, orders.dead": "Subscribe",
            "sink, *": "FetchMetadata DescribeGroups DescribeStreams",
            "sink, g": "JoinConsumerGroup FetchConsumerGroupAssignments LeaveConsumerGroup",
            "sink, orders": "Subscribe FetchCursor SetCursor FetchPartitionMetadata",
            "sink, orders.dead": "CreateStream Publish",
        }
        granted = (f"p, {who}, {action}" for who, actions in rights.items() for action in actions.split())
        self.files.write_policy(*granted, *rules)

    def admin(self):
        return sync.connect(self[0].address, tls=sync.tls_context(ca=self.ca), token=self._admin_token)

    def wait_members(self, count):
        with self.admin() as client:
            until(lambda: len(client.metadata().brokers) == count, alive=self.alive)


def test_dead_letters_are_as_durable_as_their_source_and_need_only_the_documented_rights(tmp_path):
    durability = {"min_isr": 3, "sync_policy": "always", "retention_max_age": timedelta(days=90)}
    with TokenServers(tmp_path) as servers, servers.admin() as client:
        client.create_stream("orders", replication_factor=3, **durability)
        for value in b"bad", b"good":
            client.publish("orders", value, ack_policy=sync.AckPolicy.ALL)
        login = "--tls-ca", servers.ca, "--token-file", str(servers.files.directory / "sink.token")
        command = "subscribe", "orders", "--group", "g", "--raw", "--exec", "! grep bad", "--dead-letters"
        with started(servers[0], *command, "--until-end", *login, prepare=QUICK_RETRIES) as process:
            subject = re.search(r"_exec\.dead\.\w+", note_with(process, "cannot take its dead letter"))[0]
            servers.allow(f"p, sink, {subject}, RecordSubject")
            for server in servers.all:
                server.process.send_signal(signal.SIGHUP)
            assert process.wait(TIMEOUT) == 0
        assert len(client.stream("orders.dead").partitions[0].isr) == 3
        settings = client.cluster.streams(["orders.dead"])["orders.dead"].settings
        assert {name: getattr(settings, name) for name in durability} == durability
        with client.subscribe("orders.dead", start="earliest") as letters:
            assert next(letters).value == b"bad"
