"""Commands that take Ctrl-C only at checkpoints must still end while their input or output blocks."""

import contextlib
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from calls import TIMEOUT, create, publish, until
from cli_support import COMMAND, environment, line_of, started
from harness import start_command
from secured import locked_pair

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs setsid and /proc")
SIGNALS = pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)

# Both create the file MARK just before the command blocks.
MARK_BLOCKED_WRITE = """
import os, select, types
def marking(readable, writable, errors, *timeout):
    if not timeout and not select.select([], writable, [], 0)[1]:
        open(os.environ["MARK"], "w").close()
    return select.select(readable, writable, errors, *timeout)
patch("liftbridge.cli.common.output.select", types.SimpleNamespace(select=marking))
"""
MARK_OPEN = """
sys.addaudithook(lambda event, args: event == "open" and args[0] == {pipe!r} and open({mark!r}, "w").close())
"""


@pytest.fixture
def full_pipe():
    """The write end of a full pipe, whose reader stays but does not read."""
    read, write = os.pipe()
    os.set_blocking(write, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(write, bytes(4096))
    os.set_blocking(write, True)
    yield write
    os.close(read)
    os.close(write)


@pytest.mark.sample
@SIGNALS
@pytest.mark.parametrize(
    ("command", "full", "endless"),
    [
        ("subscribe {} -p 0", "stdout", True),
        ("subscribe {} -p 0 --from 9", "stderr", True),  # the note that the offset does not exist yet
        ("events", "stdout", True),
        ("publish --stream {} -p 0 --verbose", "stdout", False),
        ("publish --stream {} -p 0 --verbose --input whole --expected-offset 1", "stdout", False),
        ("publish {} value --json", "stdout", False),
    ],
)
def test_signal_ends_a_command_whose_pipe_is_full(
    shared, stubs, tmp_path, full_pipe, number, command, full, endless
):
    name = create(stubs, partitions=2, optimisticConcurrencyControl={"value": "--expected" in command})
    mark = tmp_path / "blocked"
    publish(stubs, name, b"first")
    (tmp_path / "input").write_text("line\n")
    variables = environment(LIFTBRIDGE_CLIENT_SERVER=shared.address, MARK=str(mark))
    with (tmp_path / "input").open() as source, (tmp_path / "other").open("w") as other:
        outputs = (full_pipe, other.fileno()) if full == "stdout" else (other.fileno(), full_pipe)
        arguments = command.format(name).split()
        process = start_command(arguments, variables, (source.fileno(), *outputs), prepare=MARK_BLOCKED_WRITE)
    try:
        until(mark.exists, alive=lambda: process.poll() is None, describe=(tmp_path / "other").read_text)
        process.send_signal(number)
        assert process.wait(TIMEOUT) == (0 if endless else 128 + number)
    finally:
        process.kill()
        process.wait()
    assert all(
        line.startswith("liftbridge: interrupted") for line in (tmp_path / "other").read_text().splitlines()
    )


@pytest.mark.sample
@SIGNALS
@pytest.mark.parametrize("writer", ["absent", "silent"])
def test_signal_ends_publish_from_a_named_pipe(shared, stubs, tmp_path, number, writer):
    pipe, mark = tmp_path / "pipe", tmp_path / "opening"
    os.mkfifo(pipe)
    prepare = MARK_OPEN.format(pipe=str(pipe), mark=str(mark))
    command = "publish", "--stream", create(stubs), "--verbose", "--file", str(pipe)
    with started(shared, *command, prepare=prepare) as process, contextlib.ExitStack() as stack:
        until(mark.exists, alive=lambda: process.poll() is None)
        if writer == "silent":
            stack.enter_context(pipe.open("wb", buffering=0)).write(b"line\n")
            assert line_of(process.stdout).endswith("at offset 0\n")
        process.send_signal(number)
        assert process.wait(TIMEOUT) == 128 + number
        note = f"interrupted: {int(writer == 'silent')} stored, and perhaps some of the next messages"
        assert process.stderr.read().decode() == f"liftbridge: {note}\n"


def test_ctrl_c_ends_the_prompt_for_a_pass_phrase(shared, tmp_path):
    certificate, key = locked_pair(tmp_path, "secret-17")
    ours, theirs = pty.openpty()
    command = ["setsid", "--ctty", *COMMAND, "events", "--tls-cert", certificate, "--tls-key", key]
    variables = environment(LIFTBRIDGE_CLIENT_SERVER=shared.address)
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=variables) as process:
        os.close(theirs)
        try:
            assert os.read(ours, 1000).startswith(b"Pass phrase of ")
            # Python would not notice a signal that arrives between the prompt and the read.
            until(lambda: Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[0] == "S")
            os.write(ours, b"\x03")
            assert process.wait(TIMEOUT) == 0
        finally:
            process.kill()
            os.close(ours)
