"""Every reader of a period against every way in which a part of it can be missing.

A new reader gets an entry in `READERS`, and a new way to lose messages one in `SCENES`.
"""

from __future__ import annotations

import csv
import json
import shutil
import subprocess
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

import frozen
import pytest
import released
from calls import create, fresh, nullable, publish, read_all
from cli_support import COMMAND, CONFIG, cli, environment
from console_support import Console, opened
from harness import Server
from mirroring import column, wait_copied, write_sources
from secured import Files
from servers import NO_FAILOVER, Servers, described, messages, until

from liftbridge.backup.file_inventory import BackupFileInventory
from liftbridge.client import Timestamp, sync
from liftbridge.proto import api_pb2, backup_pb2, cluster_pb2
from liftbridge.protocol.coverage import Period, find_uncovered

NAME = "audit"
ONE_MESSAGE_SEGMENTS = {"segmentMaxBytes": nullable(1)}


@dataclass
class Scene:
    """A stream with its backups, and a period that has all its messages.

    Attributes:
        since: the start of the period, or None for reads that name only its end.
        data_dir: the directory to read, if that is not the one of `server`.
        times: the timestamp of each message that a complete read returns, by value.
    """

    directory: Path
    stack: ExitStack
    server: Server = field(init=False)
    console: Console = field(init=False)
    url: str = field(default_factory=lambda: f"s3://bucket/{fresh()}")
    since: int | None = field(default_factory=time.time_ns)
    until: int = 0
    data_dir: Path | None = None
    times: dict[str, int] = field(default_factory=dict)

    def start(self, **settings):
        self.server = self.stack.enter_context(Server(self.directory / "server", CONFIG))
        create(self.server.api(), NAME, **settings)

    def publish(self, *values, server=None, **fields):
        for value in values:
            ack = publish((server or self.server).api(), NAME, value.encode(), **fields)
            self.times[value] = ack.receptionTimestamp

    def purge(self, offset, server=None):
        with sync.connect((server or self.server).address) as client:
            client.cluster.purge_stream(NAME, before_offset=offset)

    def back_up(self, *targets):
        for target in targets or (self.file, self.url):
            if target == self.file:
                Path(target).unlink(missing_ok=True)
            cli(self.server, "backup", NAME, "-o", target)

    def end(self):
        """End the period, and back it up."""
        self.until = time.time_ns()
        self.back_up()

    @property
    def file(self):
        return str(self.directory / "backup")

    @property
    def period(self):
        return *self.flag("--from", self.since), *self.flag("--until", self.until)

    @staticmethod
    def flag(name, time):
        return () if time is None else (name, f"@{time}")


# -- Scenes. Each returns the cause that its readers report, by their source, if there is one. --------------

LIVE = ("leader", "from now on", "directory")


def nothing_missing(scene):
    """Erasure and compaction empty the first offsets on purpose, and later messages come and go."""
    scene.start(compactEnabled=nullable(True), cleanerInterval=nullable(50), **ONE_MESSAGE_SEGMENTS)
    scene.publish("replaced", "a", key=b"a")
    scene.publish("erased", key=b"e")
    scene.publish("b", key=b"b")
    with sync.connect(scene.server.address) as client:
        client.cluster.delete_message(NAME, [2])
    until(lambda: len(read_all(scene.server.api(), NAME)) == 2)
    del scene.times["replaced"], scene.times["erased"]
    scene.end()
    return {}


def removed_before_the_period(scene):
    scene.start()
    scene.publish("purged", "older")
    scene.purge(1)
    scene.times.clear()
    scene.since = time.time_ns()
    scene.publish("a", "b")
    scene.end()
    return {}


def purge(scene):
    scene.start()
    scene.publish("purged", "a", "b")
    scene.purge(1)
    scene.end()
    return dict.fromkeys((*LIVE, "file"), "removed") | {"bucket": "not_kept"}


def purge_of_everything(scene):
    scene.start()
    scene.publish("purged", "too")
    scene.purge(2)
    scene.end()
    return dict.fromkeys((*LIVE, "file"), "removed") | {"bucket": "not_kept"}


def retention(scene):
    scene.start(retentionMaxMessages=nullable(2), cleanerInterval=nullable(50), **ONE_MESSAGE_SEGMENTS)
    scene.publish("removed", "too", "a", "b")
    until(lambda: column(scene.server, NAME, "first") == {0: 2})
    scene.end()
    return dict.fromkeys((*LIVE, "file"), "removed") | {"bucket": "not_kept"}


def hole_between_backups(scene):
    scene.start()
    scene.publish("a", "b")
    scene.back_up(scene.url)
    scene.publish("missed", "c", "d")
    scene.purge(3)
    scene.end()
    return dict.fromkeys((*LIVE, "file"), "removed") | {"bucket": "between_backups"}


def discard_segment(server, offset):
    """Stop a server, delete a segment, and accept the loss."""
    assert server.stop() == 0
    (segment,) = server.data_dir.glob(f"streams/*/0/{offset:020}.log")
    segment.unlink()
    cli(None, "log", "repair", str(segment.parent), "--accept-loss")


def offsets_given_up(scene):
    scene.start(**ONE_MESSAGE_SEGMENTS)
    scene.publish("a", "b", "lost", "c", "d")
    discard_segment(scene.server, 2)
    scene.server.start()
    scene.end()
    return dict.fromkeys((*LIVE, "file", "bucket"), "lost")


def offsets_given_up_after_a_backup(scene):
    scene.start(**ONE_MESSAGE_SEGMENTS)
    scene.publish("a", "b", "lost", "c", "d")
    scene.back_up(scene.url)
    discard_segment(scene.server, 2)
    scene.server.start()
    scene.end()
    return dict.fromkeys((*LIVE, "file"), "lost")


def start_cluster(scene, **settings):
    """Start three servers, and return them and the follower of a stream with two replicas."""
    config = CONFIG | NO_FAILOVER | {"cursors.stream.replication.factor": 3}
    servers = scene.stack.enter_context(Servers(scene.directory, 3, config))
    create(servers.any_api(), NAME, replicationFactor=2, **settings)
    servers.wait_in_sync(NAME, 2)
    scene.server = servers.leader_of(NAME)
    (follower,) = {*map(servers.named, described(scene.server.api(), NAME).replicas)} - {scene.server}
    return servers, follower


def offsets_given_up_by_a_cluster(scene):
    servers, follower = start_cluster(scene, **ONE_MESSAGE_SEGMENTS)
    scene.publish("a", "b", "lost", "c", "d", ackPolicy=api_pb2.ALL)
    for server in (follower, scene.server):
        discard_segment(server, 2)
    servers.start_together(follower, scene.server)
    until(lambda: messages(servers.leader_of(NAME).api(), NAME, 4))
    servers.wait_in_sync(NAME, 2)
    scene.server = servers.leader_of(NAME)
    scene.end()
    return dict.fromkeys((*LIVE, "file", "bucket"), "lost")


def recovery_from_an_outdated_directory(scene):
    scene.start()
    server, outdated = scene.server, scene.directory / "outdated"
    scene.publish("a", "b")
    assert server.stop() == 0
    shutil.copytree(server.data_dir, outdated)
    server.start()
    scene.publish("lost")
    assert server.stop() == 0
    shutil.rmtree(server.data_dir)
    outdated.rename(server.data_dir)
    cli(None, "recover", str(server.data_dir), "--accept-loss")
    server.start()
    scene.publish("c", "d")
    scene.end()
    return dict.fromkeys((*LIVE, "file", "bucket"), "unclean_election")


def stored_after_the_backup(scene):
    scene.start()
    scene.publish("a", "b")
    scene.back_up()
    scene.publish("late")
    scene.until = time.time_ns()
    return dict.fromkeys(("file", "bucket"), "not_backed_up")


def back_up_uncommitted(scene):
    """Back up while the last messages wait for a follower, and return that server."""
    _, follower = start_cluster(scene, minIsr={"value": 2}, durability="standard")
    scene.publish("a", "b", ackPolicy=api_pb2.ALL)
    assert follower.stop() == 0
    scene.publish("late", "too", ackPolicy=api_pb2.LEADER)
    scene.end()
    return follower


def commit_and_back_up(scene, follower):
    scene.back_up(scene.url)
    follower.start()
    wait_copied(scene.server, NAME, 4)
    for _ in range(2):
        scene.back_up(scene.url)


def committed_after_the_backup(scene):
    """The file is from before the commit. The bucket also has backups from after it."""
    follower = back_up_uncommitted(scene)
    check(scene, read_table(None, scene), "uncommitted")
    check(scene, read_table(scene.url, scene), "not_backed_up")
    commit_and_back_up(scene, follower)
    return {"file": "not_backed_up"}


def start_mirror(scene, source):
    config = write_sources(scene.directory / "sources.yaml", eu={"servers": [source.address]})
    scene.server = scene.stack.enter_context(Server(scene.directory / "server", CONFIG | config))
    cli(scene.server, "mirror", "create", NAME, "--from", "eu")


def stopped_mirror(scene):
    """Mirror two messages, stop the mirror, and return the source."""
    source = scene.stack.enter_context(Server(scene.directory / "source"))
    create(source.api(), NAME)
    start_mirror(scene, source)
    scene.publish("a", "b", server=source)
    wait_copied(scene.server, NAME, 2)
    assert scene.server.stop() == 0
    return source


def lagging_mirror(scene):
    source = stopped_mirror(scene)
    scene.publish("late", server=source)
    assert source.stop() == 0
    scene.server.start()
    scene.end()
    # A reader without an end gets these messages when they arrive.
    return dict.fromkeys(("leader", "directory", "file", "bucket"), "mirror_lags")


def mirror_that_was_overtaken(scene):
    source = stopped_mirror(scene)
    scene.publish("missed", "c", "d", server=source)
    scene.until = scene.times["d"]
    scene.purge(3, source)
    scene.server.start()
    wait_copied(scene.server, NAME, 5)
    scene.back_up()
    return dict.fromkeys((*LIVE, "file", "bucket"), "lost")


def mirror_of_a_source_with_a_hole(scene):
    """The erased message also leaves an empty offset, which is no loss."""
    source = scene.stack.enter_context(Server(scene.directory / "source"))
    create(source.api(), NAME, **ONE_MESSAGE_SEGMENTS)
    scene.publish("a", "erased", "b", "lost", "c", server=source)
    with sync.connect(source.address) as client:
        client.cluster.delete_message(NAME, [1])
    discard_segment(source, 3)
    source.start()
    start_mirror(scene, source)
    wait_copied(scene.server, NAME, 5)
    del scene.times["erased"]
    scene.until = scene.times["c"]
    until(lambda: python_subscription(scene)[1])
    scene.back_up()
    return dict.fromkeys((*LIVE, "file", "bucket"), "lost")


def mirror_of_a_source_whose_first_message_is_erased(scene):
    source = scene.stack.enter_context(Server(scene.directory / "source"))
    create(source.api(), NAME)
    scene.publish("erased", "a", server=source)
    cli(source, "stream", "delete-message", NAME, "0")
    start_mirror(scene, source)
    wait_copied(scene.server, NAME, 2)
    del scene.times["erased"]
    scene.until = scene.times["a"]
    scene.back_up()
    return {}


def move_to_another_server(scene, command):
    """Run `command(original, other)`, and continue with the other server and with backups of its own."""
    other = scene.stack.enter_context(Server(scene.directory / "other", CONFIG))
    command(scene.server, other)
    scene.server, scene.url = other, f"s3://bucket/{fresh()}"
    scene.back_up()


def restore_of_a_file_with_a_hole(scene):
    causes = offsets_given_up(scene)
    move_to_another_server(scene, lambda _, other: cli(other, "restore", scene.file))
    return causes


def restore_of_a_hole_between_backups(scene):
    hole_between_backups(scene)
    move_to_another_server(scene, lambda _, other: cli(other, "restore", scene.url, *scene.period))
    return dict.fromkeys((*LIVE, "file", "bucket"), "lost")


def restore_of_messages_that_only_a_backup_has(scene):
    """The newest backup lists an offset as lost, but has its message from an earlier one."""
    offsets_given_up_after_a_backup(scene)
    move_to_another_server(scene, lambda _, other: cli(other, "restore", scene.url))
    return {}


def restore_after_an_erasure(scene, source, *remaining):
    """The erased message is the first one, so the copy has no message at its first offset."""
    scene.start()
    scene.publish("erased", *remaining)
    cli(scene.server, "stream", "delete-message", NAME, "0")
    del scene.times["erased"]
    scene.end()
    move_to_another_server(scene, lambda _, other: cli(other, "restore", source, *scene.period[:2]))
    scene.end()  # a backup has no empty stream that was created after the period
    return {}


def restore_of_a_bucket_whose_only_message_is_erased(scene):
    return restore_after_an_erasure(scene, scene.url)


def restore_of_a_bucket_whose_first_message_is_erased(scene):
    return restore_after_an_erasure(scene, scene.url, "a")


def restore_of_a_file_whose_first_message_is_erased(scene):
    return restore_after_an_erasure(scene, scene.file, "a")


def copy_of_a_stream_with_a_hole(scene):
    causes = offsets_given_up(scene)
    note = cli(scene.server, "stream", "copy", NAME, fresh(), "--partitions", "2").err
    assert "has lost messages" in note
    move_to_another_server(
        scene,
        lambda original, other: cli(original, "stream", "copy", NAME, NAME, "--to-server", other.address),
    )
    return causes


def take_snapshot(scene):
    """Copy the directory without the times of its files, and read the copy from now on."""
    assert scene.server.stop() == 0
    scene.data_dir = scene.directory / "snapshot"
    shutil.copytree(scene.server.data_dir, scene.data_dir, copy_function=shutil.copy)
    scene.server.start()


def snapshot_within_the_period(scene):
    scene.start()
    scene.publish("a", "b")
    take_snapshot(scene)
    scene.publish("late")
    scene.end()
    assert (
        noted(cli(None, "subscribe", NAME, "--source", str(scene.data_dir), *scene.period[:2], "--json"))
        == []
    )
    return {"directory": "not_in_directory"}


def snapshot_after_the_period(scene):
    """Only a message in another stream shows that the server outlived the period."""
    scene.start()
    scene.publish("a", "b")
    scene.end()
    create(scene.server.api(), "other")
    publish(scene.server.api(), "other", b"later")
    take_snapshot(scene)
    return {}


def stopped_replica(scene):
    _, follower = start_cluster(scene)
    scene.publish("a", "b", ackPolicy=api_pb2.ALL)
    assert follower.stop() == 0
    scene.publish("late", ackPolicy=api_pb2.ALL)
    scene.end()
    scene.data_dir = follower.data_dir
    return {"directory": "not_in_directory"}


SCENES = [
    nothing_missing,
    removed_before_the_period,
    purge,
    purge_of_everything,
    retention,
    hole_between_backups,
    offsets_given_up,
    offsets_given_up_after_a_backup,
    offsets_given_up_by_a_cluster,
    recovery_from_an_outdated_directory,
    stored_after_the_backup,
    committed_after_the_backup,
    lagging_mirror,
    mirror_that_was_overtaken,
    mirror_of_a_source_with_a_hole,
    mirror_of_a_source_whose_first_message_is_erased,
    restore_of_a_file_with_a_hole,
    restore_of_a_hole_between_backups,
    restore_of_messages_that_only_a_backup_has,
    restore_of_a_bucket_whose_only_message_is_erased,
    restore_of_a_bucket_whose_first_message_is_erased,
    restore_of_a_file_whose_first_message_is_erased,
    copy_of_a_stream_with_a_hole,
    snapshot_within_the_period,
    snapshot_after_the_period,
    stopped_replica,
]


# -- Readers. Each returns the values that it has read, or None, and the uncovered periods. -----------------


def noted(done):
    """Return the periods in the notes of a command with --json."""
    notes = [note for note in map(json.loads, done.err.splitlines()) if "uncovered" in note]
    assert all("is not covered in partition 0" in note["note"] for note in notes)
    return [period for note in notes for period in note["uncovered"]]


def source_flags(source):
    return () if source is None else ("--source", source)


def read_table(source, scene):
    rows = scene.directory / f"{fresh()}.csv"
    done = cli(scene.server, "table", NAME, *source_flags(source), *scene.period, "--to", str(rows), "--json")
    assert done.documents[0]["uncovered"] == noted(done)
    return [row["value"] for row in csv.DictReader(rows.read_text().splitlines())], noted(done)


def subscribe(source, scene, *, reverse=False):
    start, stop = (scene.until, scene.since) if reverse else (scene.since, scene.until)
    flags = [*scene.flag("--from", start), *scene.flag("--to", stop), *["--reverse"] * reverse]
    done = cli(scene.server, "subscribe", NAME, *flags, *source_flags(source), "--json")
    return [each["value"] for each in done.documents], noted(done)


def restore(source, scene):
    copy = fresh()
    done = cli(scene.server, "restore", source, "--as", copy, *scene.period, "--json")
    assert done.documents[0]["uncovered"] == noted(done)
    return [each.value.decode() for each in read_all(scene.server.api(), copy)], noted(done)


def dry_run(source, scene):
    (partition,) = cli(None, "restore", source, "--dry-run", *scene.period, "--json").documents
    return None, partition["uncovered"]


def python_subscription(scene, **more):
    start = "earliest" if scene.since is None else Timestamp(scene.since)
    with (
        sync.connect(scene.server.address) as client,
        client.subscribe(NAME, start=start, stop=Timestamp(scene.until), **more) as subscription,
    ):
        return [each.value.decode() for each in subscription], list(map(asdict, subscription.uncovered))


def new_group(scene):
    command = "subscribe", NAME, "--group", fresh(), "--from", f"@{scene.since}", "--until-end", "--json"
    done = cli(scene.server, *command)
    assert noted(cli(scene.server, *command)) == []  # the start time no longer applies
    return None, noted(done)


def python_consumer(scene):
    with (
        sync.connect(scene.server.address) as client,
        client.consumer(fresh(), streams=[NAME], start=Timestamp(scene.since)) as consumer,
    ):
        return None, list(map(asdict, consumer.uncovered))


def reset_group(scene):
    done = cli(scene.server, "group", "reset", fresh(), "-s", NAME, "--to", f"@{scene.since}", "--json")
    assert done.documents[0]["uncovered"] == noted(done)
    return None, noted(done)


def seek_queue(scene):
    group = fresh()
    with sync.connect(scene.server.address) as client, client.queue(NAME, group=group) as jobs:
        next(jobs).done()
    command = "queue", "seek", NAME, "--group", group, "--to", f"@{scene.since}"
    done = cli(scene.server, *command, "--yes", "--json")
    assert done.documents[0]["uncovered"] == noted(done)
    return None, noted(done)


def shown(document):
    assert all("is not covered" in each["text"] for each in document["uncovered"])
    return None, [period for each in document["uncovered"] for period in each["periods"]]


def console_page(scene):
    return shown(scene.console.get("messages", stream=NAME, start=f"@{scene.since}"))


def console_export(scene):
    search = {"stream": NAME, "format": "jsonl", "start": f"@{scene.since}"}
    lines = scene.console.http.get("/api/export", params=search).content.splitlines()
    return shown(json.loads(lines[-1])["end"])


def console_reset(scene):
    return shown(scene.console.do("reset-group", group=fresh(), stream=NAME, to=f"@{scene.since}"))


READERS = {
    "leader": [
        partial(read_table, None),
        partial(subscribe, None),
        partial(subscribe, None, reverse=True),
        python_subscription,
        partial(python_subscription, all_partitions=True),
    ],
    "from now on": [
        new_group,
        python_consumer,
        reset_group,
        console_page,
        console_export,
        console_reset,
    ],
    "file": [read_table, subscribe, restore, dry_run],
    "bucket": [read_table, subscribe, restore, dry_run],
    "directory": [read_table, subscribe],
}


def check(scene, result, cause):
    """Check that the periods have this cause, contain each missing message, and end at the nearest others."""
    values, uncovered = result
    assert [(each["stream"], each["partition"], each["cause"]) for each in uncovered] == (
        [] if cause is None else [(NAME, 0, cause)]
    )
    if values is None:
        return
    assert len(values) == len({*values} & scene.times.keys())
    assert (len(values) == len(scene.times)) == (cause is None)
    for value, stored_at in scene.times.items():
        if value in values:
            assert not any(each["since"] < stored_at < each["until"] for each in uncovered), value
        else:
            assert any(each["since"] <= stored_at <= each["until"] for each in uncovered), value


@pytest.fixture
def scene(tmp_path, s3):
    with ExitStack() as stack:
        yield Scene(tmp_path, stack)


def name_of(function):
    return function.__name__


def results(scene, kinds):
    """Yield the kind and the result of each reader of some kinds."""
    sources = {
        "file": scene.file,
        "bucket": scene.url,
        "directory": str(scene.data_dir or scene.server.data_dir),
    }
    for kind in kinds:
        for reader in READERS[kind]:
            print(kind, reader)
            yield kind, reader(sources[kind], scene) if kind in sources else reader(scene)


@pytest.mark.parametrize("prepare", SCENES, ids=name_of)
def test_every_reader_reports_what_is_missing_and_nothing_else(scene, prepare):
    causes = prepare(scene)
    with opened(scene.server.address, allow_changes=True) as scene.console:
        for kind, result in results(scene, READERS):
            check(scene, result, causes.get(kind))


@pytest.mark.parametrize("prepare", [removed_before_the_period, purge, offsets_given_up], ids=name_of)
def test_queue_that_is_moved_to_a_time_reports_the_same(scene, prepare):
    """It is not among `READERS`, because its worker needs a message, which some scenes lack."""
    causes = prepare(scene)
    check(scene, seek_queue(scene), causes.get("from now on"))


WITH_AN_END = [kind for kind in READERS if kind != "from now on"]


@pytest.mark.parametrize("prepare", [offsets_given_up, snapshot_within_the_period], ids=name_of)
def test_period_without_a_start_has_the_same_holes(scene, prepare):
    causes = prepare(scene)
    scene.since = None
    for kind, result in results(scene, WITH_AN_END):
        check(scene, result, causes.get(kind))


def test_period_without_a_start_lacks_removed_messages_only_if_it_ends_among_them(scene):
    causes = purge(scene)
    scene.since = None
    removed_at = scene.times.pop("purged")
    for _, result in results(scene, WITH_AN_END):
        check(scene, result, None)
    scene.times, scene.until = {"purged": removed_at}, removed_at
    for kind, (values, uncovered) in results(scene, WITH_AN_END):
        assert values in (
            None,
            [],
            ["a"],
        )  # a reverse read begins at the first message from its start time on
        check(scene, ([], uncovered), causes[kind])


@pytest.mark.parametrize("left_out", ["purged", "too old"])
def test_restored_replicas_begin_between_the_messages_left_out_and_the_erased_ones(scene, left_out):
    servers, _ = start_cluster(scene)
    scene.publish("left out", ackPolicy=api_pb2.ALL)
    if left_out == "purged":
        scene.purge(1)
    scene.back_up(scene.url)
    flags = scene.flag("--from", time.time_ns() if left_out == "too old" else None)
    scene.publish("erased", "a", ackPolicy=api_pb2.ALL)
    cli(scene.server, "stream", "delete-message", NAME, "1")
    scene.end()
    for source in (scene.file, scene.url):
        cli(scene.server, "restore", source, *flags, "--as", name := fresh())
        servers.wait_in_sync(name, 2)
        assert column(scene.server, name, "first") == {0: 1}


def test_partitions_that_are_read_together_share_one_check_and_one_note(scene, caplog):
    scene.start(partitions=4, keyed=nullable(True))
    keys = [b"key %d" % number for number in range(16)]
    with sync.connect(scene.server.address) as client:
        for key in keys:
            client.publish(NAME, b"x", key=key)
        client.cluster.purge_stream(NAME, everything=True)
    scene.until = time.time_ns()
    for flags in (["--from", f"@{scene.since}", "--until-end"], ["--reverse", "--to", f"@{scene.since}"]):
        done = cli(scene.server, "subscribe", NAME, "--all-partitions", *flags)
        assert done.err.count("is not covered") == done.err.count("in partitions 0 to 3") == 1
    for choice in ({"all_partitions": True}, {"keys": keys}):
        caplog.clear()
        assert [each["partition"] for each in python_subscription(scene, **choice)[1]] == [0, 1, 2, 3]
        assert caplog.text.count("is not covered") == 1


def test_list_of_lost_offsets_survives_a_rollback(scene):
    older = released.environment()
    server = Server(scene.directory / "server", CONFIG, environment=older)
    scene.server = scene.stack.enter_context(server)
    create(server.api(), NAME, **ONE_MESSAGE_SEGMENTS)
    scene.publish("a", "b", "lost", "c", "d")
    discard_segment(server, 2)
    for release in ({}, older, {}):
        command = [*COMMAND, "log", "verify", str(server.data_dir)]
        verified = subprocess.run(
            command, env=environment(**release), capture_output=True, text=True, check=True
        )
        assert "lost-offsets" not in verified.stdout + verified.stderr
        server.environment = release
        server.start()
        scene.until = time.time_ns()
        values, uncovered = subscribe(None, scene)
        assert values == ["a", "b", "c", "d"]
        assert [each["cause"] for each in uncovered] == ["lost"]
        if not release:
            cli(server, "cluster", "upgrade", "hold")
        assert server.stop() == 0


def test_backup_of_a_paused_stream_knows_its_end_and_leaves_it_paused(scene):
    scene.start()
    scene.publish("a", "b")
    cli(scene.server, "stream", "pause", NAME)
    assert scene.server.stop() == 0
    scene.server.start()
    scene.end()
    assert described(scene.server.api(), NAME).paused
    for source in (scene.file, scene.url):
        check(scene, read_table(source, scene), None)


def test_any_server_answers_for_the_partitions_of_all_leaders(tmp_path):
    with Servers(tmp_path, 3, CONFIG | NO_FAILOVER) as servers, sync.connect(servers[2].address) as client:
        client.create_stream(NAME, partitions=6)
        start = Timestamp(time.time_ns())
        for number in range(6):
            client.publish(NAME, b"x", partition=number)
        client.cluster.purge_stream(NAME, everything=True, partitions=range(1, 6))
        positions = client.cluster.reset_group("g", start, stream=NAME)
        assert [[part.cause for part in each.uncovered] for each in positions] == [[], *[["removed"]] * 5]
        with client.consumer("new", streams=[NAME], start=start) as consumer:
            assert [each.partition for each in consumer.uncovered] == [1, 2, 3, 4, 5]


def test_file_lists_what_was_removed_or_unreadable_during_the_backup():
    def block_of(partition, *offsets, **more):
        encoded = [api_pb2.Message(offset=each, timestamp=10 * each).SerializeToString() for each in offsets]
        return backup_pb2.Block(
            messages={"stream": NAME, "partition": partition, "messages": encoded, **more}
        )

    reported = cluster_pb2.FetchInventoryResponse(partitions=[{"partition": number} for number in range(3)])
    inventory = BackupFileInventory()
    for block in (
        backup_pb2.Block(stream={"name": NAME, "inventory": reported.SerializeToString()}),
        block_of(0, 0, 1, removed=[{"first": 4, "next": 6}]),
        block_of(0, 2, 3, 6, 7, 9),
        backup_pb2.Block(partition_end={"stream": NAME, "next_offset": 10}),
        block_of(1, 0, 1),
        backup_pb2.Block(partition_end={"stream": NAME, "partition": 1, "next_offset": 10}),
        backup_pb2.Block(end={"gaps": [{"stream": NAME, "partitions": [1, 2]}]}),
    ):
        inventory.add(block)
    uncovered = (each for some in inventory.of_streams([]) for each in find_uncovered(some, Period(0, 80)))
    assert [(each.partition, each.cause, each.since, each.until) for each in uncovered] == [
        (0, "overtaken", 30, 60),
        (1, "not_read", 10, 80),
        (2, "not_read", 0, 80),
    ]


def test_permission_to_subscribe_is_enough(tmp_path):
    files = Files(tmp_path)
    admin = [
        f"p, admin, {NAME}, {action}"
        for action in ("CreateStream", "RecordSubject", "Publish", "PurgeStream")
    ]
    everybody = [f"p, {name}, *, FetchMetadata" for name in ("admin", "reader")]
    files.write_policy(*admin, *everybody, "p, admin, *, ResetGroup", f"p, reader, {NAME}, Subscribe")
    with Server(tmp_path / "server", CONFIG | files.config()) as server:
        start = Timestamp(time.time_ns())
        with sync.connect(server.address, tls=files.context("admin")) as client:
            client.create_stream(NAME)
            for _ in range(2):
                client.publish(NAME, b"x")
            client.cluster.purge_stream(NAME, before_offset=1)
            (position,) = client.cluster.reset_group("g", start, stream=NAME)
            assert [each.cause for each in position.uncovered] == ["unknown"]
        with (
            sync.connect(server.address, tls=files.context("reader")) as client,
            client.subscribe(NAME, start=start) as subscription,
        ):
            assert [each.cause for each in subscription.uncovered] == ["removed"]


def test_late_commits_are_found_in_the_backups_of_an_older_release(scene, s3):
    """Those have no inventory, so only the offsets of later backups show that one was short."""
    expected = frozen.unpack("0.8.0", "late-commits", scene.directory)
    frozen.upload(s3, scene.url, scene.directory)
    scene.since, scene.until, scene.times = expected["since"], expected["until"], expected["times"]
    scene.server = scene.stack.enter_context(Server(scene.directory / "server", CONFIG))
    for reader in (read_table, restore):
        check(scene, reader(scene.url, scene), None)
