"""`liftbridge log restore` imports a stream from the files of a stopped server."""

from __future__ import annotations

import shutil
from datetime import timedelta
from pathlib import Path

import pytest
from calls import fresh, read_all, until
from cli_support import CONFIG, cli
from harness import Server
from queue_support import GROUP, counted, filled, with_jobs_in_each_state

from liftbridge.broker.metadata.stored_state import read_stored_state
from liftbridge.client import sync
from liftbridge.log import discard_log

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef"}


@pytest.fixture(scope="module")
def lost(tmp_path_factory):
    """The data directory of a lost cluster, and the messages that it had."""
    with (
        Server(tmp_path_factory.mktemp("lost"), CONFIG, environment=KEY) as server,
        sync.connect(server.address) as client,
    ):
        client.create_stream("cards", "pay.cards", partitions=2, encryption=True, retention_max_messages=999)
        for number in range(10):
            client.publish("cards", b"card-number-%d" % number, key=b"k", headers={"h": b"1"}, partition=1)
        client.cluster.purge_stream("cards", before_offset=2, partitions=[1])
        client.cluster.delete_message("cards", 5, partition=1)
        client.set_cursor("reader", "cards", 1, 3)
        client.create_stream("reports", dedup_window=timedelta(milliseconds=1))
        for day in (b"monday", b"tuesday", b"wednesday"):
            until(
                lambda day=day: not client.publish("reports", day, headers={"Nats-Msg-Id": b"id"}).duplicate
            )
        client.set_cursor("__group:ahead", "reports", 0, 6)
        with_jobs_in_each_state(client, "jobs")
        client.create_stream("accounts", keyed=True)
        for _ in range(3):  # the second append spans the limit of a block
            client.append("accounts", b"alice", [bytes(150_000)] * 5)
        messages = {"cards": read_all(server.api(), "cards", 1), "reports": read_all(server.api(), "reports")}
        server.stop()
    return server.data_dir, messages


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("target"), CONFIG, environment=KEY) as server:
        yield server


@pytest.fixture
def client(target):
    with sync.connect(target.address) as connected:
        yield connected


def files_of(lost, name, without_metadata_in=None):
    directory = lost[0] / "streams" / str(read_stored_state(lost[0])[1].streams[name].stream_id)
    if without_metadata_in is not None:
        directory = shutil.copytree(directory, without_metadata_in / "streams" / directory.name)
    return str(directory)


def contents(messages):
    return [(each.offset, each.timestamp, each.key, each.value, dict(each.headers)) for each in messages]


def test_stream_keeps_offsets_settings_cursors_and_erasures(lost, target, client):
    (done,) = cli(target, "log", "restore", files_of(lost, "cards"), "cards", "--json", **KEY).documents
    assert done == {"stream": "cards", "messages": 7}
    assert contents(read_all(target.api(), "cards", 1)) == contents(lost[1]["cards"])
    settings = client.cluster.streams(["cards"])["cards"].settings
    assert (settings.encryption, settings.retention_max_messages) == (True, 999)
    assert client.stream("cards").subject == "pay.cards"
    assert client.fetch_cursor("reader", "cards", 1) == 3

    # A second stream leaves the subject to the first.
    name, partition = fresh(), f"{files_of(lost, 'cards')}/1"
    done = cli(None, "log", "restore", partition, name, "--offset", "8", f"--server={target.address}", **KEY)
    assert "lacks messages of partition 0" in done.err
    assert [each.offset for each in read_all(target.api(), name, 1)] == [8, 9]
    assert client.stream(name).subject == name


def test_queue_continues_with_its_dead_letters(lost, target, client):
    cli(target, "log", "restore", files_of(lost, "jobs"), name := fresh())
    counted(client, name, done=1, dead=1, delayed=1, waiting=2)
    assert client.cluster.retry_dead_jobs(name, GROUP).retried == 1


@pytest.mark.parametrize("metadata", [True, False])
def test_keyed_stream_keeps_its_appends(lost, target, client, tmp_path, metadata):
    cli(target, "log", "restore", files_of(lost, "accounts", None if metadata else tmp_path), name := fresh())
    assert [each.continued for each in client.history(name, b"alice")] == ([True] * 4 + [False]) * 3
    assert client.append(name, b"alice", [b"next"], after=14).offset == 15
    cli(target, "log", "restore", files_of(lost, "accounts"), plain := fresh(), "--no-keyed")
    assert [each.continued for each in read_all(target.api(), plain)] == [False] * 15
    dumped = cli(None, "log", "dump", files_of(lost, "accounts"), "--json", "--no-values").documents
    assert sum(each.get("continued", False) for each in dumped) == 12


def test_group_beyond_the_files_skips_no_new_message(lost, target, client):
    cli(target, "log", "restore", files_of(lost, "reports"), name := fresh())
    assert client.publish(name, b"new").offset == 7


def test_files_without_metadata_stay_encrypted(lost, target, shared, tmp_path):
    directory, name = files_of(lost, "cards", tmp_path), fresh()
    assert "LIFTBRIDGE_ENCRYPTION_KEY" in cli(target, "log", "restore", directory, name, status=1).err
    assert "no metadata describes" in cli(target, "log", "restore", directory, name, **KEY).err
    assert read_all(target.api(), name, 1)[-1].value == b"card-number-9"
    assert not any(b"card-number" in each.read_bytes() for each in target.data_dir.rglob("*.log"))
    assert "--no-encryption" in cli(shared, "log", "restore", directory, name, status=1, **KEY).err
    assert "was encrypted" in cli(shared, "log", "restore", directory, name, "--no-encryption", **KEY).err


def test_messages_with_the_same_id_are_all_restored(lost, target, tmp_path):
    cli(target, "log", "restore", files_of(lost, "reports", tmp_path), name := fresh())
    assert len(lost[1]["reports"]) == 3
    assert contents(read_all(target.api(), name)) == contents(lost[1]["reports"])


def test_empty_stream_gives_its_settings(lost, target, client):
    client.create_stream(name := fresh(), f"{name}.mine", compression="zstd")
    # The stream survives a restore that cannot begin.
    cli(target, "log", "restore", files_of(lost, "cards"), name, status=1)
    cli(target, "log", "restore", files_of(lost, "cards"), name, **KEY)
    settings = client.cluster.streams([name])[name].settings
    assert (settings.compression, settings.encryption) == ("zstd", True)
    assert client.stream(name).subject == f"{name}.mine"


def test_messages_are_appended_to_a_stream_that_is_in_use(lost, target, client):
    used = filled(client, 2)
    assert "with new offsets" in cli(target, "log", "restore", files_of(lost, "reports"), used).err
    cli(target, "log", "restore", files_of(lost, "reports"), used, "--offset", "2")
    found = [each.value for each in read_all(target.api(), used)]
    assert found == [b"0", b"1", b"monday", b"tuesday", b"wednesday", b"wednesday"]
    for name, loss in (("cards", "plain text"), ("accounts", "conditions")):
        assert loss in cli(target, "log", "restore", files_of(lost, name), used, status=4, **KEY).err


def test_messages_that_were_set_aside_are_restored(lost, target, tmp_path):
    data = shutil.copytree(lost[0], tmp_path / "data")
    directory = Path(files_of((data,), "cards")) / "1"
    kept, name = discard_log(directory, keep=True), fresh()
    cli(target, "log", "restore", str(kept), name, **KEY)
    assert contents(read_all(target.api(), name, 1)) == contents(lost[1]["cards"])
