"""`liftbridge subscribe --group --until-end`."""

import json
import os
import signal
from contextlib import ExitStack

import pytest
from calls import TIMEOUT, create, fresh, publish, publish_many
from cli_support import cli, line_of, started
from waiting import until

from liftbridge.client import sync

# A subscription to a short range ends at once, so the server cannot show that a member has got a partition.
REPORT_PARTITIONS = """
import sys
from liftbridge.client._groups.ends import StreamEnds

def of(self, partition, created, original=StreamEnds.of):
    print("assigned", partition, file=sys.stderr, flush=True)
    return original(self, partition, created)

patch("liftbridge.client._groups.ends.StreamEnds.of", of)
"""


@pytest.fixture(scope="module")
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


@pytest.fixture
def group():
    return fresh("group")


@pytest.fixture
def gate(tmp_path):
    """A named pipe, at which a program waits until the test writes to it."""
    os.mkfifo(tmp_path / "gate")
    return tmp_path / "gate"


def until_end(stream, group):
    return "subscribe", stream, "--group", group, "--raw", "--until-end"


def values(done):
    return sorted(done.out.split())


def described(shared, group):
    return json.loads(cli(shared, "group", "describe", group, "--json").out)


def position(client, group, stream, partition=0):
    return client.fetch_cursor(f"__group:{group}", stream, partition)


def waiting_once(gate):
    """Return a program that prints its batches, and waits at the gate after the first one."""
    return f"cat; if [ -p {gate} ]; then cat {gate}; rm {gate}; fi"


def test_each_run_prints_only_new_messages_and_leaves(shared, stubs, group):
    name = create(stubs, partitions=3)
    assert cli(shared, *until_end(name, group)).out == ""
    publish_many(stubs, name, [b"a", b"b"])
    publish(stubs, name, b"c", partition=2)
    done = cli(shared, *until_end(name, group))
    assert values(done) == ["a", "b", "c"]
    assert "other members" not in done.err
    assert described(shared, group)["members"] == []
    assert cli(shared, *until_end(name, group)).out == ""
    publish(stubs, name, b"d", partition=1)
    assert cli(shared, *until_end(name, group)).out == "d\n"


def test_group_has_its_own_position_in_each_stream(shared, stubs, group):
    first, second = create(stubs), create(stubs)
    publish_many(stubs, first, [b"a", b"b"])
    publish(stubs, second, b"c")
    assert values(cli(shared, *until_end(first, group))) == ["a", "b"]
    assert values(cli(shared, *until_end(second, group))) == ["c"]
    assert cli(shared, *until_end(first, group)).out == ""


@pytest.mark.parametrize("start", ["new", "2", "now"])
def test_start_at_the_end_is_kept_for_the_next_run(shared, stubs, group, start):
    name = create(stubs)
    publish_many(stubs, name, [b"a", b"b"])
    assert cli(shared, *until_end(name, group), "--from", start).out == ""
    publish(stubs, name, b"c")
    assert cli(shared, *until_end(name, group), "--from", start).out == "c\n"


def test_count_or_end_stops_it_whichever_comes_first(shared, stubs, group):
    name = create(stubs)
    publish_many(stubs, name, [b"a", b"b", b"c"])
    assert values(cli(shared, *until_end(name, group), "--count", "2")) == ["a", "b"]
    assert values(cli(shared, *until_end(name, group), "--count", "2")) == ["c"]


@pytest.mark.parametrize("flags", [("--key", "mine"), ("--key-match", "^m")], ids=["server", "command"])
def test_last_messages_that_a_filter_skips_are_committed(shared, stubs, client, group, flags):
    name = create(stubs)
    for key in (b"mine", b"other", b"other"):
        publish(stubs, name, key, key=key)
    assert cli(shared, *until_end(name, group), *flags).out == "mine\n"
    assert position(client, group, name) == 2


@pytest.mark.parametrize("removal", ["erased", "expired", "purged"])
def test_it_does_not_wait_for_a_last_message_that_is_gone(shared, client, group, removal):
    name = fresh()
    client.create_stream(name)
    client.publish(name, b"kept")
    client.publish(name, b"gone", headers={"Nats-TTL": b"1s"} if removal == "expired" else None)
    if removal == "erased":
        cli(shared, "stream", "delete-message", name, "1", "--yes")
    elif removal == "purged":
        cli(shared, "stream", "purge", name, "--all", "--yes")
    until(lambda: "gone" not in cli(shared, "subscribe", name, "--until-end").out)
    assert cli(shared, *until_end(name, group)).out == ("" if removal == "purged" else "kept\n")
    assert position(client, group, name) == 1


def test_messages_that_were_purged_before_the_group_read_them_are_reported(shared, stubs, client, group):
    name = create(stubs)
    publish(stubs, name, b"a")
    assert cli(shared, *until_end(name, group)).out == "a\n"
    publish_many(stubs, name, [b"b", b"c"])
    cli(shared, "stream", "purge", name, "--all", "--yes")
    done = cli(shared, *until_end(name, group))
    assert done.out == ""
    assert "removed" in done.err
    assert position(client, group, name) == 2


@pytest.mark.parametrize("stored", [[], [b"a", b"b", b"c"]], ids=["empty", "shorter"])
def test_position_beyond_the_end_of_the_log_is_rewound(shared, stubs, client, group, stored):
    name = create(stubs)
    for value in stored:
        publish(stubs, name, value)
    client.set_cursor(f"__group:{group}", name, 0, 5)  # as if the log had lost its end
    done = cli(shared, *until_end(name, group))
    assert done.out == ""
    assert f"continues at offset {len(stored)}, before its stored position" in done.err
    publish_many(stubs, name, [b"d", b"e"])
    assert values(cli(shared, *until_end(name, group))) == ["d", "e"]


@pytest.mark.parametrize("action", ["pause", "readonly"])
def test_closed_partitions_are_read_to_their_end(shared, stubs, group, action):
    name = create(stubs, partitions=2)
    publish_many(stubs, name, [b"a", b"b"])
    cli(shared, "stream", action, name)
    assert values(cli(shared, *until_end(name, group))) == ["a", "b"]
    assert cli(shared, *until_end(name, group)).out == ""


def test_last_batch_does_not_wait_to_fill_and_is_retried(shared, stubs, group, tmp_path):
    name = create(stubs)
    publish_many(stubs, name, [b"a", b"b", b"c"])
    program = f"xargs echo | tee -a {tmp_path}/seen; test $(wc -l < {tmp_path}/seen) -ne 2"
    flags = "--batch-size", "2", "--batch-wait", "3600", "--exec", program
    assert cli(shared, *until_end(name, group), *flags).out == "a b\nc\nc\n"
    assert cli(shared, *until_end(name, group), *flags).out == ""


def test_later_messages_and_partitions_are_left_for_the_next_run(shared, stubs, client, group, gate):
    name = create(stubs)
    publish(stubs, name, b"old")
    with started(shared, *until_end(name, group), "--exec", waiting_once(gate)) as process:
        assert line_of(process.stdout) == "old\n"
        client.cluster.add_partitions(name, 2)
        publish(stubs, name, b"new0")
        publish(stubs, name, b"new1", partition=1)
        gate.write_text("")
        assert process.wait(TIMEOUT) == 0
        assert process.stdout.read() == b""
    assert values(cli(shared, *until_end(name, group))) == ["new0", "new1"]


def test_interrupted_run_does_not_report_success(shared, stubs, group):
    name = create(stubs)
    publish(stubs, name, b"a")
    with started(shared, *until_end(name, group), "--exec", "false") as process:
        assert "is not committed" in line_of(process.stderr)
        process.terminate()
        assert process.wait(TIMEOUT) == 128 + signal.SIGTERM
    assert cli(shared, *until_end(name, group)).out == "a\n"


def test_member_without_partitions_exits_and_names_the_reason(shared, stubs, client, group):
    name = create(stubs)
    publish(stubs, name, b"a")
    with client.consumer(group, streams=[name], start="earliest"):
        done = cli(shared, *until_end(name, group))
    assert done.out == ""
    assert "other members of the group have 1 of the 1 partitions" in done.err


def test_member_waits_for_the_partition_that_another_hands_over(shared, stubs, client, group):
    name = create(stubs, partitions=2)
    for partition in range(2):
        publish(stubs, name, b"%d" % partition, partition=partition)
    with client.consumer(group, streams=[name], start="earliest", auto_checkpoint=False) as other:
        assert len(other.batch(2, TIMEOUT)) == 2  # it keeps both partitions until it commits
        for partition in range(2):
            publish(stubs, name, b"second%d" % partition, partition=partition)
        with started(shared, *until_end(name, group)) as process:
            until(lambda: len(other.assignments[name]) == 1)
            (kept,) = other.assignments[name]
            other.checkpoint()
            assert process.wait(TIMEOUT) == 0
            assert process.stdout.read() == b"second%d\n" % (1 - kept)


def test_partition_of_a_member_that_leaves_is_read_to_the_same_end(shared, stubs, client, group, gate):
    name = create(stubs, partitions=2)
    for partition in range(2):
        publish(stubs, name, b"old%d" % partition, partition=partition)
    command = *until_end(name, group), "--exec", waiting_once(gate)
    with ExitStack() as others:
        others.enter_context(client.consumer(group, streams=[name], start="earliest"))
        with started(shared, *command, prepare=REPORT_PARTITIONS) as process:
            first = line_of(process.stdout)
            for partition in range(2):
                publish(stubs, name, b"new", partition=partition)
            others.close()
            assert {line_of(process.stderr) for _ in range(2)} == {"assigned 0\n", "assigned 1\n"}
            gate.write_text("")
            assert process.wait(TIMEOUT) == 0
            assert sorted([first, process.stdout.read().decode()]) == ["old0\n", "old1\n"]
    assert values(cli(shared, *until_end(name, group))) == ["new", "new"]
