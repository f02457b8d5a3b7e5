"""`liftbridge subscribe --group --exec`, and the warning of a plain pipe."""

import os
import re
import signal

import pytest
from calls import TIMEOUT, create, fresh, publish, publish_many
from cli_support import cli, line_of, on_terminal, started

QUICK_STOP = "patch('liftbridge.cli.messages.execution.program._FINISH_TIMEOUT', 0.01)\n"


def member_of(stream):
    return "subscribe", stream, "--group", fresh("group"), "--raw"


def batches_of(size):
    return "--batch-size", str(size), "--batch-wait", str(TIMEOUT)


@pytest.fixture
def member(stubs):
    """The arguments that read the values 0 to 5 in a new group."""
    name = create(stubs)
    publish_many(stubs, name, [b"%d" % number for number in range(6)])
    return member_of(name)


@pytest.fixture
def gate(tmp_path):
    """A named pipe, at which a program waits until the test writes to it."""
    os.mkfifo(tmp_path / "gate")
    return tmp_path / "gate"


def test_batches_are_committed_up_to_the_count(shared, member):
    done = cli(shared, *member, *batches_of(2), "--count", "5", "--exec", "xargs echo")
    assert (done.out, done.err) == ("0 1\n2 3\n4\n", "")
    assert cli(shared, *member, "--count", "1").out == "5\n"


def test_program_gets_only_matching_messages_unchanged(shared, stubs):
    name = create(stubs)
    value = "'$(echo no)" * 20_000
    publish(stubs, name, b"skipped", key=b"other")
    publish(stubs, name, value.encode(), key=b"mine")
    done = cli(shared, *member_of(name), "--key-match", "^m", "--count", "1", "--exec", "echo $#; cat")
    assert done.out == f"0\n{value}\n"


def test_failed_batch_is_retried_with_backoff(shared, member, tmp_path):
    program = f"tee -a {tmp_path}/seen; test $(wc -l < {tmp_path}/seen) -ge 5"
    done = cli(shared, *member, *batches_of(2), "--count", "4", "--exec", program)
    assert done.out == "0\n1\n" + "0\n" * 3 + "1\n2\n3\n"
    assert "exited with status 1" in done.err
    assert [line.split("retrying in ")[1] for line in done.err.splitlines()] == ["0.5 s", "1 s"]


def test_next_run_continues_at_the_failed_batch(shared, member):
    with started(shared, *member, "--batch-size", "1", "--exec", "grep -v 3") as process:
        assert "offset 3 of partition 0 is not committed" in line_of(process.stderr)
        process.terminate()
        assert process.wait(TIMEOUT) == 0
    assert cli(shared, *member, "--count", "1").out == "3\n"


def test_missing_program_commits_nothing(shared, member, tmp_path):
    assert "was not found" in cli(shared, *member, "--exec", f"{tmp_path}/missing", status=2).err
    assert cli(shared, *member, "--count", "1").out == "0\n"


def test_unread_input_is_reported_once(shared, member):
    done = cli(shared, *member, *batches_of(2), "--count", "4", "--exec", "true")
    assert done.err.count("read only 0 of 4 bytes") == 1


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_program_that_finishes_after_a_signal_is_committed(shared, member, gate, number):
    with started(shared, *member, *batches_of(2), "--exec", f"xargs echo; cat {gate}") as process:
        assert line_of(process.stdout) == "0 1\n"
        process.send_signal(number)
        assert "waiting" in line_of(process.stderr)
        gate.write_text("")
        assert process.wait(TIMEOUT) == 0
    assert cli(shared, *member, "--count", "1").out == "2\n"


def test_signal_during_a_split_commits_only_what_has_succeeded(shared, member, gate):
    program = f"test $(wc -l) = 1 && echo alone && cat {gate}"
    with started(shared, *member, *batches_of(6), "--exec", program) as process:
        assert line_of(process.stdout) == "alone\n"
        process.terminate()
        assert "waiting" in line_of(process.stderr)
        gate.write_text("")
        assert process.wait(TIMEOUT) == 0
    assert cli(shared, *member, "--count", "1").out == "1\n"


def test_pipeline_causes_a_warning_whose_advice_works(shared, member):
    pipeline = "grep missing | cat"
    warning = cli(shared, *member, "--count", "1", "--exec", pipeline).err
    advice = re.search("`(.*pipefail.*)`", warning)[1].replace("FIRST | SECOND", pipeline)
    with started(shared, *member, "--exec", advice) as process:
        assert "status 1; offset 1 of partition 0 is not committed" in line_of(process.stderr)


def test_stopped_program_is_not_committed_even_with_status_0(shared, member):
    program = "trap 'exit 0' TERM; sleep 600 & echo running; wait"
    with started(shared, *member, "--exec", program, prepare=QUICK_STOP) as process:
        assert line_of(process.stdout) == "running\n"
        process.terminate()
        assert process.wait(TIMEOUT) == 0
        assert line_of(process.stdout) == "", "a surviving child would keep the pipe open"
    assert cli(shared, *member, "--count", "1").out == "0\n"


def test_failed_batch_is_not_retried_after_its_partition_has_moved(shared, stubs, tmp_path):
    name = create(stubs, partitions=2)
    for partition in range(2):
        publish(stubs, name, b"%d" % partition, partition=partition)
    member = member_of(name)
    runs = tmp_path / "runs"
    failing = ("--exec", f"xargs echo failed >> {runs}; false")
    with started(shared, *member, *batches_of(2), *failing) as process:
        assert "is not committed" in line_of(process.stderr)
        cli(shared, *member, "--count", "1", "--exec", f"xargs echo handled >> {runs}")
        moved = int(runs.read_text().partition("handled")[2].split()[0])
        publish(stubs, name, b"new", partition=moved)
        for failure in f"offset 1 of partition {moved}", f"offset 0 of partition {1 - moved}":
            while failure not in (line := line_of(process.stderr)):
                assert "retrying" in line
    handled, *later = runs.read_text().partition("handled")[2].split()
    assert set(later) == {"failed", "0", "1", "new"} - {handled}


def test_member_that_was_frozen_does_not_retry_what_another_has_handled(shared, stubs):
    """This waits for the default timeout of the group. A short one could also remove the second member."""
    name = create(stubs)
    publish_many(stubs, name, [b"old", b"new"])
    member = member_of(name)
    freezing = ("--batch-size", "1", "--exec", "cat; kill -STOP $PPID; false")
    with started(shared, *member, *freezing) as process:
        assert line_of(process.stdout) == "old\n"
        assert cli(shared, *member, "--count", "1").out == "old\n"
        process.send_signal(signal.SIGCONT)
        assert line_of(process.stdout) == "new\n"


def test_only_a_pipe_causes_the_warning(shared, member):
    with started(shared, *member, "--count", "1") as process:
        assert "--exec" in line_of(process.stderr)
        assert process.wait(TIMEOUT) == 0
    assert on_terminal(shared, *member, "--count", "1") == (0, "1\n")


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (("--exec", "cat"), "needs --group"),
        (("--group", "g", "--exec", " "), "is empty"),
        (("--group", "g", "--batch-size", "5"), "need --exec"),
        (("--group", "g", "--dead-letters"), "need --exec"),
    ],
)
def test_incomplete_flags_are_refused(shared, flags, problem):
    assert problem in cli(shared, "subscribe", "orders", *flags, status=2).err
