"""Each command that uses a data directory without its server sees all acked messages, or names a next step.

A new command of that kind belongs into `READERS`, or into the tests of the commands that change files.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import threading
from types import SimpleNamespace

import pytest
from calls import fresh, until
from harness import Server, freeze, run_command
from table_support import rows

from liftbridge.admin.errors import CommandError
from liftbridge.admin.recovery import planned_recovery
from liftbridge.broker.datadir.boot_marker import BOOT_FILE, boot_id, power_may_be_lost
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.datadir.write_ahead import WriteAheadStatus, check_write_ahead, expected_id
from liftbridge.broker.offline.directory import (
    Obstacle,
    OfflineDirectory,
    OfflineDirectoryError,
    Purpose,
    find_obstacle,
)
from liftbridge.client import sync
from liftbridge.log.files import log_directory, segment_path
from liftbridge.log.write_ahead_file import key_of_identity, read_content
from liftbridge.tables import TableError, table

PARTITIONS = 4
CONFIG = {"streams.sync.policy": "always", "streams.write.ahead.bytes": "256KiB"}


def publish_round(client, stream, number):
    """Publish to all partitions at once, so that they share a sync. Returns the values."""
    values = [b"order-%d-%d." % (number, partition) for partition in range(PARTITIONS)]
    with client.publisher(stream) as publisher:
        publisher.send_batch([sync.Outgoing(value, partition=at) for at, value in enumerate(values)])
    return values


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A running server, and a copy of its directory with acked messages in the write-ahead file."""
    folder = tmp_path_factory.mktemp("original")
    with Server(folder, CONFIG) as server, sync.connect(server.address) as client:
        client.create_stream("orders", partitions=PARTITIONS)
        path, values = server.data_dir / "write-ahead", []

        def is_written_ahead():
            values.extend(publish_round(client, "orders", len(values)))
            return path.exists() and values[-1] in path.read_bytes()

        until(is_written_ahead)
        freeze(server.pid)
        try:
            copy = shutil.copytree(server.data_dir, folder / "copy", symlinks=True)
        finally:
            os.kill(server.pid, signal.SIGCONT)
        (copy / BOOT_FILE).write_text(boot_id())  # nothing but the content shows what has happened to it
        stream_id = client.cluster.contents()["orders", 0].stream_id
        yield SimpleNamespace(server=server, client=client, values=set(values), copy=copy, id=stream_id)


# ---- what can have happened to a directory ----


def crash(data):
    """The process has died, and the page cache has everything."""


def take_snapshot(data):
    """The segments lack all that was synced only in the write-ahead file."""
    content = read_content(data / "write-ahead", expected_id(data))
    for identity in content.logs:
        for piece in content.pieces(identity):
            path = segment_path(log_directory(data, key_of_identity(identity)), piece.base_offset)
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), bytes(len(piece.data)), piece.position)


def take_snapshot_while_the_manifest_is_written(data):
    take_snapshot(data)
    with (data / "manifest").open("ab") as file:
        file.write(b"\x40\0\0\0half")


def interrupt_shift(data):
    """A shift has moved its last byte. A log with a single segment stands in for the shortened one."""
    segment = max(data.glob("streams/*/3/*.log"))
    segment.with_suffix(".index").touch()
    segment.rename(f"{segment}.shift-8192-{segment.stat().st_size - 4096}-{segment.stat().st_size - 4096}")


def lose_file(data):
    (data / "write-ahead").unlink()


def damage_file(data):
    with (data / "write-ahead").open("r+b") as file:
        os.pwrite(file.fileno(), b"damage", 4096 + 100)


def prepared(original, tmp_path, event):
    data = shutil.copytree(original.copy, tmp_path / "data", symlinks=True)
    event(data)
    return data


def stored(data):
    return {each: each.read_bytes() for each in data.rglob("*") if each.is_file()}


# ---- the commands that read; each returns whether it has succeeded, and its output ----


def run(*arguments):
    done = run_command(*map(str, arguments))
    return done.status == 0, done.out + done.err


def python_table(original, data):
    try:
        return True, repr(rows(table("orders", source=data)))
    except TableError as error:
        return False, str(error)


def table_command(original, data):
    path = data.with_name(f"{fresh()}.csv")
    succeeded, output = run("table", "orders", "--source", data, "--to", path)
    return succeeded, path.read_text() if succeeded else output


def subscribe(original, data):
    return run("subscribe", "orders", "--source", data, "--all-partitions")


def dump(original, data):
    return run("log", "dump", data)


def dump_through_link(original, data):
    outputs = []
    for partition in range(PARTITIONS):
        link = data.with_name(fresh())
        link.symlink_to(data / "streams" / original.id / str(partition))
        outputs.append(run("log", "dump", link))
    return all(succeeded for succeeded, _ in outputs), "".join(output for _, output in outputs)


def restore(original, data):
    name, server = fresh(), ("--server", original.server.address)
    succeeded, output = run("log", "restore", data / "streams" / original.id, name, *server)
    return (succeeded, repr(rows(original.client.table(name))) if succeeded else output)


READERS = (python_table, table_command, subscribe, dump, dump_through_link, restore)
each_reader = pytest.mark.parametrize("reader", READERS)


def assert_sees_all(reader, original, data):
    succeeded, output = reader(original, data)
    assert succeeded, output
    assert {each.encode() for each in re.findall(r"order-\d+-\d\.", output)} == original.values


def follow_advice(output):
    command = re.search(r"`liftbridge (log repair[^`]*)`", output)
    assert command, output
    succeeded, output = run(*shlex.split(command[1]))
    assert succeeded, output


@each_reader
def test_reader_sees_all_beside_a_server_and_after_its_crash(original, tmp_path, reader):
    assert_sees_all(reader, original, original.server.data_dir)
    assert_sees_all(reader, original, prepared(original, tmp_path, crash))


@pytest.mark.sample
@each_reader
@pytest.mark.parametrize("event", [take_snapshot, lose_file])
def test_reader_refuses_with_a_step_that_works(original, tmp_path, reader, event):
    data = prepared(original, tmp_path, event)
    before = stored(data)
    succeeded, output = reader(original, data)
    assert not succeeded and "write-ahead" in output and "a server seems to run" not in output
    assert ("--accept-loss" in output) == (event is lose_file)
    assert stored(data) == before
    follow_advice(output)
    assert_sees_all(reader, original, data)


@each_reader
def test_reader_refuses_a_segment_that_is_being_shifted(original, tmp_path, reader):
    data = prepared(original, tmp_path, interrupt_shift)
    succeeded, output = reader(original, data)
    assert not succeeded and "shorten" in output
    assert run("log", "repair", data)[0]
    assert_sees_all(reader, original, data)


# ---- the commands that report or change ----


@pytest.mark.parametrize("event", [take_snapshot, take_snapshot_while_the_manifest_is_written])
def test_verify_waits_for_the_replay(original, tmp_path, event):
    data = prepared(original, tmp_path, event)
    done = run_command("log", "verify", str(data))
    assert done.status == 2
    follow_advice(done.err)
    assert run("log", "verify", data)[0]
    assert power_may_be_lost(data), "the server has to know that unsynced data is gone"


@pytest.mark.parametrize("event", [lose_file, damage_file])
def test_lost_file_is_reported_by_verify_repair_and_recover(original, tmp_path, event):
    data = prepared(original, tmp_path, event)
    done = run_command("log", "verify", str(data), "--quiet")
    assert done.status == 1 and "damage [write-ahead]" in done.out
    total = json.loads(run_command("log", "verify", str(data), "--json").out.splitlines()[-1])
    assert [each["kind"] for each in total["findings"]] == ["write-ahead"]
    assert run_command("log", "repair", str(data)).status == 1
    assert "the write-ahead log is missing or damaged" in run("recover", data)[1]
    follow_advice(done.out)
    assert run("log", "verify", data)[0]


def test_recover_keeps_all_messages_of_a_snapshot(original, tmp_path):
    data = prepared(original, tmp_path, take_snapshot)
    succeeded, output = run("recover", data, "--accept-loss")
    assert succeeded and "orders" not in output, "no partition is listed as incomplete"
    assert_sees_all(dump, original, data)


def test_server_notices_a_snapshot_despite_its_boot_id(original, tmp_path):
    for event in (crash, take_snapshot):
        data = prepared(original, tmp_path / event.__name__, event)
        DataDirectory.open(data).close()
        assert power_may_be_lost(data) == (event is take_snapshot or not boot_id())


def test_no_command_uses_the_directory_of_a_newer_release(original, tmp_path):
    data = prepared(original, tmp_path, crash)
    (data / "format").write_text("999\n99.0.0\n")
    results = [reader(original, data) for reader in READERS]
    results += [run(*command, data) for command in (("log", "verify"), ("log", "repair"), ("recover",))]
    assert all(not succeeded and "liftbridge 99.0.0" in output for succeeded, output in results), results


def test_advice_for_a_read_only_snapshot_is_to_copy_it(original, tmp_path, monkeypatch):
    data = prepared(original, tmp_path, take_snapshot)
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=os.ST_RDONLY))
    advice = re.escape(f"copy it with `cp -a {data} COPY`")
    with pytest.raises(TableError, match=f"{advice}, run `liftbridge log repair COPY`"):
        table("orders", source=data)
    with (
        pytest.raises(OfflineDirectoryError, match=advice),
        OfflineDirectory.open(data, Purpose.CHANGE).locked(),
    ):
        pass
    with pytest.raises(CommandError, match=advice), planned_recovery(data, print):
        pass


def test_only_the_owner_changes_a_directory(original, tmp_path, monkeypatch):
    data, owner = prepared(original, tmp_path, crash), os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    advice = f"sudo -u '#{owner}'"
    with (
        pytest.raises(OfflineDirectoryError, match=advice),
        OfflineDirectory.open(data, Purpose.CHANGE).locked(),
    ):
        pass


def test_table_refuses_a_log_that_ends_before_its_committed_messages(original, tmp_path):
    data = prepared(original, tmp_path, crash)
    assert run("recover", data, "--accept-loss")[0]
    with Server(tmp_path, CONFIG) as server:  # which records in the manifest how far the logs are committed
        assert server.data_dir == data
        server.stop()
    (segment,) = data.glob(f"streams/{original.id}/0/*.log")
    os.truncate(segment, 4096)
    succeeded, output = python_table(original, data)
    assert not succeeded and "were committed" in output and "log verify" in output


def test_ring_that_a_server_keeps_overwriting_is_no_obstacle(original):
    client, done = original.client, threading.Event()
    client.create_stream("busy", partitions=PARTITIONS)
    rounds = []

    def keep_publishing():
        while not done.is_set():
            rounds.append(publish_round(client, "busy", 0))

    publishing = threading.Thread(target=keep_publishing)
    publishing.start()
    try:
        while len(rounds) < 300 and publishing.is_alive():  # the ring has room for 64
            assert check_write_ahead(original.server.data_dir) == WriteAheadStatus()
    finally:
        done.set()
        publishing.join()
        client.delete_stream("busy")
    assert len(rounds) >= 300


LOST, BEHIND, SHIFTING = Obstacle.LOST, Obstacle.NOT_REPLAYED, Obstacle.SHIFTING


@pytest.mark.parametrize(
    ("damage", "needs_replay", "is_shifting", "for_reading", "for_verifying"),
    [
        ("", False, False, None, None),
        ("", False, True, SHIFTING, None),
        ("", True, False, BEHIND, BEHIND),
        ("", True, True, BEHIND, BEHIND),
        ("it is missing", False, False, LOST, None),
        ("it is missing", False, True, LOST, None),
        ("a frame is damaged", True, False, LOST, None),
        ("a frame is damaged", True, True, LOST, None),
    ],
)
def test_table_of_obstacles(damage, needs_replay, is_shifting, for_reading, for_verifying):
    found = {
        each: find_obstacle(each, WriteAheadStatus(damage, needs_replay), is_shifting) for each in Purpose
    }
    assert found == {Purpose.READ: for_reading, Purpose.VERIFY: for_verifying, Purpose.CHANGE: None}
