"""`liftbridge backup` and `restore` on real servers."""

from __future__ import annotations

import os
import sys
import threading

import pytest
from backup_support import delete, megabytes, noise, position, told, wait_restoring
from calls import (
    TIMEOUT,
    create,
    fresh,
    nullable,
    publish,
    publish_many,
    read,
    read_all,
    until,
)
from cli_support import cli, started
from harness import Server
from operating import wait_formed
from servers import NO_FAILOVER, SLOW_FAILOVER, Servers, described, values

from liftbridge.proto import api_pb2
from liftbridge.util.private_files import open_private

pytestmark = pytest.mark.quick


@pytest.mark.one_address
def test_restored_stream_has_all_messages_cursors_and_settings(shared, stubs, tmp_path):
    name = create(stubs, partitions=3, compactEnabled=nullable(False), retentionMaxMessages=nullable(10**6))
    publish(stubs, name, b"first", key=b"k", headers={"a": b"\xff", "Nats-TTL": b"1h"})
    publish(stubs, name, b"", key=b"k")
    publish_many(stubs, name, [b"%d" % number for number in range(300)])
    publish_many(stubs, name, [bytes(100_000)] * 15, partition=2)
    stubs.SetStreamReadonly(
        api_pb2.SetStreamReadonlyRequest(name=name, partitions=[2], readonly=True), timeout=30
    )
    cli(shared, "cursor", "set", "__group:g", name, "200")
    cli(shared, "cursor", "set", "mine", name, "7", "-p", "2")
    before = [list(map(told, read_all(stubs, name, number))) for number in range(3)]
    file = tmp_path / "orders.backup"
    (done,) = cli(shared, "backup", name, "-o", str(file), "--json").documents
    assert (done["messages"], done["streams"], done["bytes"]) == (317, [name], file.stat().st_size)
    assert [path.name for path in tmp_path.iterdir()] == ["orders.backup"]

    assert f"there is a stream '{name}'" in cli(shared, "restore", str(file), status=4).err
    delete(stubs, name)
    assert "317 messages of 1 stream are" in cli(shared, "restore", str(file)).out
    assert [list(map(told, read_all(stubs, name, number))) for number in range(3)] == before
    assert [position(stubs, "__group:g", name), position(stubs, "mine", name, 2)] == [200, 7]
    # It goes on behind the old messages, and partition 2 is read-only again.
    assert publish(stubs, name, b"new").offset == 302
    assert publish(stubs, name, b"new", partition=1).offset == 0
    (shown,) = cli(shared, "stream", "info", name, "--json").documents
    assert [each["readonly"] for each in shown["partitions"]] == [False, False, True]
    again = tmp_path / "again"
    cli(shared, "backup", name, "-o", str(again))
    shown = cli(shared, "restore", str(again), "--dry-run").out.splitlines()
    assert shown == [f"{name}\t0\t303\t303", f"{name}\t1\t1\t1", f"{name}\t2\t15\t15"]


def test_restore_omits_messages_removed_by_retention(tmp_path):
    config = {
        "streams.segment.max.bytes": 10_000,
        "cursors.stream.partitions": 1,
    }
    with Server(tmp_path / "server", config) as server:
        stubs = server.api()
        create(stubs, "s")
        publish_many(stubs, "s", [bytes(500)] * 150)
        publish_many(stubs, "s", [bytes(500)] * 150)
        cli(server, "stream", "edit", "s", "--retention-max-messages", "100")  # starts the cleaner
        server.wait_log("retention removed")
        first = until(lambda: read(stubs, "s", 1)[0].offset)
        cli(server, "backup", "--all", "-o", str(tmp_path / "file"))
        cli(server, "restore", str(tmp_path / "file"), "--as", "copy")
        messages = read_all(stubs, "copy")
        assert messages[0].offset >= first > 0
        assert [message.offset for message in messages] == list(range(messages[0].offset, 300))

        def info_counts_what_is_read():  # retention may remove a segment between the two
            (shown,) = cli(server, "stream", "info", "copy", "--json").documents
            return shown["partitions"][0]["messages"] == len(read_all(stubs, "copy"))

        until(info_counts_what_is_read)
        # All of it is on the disk.
        server.kill()
        server.start()
        assert read_all(server.api(), "copy")[-1].offset == 299


def test_nobody_else_can_read_a_backup(shared, stubs, tmp_path):
    name, file = create(stubs), tmp_path / "file"
    publish_many(stubs, name, [b"x"])
    cli(shared, "backup", name, "-o", str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o644)
    cli(shared, "backup", name, "-o", str(file))
    assert file.stat().st_mode & 0o777 == 0o640  # its group could read the one that is replaced


def test_restore_warns_of_messages_beyond_max_age(shared, stubs, tmp_path):
    name = create(stubs)
    publish_many(stubs, name, [b"x"] * 10)
    cli(shared, "backup", name, "-o", str(tmp_path / "file"))
    arguments = ("restore", str(tmp_path / "file"), "--subject", fresh(), "--retention-max-age")
    assert "--retention-max-age 0s" in cli(shared, *arguments, "1ms", "--as", fresh()).err
    assert cli(shared, *arguments, "1h", "--as", fresh()).err == ""


def test_a_copy_leaves_the_publishers_of_its_original_alone(shared, stubs, tmp_path):
    name = create(stubs)
    publish(stubs, name, b"old")
    file, copy = str(tmp_path / "file"), fresh()
    cli(shared, "backup", name, "-o", file)
    assert f"--subject {name}" in cli(shared, "restore", file, "--as", copy).err
    cli(shared, "stream", "readonly", copy)
    for number in range(1, 20):
        assert publish_to(stubs, name).offset == number, "the read-only copy answers, too"
    assert [message.value for message in read_all(stubs, copy)] == [b"old"]
    # Who wants that gets a copy that goes on recording.
    following = fresh()
    cli(shared, "restore", file, "--as", following, "--subject", name)
    publish_to(stubs, name)
    assert until(lambda: len(read_all(stubs, following)) == 2)


def publish_to(stubs, subject):
    """Publish to a subject; returns the first ack, whichever stream sends it."""
    request = api_pb2.PublishToSubjectRequest(subject=subject, value=b"new", ackPolicy=api_pb2.LEADER)
    return stubs.PublishToSubject(request, timeout=TIMEOUT).ack


@pytest.mark.parametrize("readonly", [False, True])
def test_a_killed_restore_is_replaced_by_the_next_one(shared, stubs, tmp_path, readonly):
    name = create(stubs, partitions=2)
    publish_many(stubs, name, megabytes(3))
    if readonly:
        stubs.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name=name, readonly=True), timeout=30)
    file = tmp_path / "file"
    cli(shared, "backup", name, "-o", str(file))
    delete(stubs, name)
    with started(shared, "restore", "-") as process:
        process.stdin.write(file.read_bytes()[: file.stat().st_size // 2])
        process.stdin.flush()
        until(lambda: name in cli(shared, "stream", "list").out)
        process.kill()
        process.wait()
    cli(shared, "restore", str(file))
    assert len(read_all(stubs, name)) == 150
    # One that has ended is never replaced, though it may be as read-only as an unfinished one.
    assert "there is a stream" in cli(shared, "restore", str(file), status=4).err
    (shown,) = cli(shared, "stream", "info", name, "--json").documents
    assert [each["readonly"] for each in shown["partitions"]] == [readonly] * 2


def test_a_restore_that_was_replaced_leaves_its_successor_alone(shared, stubs, tmp_path):
    name = create(stubs)
    publish_many(stubs, name, megabytes(3))
    file = tmp_path / "file"
    cli(shared, "backup", name, "-o", str(file))
    delete(stubs, name)
    data = file.read_bytes()
    with started(shared, "restore", "-") as process:
        process.stdin.write(data[: len(data) // 2])
        process.stdin.flush()
        wait_restoring(stubs, name)
        cli(shared, "restore", str(file))
        _, said = process.communicate(data[len(data) // 2 :], timeout=TIMEOUT)
    assert process.returncode == 1
    assert b"another restore" in said
    assert len(read_all(stubs, name)) == 150


def test_a_backup_of_all_streams_goes_on_without_deleted_ones(tmp_path):
    with Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server:
        stubs = server.api()
        for name in ("a", "b", "c"):
            create(stubs, name)
            publish_many(stubs, name, megabytes(20 if name == "a" else 2))
        create(stubs, "empty")
        # It waits for its reader after the first messages of `a`, which has more than a backup reads ahead.
        with started(server, "backup", "--all", "-o", "-") as process:
            data = process.stdout.read(100_000)
            delete(stubs, "b")
            delete(stubs, "c")
            create(stubs, "c")  # another one, which never reaches the offsets of the first
            rest, said = process.communicate(b"", timeout=TIMEOUT)
        assert process.returncode == 0
        assert b"lacks all or part of stream 'b': it was deleted" in said
        for name in ("a", "c", "empty"):
            delete(stubs, name)
        done = cli(server, "restore", "-", stdin=data + rest)
        assert "lacks all or part of stream 'b': it was deleted" in done.err
        assert "1000 messages of 2 streams" in done.out
        listed = cli(server, "stream", "list").out.splitlines()
        assert {line.split("\t")[0] for line in listed} == {"a", "empty"}
        assert len(read_all(stubs, "a")) == 1000


def test_a_backup_of_all_streams_waits_for_the_leaders_of_new_ones(tmp_path):
    ended = threading.Event()
    with Server(tmp_path / "server") as server:
        api = server.api()

        def create_and_delete():
            while not ended.is_set():
                api.DeleteStream(api_pb2.DeleteStreamRequest(name=create(api)), timeout=TIMEOUT)

        thread = threading.Thread(target=create_and_delete)
        thread.start()
        try:
            for number in range(10):
                cli(server, "backup", "--all", "--output", str(tmp_path / str(number)))
        finally:
            ended.set()
            thread.join()


@pytest.mark.slow
def test_a_backup_names_what_a_dead_server_has(tmp_path):
    with Servers(tmp_path, 3, {"cursors.stream.partitions": 1} | SLOW_FAILOVER) as three:
        wait_formed(three.all)
        api = three.any_api()
        wanted = api_pb2.CreateStreamRequest(name="s", subject="s", partitions=3, replicationFactor=1)
        api.CreateStream(wanted, timeout=TIMEOUT)
        for number in range(3):
            publish(api, "s", b"%d" % number, partition=number)
            cli(three[0], "cursor", "set", "c", "s", "41", "-p", str(number))
        dead = three[2]
        (lost,) = (number for number in range(3) if three.leader_of("s", number) is dead)
        dead.kill()
        until(lambda: not described(api, "s", lost).leader)
        three.leader_of("__cursors")
        file = tmp_path / "nightly"
        file.write_bytes(b"the one of yesterday")
        done = cli(three[0], "backup", "--all", "-o", str(file), status=1)
        assert f"lacks messages of partition {lost} of stream 's'" in done.err
        assert file.read_bytes() == b"the one of yesterday"
        done = cli(three[0], "restore", f"{file}.incomplete", "--as", "copy")
        assert f"lacks messages of partition {lost} of stream 's'" in done.err
        kept = [number for number in range(3) if number != lost]
        for number in kept:
            assert values(three.leader_of("copy", number).api(), "copy", 1, number) == [b"%d" % number]
        # What comes now is new for consumers, too.
        assert publish(api, "copy", b"new", partition=lost).offset == 42


@pytest.mark.slow
def test_a_backup_without_readable_positions_has_the_messages(tmp_path):
    config = {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": 1}
    with Servers(tmp_path, 3, config | NO_FAILOVER) as three:
        wait_formed(three.all)
        api = three.any_api()
        create(api, "s", replicationFactor=3)
        publish_many(api, "s", [b"x"] * 10, ackPolicy=api_pb2.ALL)
        cli(three[0], "cursor", "set", "c", "s", "5")
        assert three.leader_of("__cursors").stop() == 0
        # A backup ends at the high watermark, which may lag on a new leader.
        assert len(values(three.leader_of("s").api(), "s", 10)) == 10
        file, alive = tmp_path / "nightly", next(three.running())
        api = alive.api()
        until(lambda: not described(api, "__cursors").leader)
        lacking = "lacks positions of consumers and groups in stream 's': no server leads"
        assert lacking in cli(alive, "backup", "--all", "-o", str(file), status=1).err
        assert not file.exists()
        done = cli(alive, "restore", f"{file}.incomplete", "--as", "copy")
        assert "10 messages" in done.out
        assert lacking in done.err


def dry_run(server, file):
    """What a backup has, by partition."""
    return cli(server, "restore", str(file), "--dry-run", "--json").documents


def test_only_one_backup_at_a_time_writes_a_file(shared, stubs, tmp_path):
    name, file = create(stubs), tmp_path / "file"
    publish_many(stubs, name, noise(20))
    unfinished = tmp_path / "file.unfinished"
    unfinished.write_bytes(b"what a killed backup has left")
    with open_private(unfinished) as other:
        other.write(b"another backup")
        other.flush()
        said = cli(shared, "backup", name, "-o", str(file), status=1).err
        assert f"{file} was not written: another process is writing it" in said
        assert unfinished.read_bytes() == b"another backup"
        unfinished.rename(file)
    cli(shared, "backup", name, "-o", str(file))
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    assert dry_run(shared, file)[0]["messages"] == 20


def test_a_backup_to_a_pipe_or_a_link_keeps_it(shared, stubs, tmp_path):
    name = create(stubs)
    publish_many(stubs, name, noise(20))
    pipe, link, copy = tmp_path / "pipe", tmp_path / "newest", tmp_path / "copy"
    os.mkfifo(pipe)
    with started(shared, "backup", name, "-o", str(pipe)) as process:
        copy.write_bytes(pipe.read_bytes())
        assert process.wait(TIMEOUT) == 0
    assert pipe.is_fifo()
    assert dry_run(shared, copy)[0]["messages"] == 20
    link.symlink_to("monday")
    cli(shared, "backup", name, "-o", str(link))
    assert link.is_symlink()
    assert dry_run(shared, tmp_path / "monday")[0]["messages"] == 20


def test_a_backup_whose_reader_ends_has_failed(shared, stubs):
    name = create(stubs)
    publish_many(stubs, name, megabytes(3))
    with started(shared, "backup", name, "-o", "-") as process:
        process.stdout.read(1000)
        process.stdout.close()
        assert process.wait(TIMEOUT) == 1
        assert b"before the backup was complete" in process.stderr.read()


def test_backup_is_consistent_during_publishes_and_cursor_updates(shared, stubs, tmp_path):
    name = create(stubs)
    publish_many(stubs, name, [b"x"] * 100)
    ends = threading.Event()

    def work():
        while not ends.is_set():
            offset = publish_many(stubs, name, [b"x"] * 50)[-1].offset
            request = api_pb2.SetCursorRequest(stream=name, cursorId="c", offset=offset)
            stubs.SetCursor(request, timeout=30)

    worker = threading.Thread(target=work)
    worker.start()
    try:
        until(lambda: position(stubs, "c", name) > 0)
        cli(shared, "backup", name, "-o", str(tmp_path / "file"))
    finally:
        ends.set()
        worker.join()
    copy = fresh()
    cli(shared, "restore", str(tmp_path / "file"), "--as", copy)
    messages = read_all(stubs, copy)
    assert [message.offset for message in messages] == list(range(len(messages)))
    assert 0 < position(stubs, "c", copy) < len(messages)


def test_truncated_backup_is_refused_and_leaves_no_stream(shared, stubs, tmp_path):
    name, copy = create(stubs), fresh()
    publish_many(stubs, name, megabytes(3))
    whole = cli_bytes(shared, "backup", name, "-o", "-")
    file = tmp_path / "file"
    file.write_bytes(whole[:-100])
    assert "is incomplete" in cli(shared, "restore", str(file), "--as", copy, status=1).err
    # From a pipe that is only known at its end.
    done = cli(shared, "restore", "-", "--as", copy, stdin=whole[:-100], status=1)
    assert "standard input is incomplete" in done.err
    assert f"stream {copy} has been deleted" in done.err
    file.write_bytes(b"something else")
    assert "not a liftbridge backup" in cli(shared, "restore", str(file), status=1).err
    cli(shared, "restore", "-", "--as", copy, stdin=whole)
    assert len(read_all(stubs, copy)) == 150


def cli_bytes(server, *arguments):
    """The output of a command as bytes."""
    return cli(server, *arguments).out.encode(errors="surrogateescape")


@pytest.mark.parametrize(
    ("arguments", "status", "text"),
    [
        (("backup", "-o", "x"), 2, "--all"),
        (("backup", "__cursors", "-o", "x"), 2, "belongs to the servers"),
        (("backup", "nothing", "-o", "x"), 3, "there is no stream"),
        (("restore", "/nonexistent"), 2, "cannot be read"),
    ],
)
def test_invalid_command_line_is_rejected(shared, arguments, status, text):
    assert text in cli(shared, *arguments, status=status).err


def test_unwritable_backup_file_is_reported(shared, stubs, tmp_path):
    name = create(stubs)
    path = tmp_path / "no" / "f"
    said = cli(shared, "backup", name, "-o", str(path), status=1).err
    assert said == f"liftbridge: {path} was not written: No such file or directory\n"


PRINT_PEAK = r"""
import atexit, re
atexit.register(lambda: print(re.search(r"VmHWM:\s*(\d+) kB", open("/proc/self/status").read())[1]))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_memory_of_a_backup_does_not_grow_with_its_stream(shared, stubs, tmp_path):
    def peak(name):
        with started(shared, "backup", name, "-o", str(tmp_path / name), prepare=PRINT_PEAK) as process:
            printed, errors = process.communicate(b"", timeout=TIMEOUT)
        assert process.returncode == 0, errors
        return int(printed.split()[-1])

    small, large = create(stubs), create(stubs)
    for name, count in ((small, 30), (large, 700)):
        publish_many(stubs, name, [bytes(100_000)] * count)
    assert peak(large) - peak(small) < 30_000
