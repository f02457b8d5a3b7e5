"""The defaults that the harness gives to the servers of tests, and its ways to wait."""

import os
import subprocess
import sys

import no_sync
import pytest
from calls import create, nullable, publish, read_all
from operating import Operator
from output_reader import OutputReader
from waiting import until

# A pipe cannot be synced, so only a call that is skipped succeeds.
SYNC_A_PIPE = "import os; os.fdatasync(os.pipe()[1]); os.fsync(os.pipe()[1])"


@pytest.mark.parametrize(("switch", "status"), [(no_sync.SWITCH, 0), ({}, 1)])
def test_syncs_are_skipped_only_on_request(switch, status):
    if not no_sync.preload():
        pytest.skip("libraries cannot be preloaded here")
    environment = {**os.environ, **no_sync.preload(), **switch}
    done = subprocess.run(
        [sys.executable, "-c", SYNC_A_PIPE], env=environment, capture_output=True, check=False
    )
    assert done.returncode == status, done.stderr


def test_timeout_reports_the_last_value_and_the_last_error():
    outcomes = iter([list, lambda: 1 / 0])
    alive = iter([True, False])
    with pytest.raises(AssertionError, match=r"has exited; last value: \[\]; last error: ZeroDivisionError"):
        until(lambda: next(outcomes)(), alive=lambda: next(alive), retry_on=ZeroDivisionError)
    with pytest.raises(AssertionError, match="timed out after 0 s; last value: 0; last error: None\nthe log"):
        until(lambda: 0, 0, describe=lambda: "the log")


def test_unexpected_error_ends_the_wait():
    with pytest.raises(ZeroDivisionError):
        until(lambda: 1 / 0, retry_on=KeyError)


def test_waits_end_when_the_server_has_died(server):
    assert server.alive()
    server.process.kill()
    with pytest.raises(AssertionError, match="the process has exited"):
        until(lambda: False, alive=server.alive)
    with pytest.raises(AssertionError, match=r"(?s)the process has exited.*serving clients"):
        server.wait_log("never logged")


def test_compaction_runs_on_request(server, api):
    name = create(api, compactEnabled=nullable(True), segmentMaxBytes=nullable(1))
    for key, value in ((b"a", b"old"), (b"a", b"new"), (b"b", b"last")):
        publish(api, name, value, key=key)
    assert len(read_all(api, name)) == 3
    Operator(server).clean(name)
    assert [message.value for message in read_all(api, name)] == [b"new", b"last"]


def test_lines_are_seen_before_the_thread_has_read_them():
    lines, (ours, theirs) = [], os.pipe()
    reader = OutputReader(os.fdopen(ours), lines.append, lambda: lines.append(None))
    os.write(theirs, b"one\ntw")
    reader.catch_up()
    reader.catch_up()
    assert lines == ["one\n"]
    reader.start()
    os.write(theirs, b"o\nend")
    os.close(theirs)
    reader.join()
    reader.catch_up()
    assert lines == ["one\n", "two\n", "end", None]
