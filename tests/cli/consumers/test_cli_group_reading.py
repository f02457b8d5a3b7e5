"""`liftbridge subscribe --group` and `liftbridge group delete`."""

import json
import signal

import pytest
from calls import TIMEOUT, create, fresh, publish_many
from cli_support import cli, line_of, started


def test_group_subscriptions_read_each_message_once(shared, stubs):
    name, group = create(stubs), fresh("group")
    publish_many(stubs, name, [b"%d" % number for number in range(6)])
    reading = ["subscribe", name, "--group", group, "--raw", "--count"]
    assert cli(shared, *reading, "2").out == "0\n1\n"
    assert cli(shared, *reading, "3").out == "2\n3\n4\n"
    assert f"{group}\t{name}\t0\t4\t5\t1\n" in cli(shared, "group", "describe", group).out
    assert "deleted" in cli(shared, "group", "delete", group).out
    assert "there is no group" in cli(shared, "group", "describe", group, status=3).err
    assert "there is no group" in cli(shared, "group", "delete", group, status=3).err
    assert cli(shared, *reading, "1").out == "0\n"


def test_group_reads_a_pattern(shared, stubs):
    prefix = fresh()
    names = [create(stubs, f"{prefix}.{region}") for region in ("eu", "us")]
    for name in names:
        publish_many(stubs, name, [name.encode()])
    reading = ["subscribe", f"{prefix}.*", "--group", fresh("group")]
    assert sorted(cli(shared, *reading, "--raw", "--count", "2").out.split()) == names
    for flags in (["--until-end"], ["--exec", "cat"]):
        assert "with a pattern" in cli(shared, *reading, *flags, status=2).err


def test_group_excludes_position_and_partition_flags(shared, stubs):
    name = create(stubs)
    for flags in (["--partition", "1"], ["--to", "3"], ["--reverse"], ["--last", "3"]):
        assert "--group" in cli(shared, "subscribe", name, "--group", "g", *flags, status=2).err
    assert "no stream" in cli(shared, "subscribe", fresh(), "--group", "g", status=3).err


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP], ids=lambda number: number.name)
def test_signals_end_a_member_like_ctrl_c(shared, stubs, number):
    """It stores its position and leaves the group, as a service manager and a closed terminal expect."""
    name, group = create(stubs), fresh("group")
    publish_many(stubs, name, [b"%d" % number for number in range(6)])
    with started(shared, "subscribe", name, "--group", group, "--raw") as process:
        for expected in range(6):
            assert line_of(process.stdout) == f"{expected}\n"
        process.send_signal(number)
        assert process.wait(TIMEOUT) == 0
        assert b"Traceback" not in process.stderr.read()
    described = json.loads(cli(shared, "group", "describe", group, "--json").out)
    assert described["members"] == []
    # The last message is handled when the command asks for another one, perhaps after the signal.
    assert described["partitions"][0]["position"] >= 4


def test_signals_end_a_finite_command_with_their_status(shared, stubs):
    name = create(stubs)
    with started(shared, "publish", "--stream", name) as process:
        process.stdin.write(b"a line\n")
        process.stdin.flush()
        assert cli(shared, "subscribe", name, "--count", "1", "--raw").out == "a line\n"
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT) == 128 + signal.SIGTERM
        assert b"Traceback" not in process.stderr.read()
