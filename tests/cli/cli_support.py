"""The command `liftbridge` as a child process, as people start it."""

from __future__ import annotations

import contextlib
import os
import pty
import re
import shlex
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import harness
import no_sync
from calls import TIMEOUT, until
from command_runner import CommandRunner
from harness import Done, Server, start_command

COMMAND = list(harness.COMMAND)
CONFIG = {"cursors.stream.partitions": 2, "activity.stream.enabled": True}
NOBODY = "127.0.0.1:1"
RUNNER = CommandRunner()  # conftest.py closes it after each file
_POLL_OFTEN = "patch('liftbridge.cli.clusters.status.POLL_INTERVAL', 0.1)\n"
# As with only the `tables` extra installed. pyarrow would import both, which takes longer than the command.
_ONLY_PYARROW = "import sys; sys.modules.update(pandas=None, numpy=None)\n"


def client_options(**changes: float) -> str:
    """Return `prepare` code that changes options of a command's client for which there is no flag."""
    return f"""
from liftbridge.client import Options
patch("liftbridge.admin.connection.lc.Options", lambda **given: Options(**given | {changes}))
"""


def environment(home: Path | None = None, **more: str) -> dict[str, str]:
    """Return an environment without the settings of the user who runs the tests."""
    kept = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith(("LIFTBRIDGE_", "XDG_", "NO_COLOR"))
    }
    return {**kept, **no_sync.SWITCH, "XDG_CONFIG_HOME": str(home or "/nonexistent"), **more}


def cli(
    server: Server | str | None,
    *arguments: str,
    status: int = 0,
    stdin: bytes = b"",
    home: Path | None = None,
    prepare: str = "",
    **variables: str,
) -> Done:
    """Run a command to its end; it must end with this status, and never with a traceback."""
    if server is not None:
        variables["LIFTBRIDGE_CLIENT_SERVER"] = server if isinstance(server, str) else server.address
    if arguments[:1] == ("table",):
        prepare = _ONLY_PYARROW + prepare
    if "--wait" in arguments:
        prepare = _POLL_OFTEN + prepare
    done = RUNNER.run(arguments, environment(home, **variables), stdin=stdin, prepare=prepare)
    assert "Traceback" not in done.err, done.err
    assert done.status == status, done
    return done


def advised(text: str, words: str) -> list[str]:
    """The arguments of the command with these words that a message recommends."""
    commands = [each for each in re.findall(r"`liftbridge ([^`]+)`", text) if words in each]
    assert commands, text
    return shlex.split(commands[0])


@contextlib.contextmanager
def started(server: Server, *arguments: str, prepare: str = "") -> Iterator[Any]:
    """A command that runs for as long as the block, with pipes."""
    process = start_command(arguments, environment(LIFTBRIDGE_CLIENT_SERVER=server.address), prepare=prepare)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout, process.stderr):
            with contextlib.suppress(BrokenPipeError):
                pipe.close()


def on_terminal(
    server: Server,
    *arguments: str,
    typed: bytes = b"",
    output: int | None = None,
    when_asked: Callable[[], object] | None = None,
    **variables: str,
) -> tuple[int, str]:
    """Run a command on a terminal of its own, but for its output if that is a file; returns its status and
    everything it showed on the terminal. `when_asked` is called between a question and the answer."""
    parent, child = pty.openpty()
    process = start_command(
        arguments,
        environment(LIFTBRIDGE_CLIENT_SERVER=server.address, **{"TERM": "xterm", **variables}),
        (child, child if output is None else output, child),
        prepare=_ONLY_PYARROW if arguments[0] == "table" else "",
    )
    os.close(child)
    shown = bytearray()

    def read() -> None:
        with contextlib.suppress(OSError):  # EIO: the other end has closed
            while data := os.read(parent, 65536):
                shown.extend(data)

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    try:
        if when_asked is not None:
            until(lambda: b"[y/N]" in shown)
            when_asked()
        os.write(parent, typed)
        status = process.wait(TIMEOUT)
        reader.join(TIMEOUT)
    finally:
        process.kill()
        process.wait()
        os.close(parent)
    return status, shown.decode().replace("\r\n", "\n")


def line_of(pipe: Any) -> str:
    """The next line of a running command."""
    found: list[bytes] = []
    reader = threading.Thread(target=lambda: found.append(pipe.readline()), daemon=True)
    reader.start()
    deadline = time.monotonic() + TIMEOUT
    reader.join(max(0.0, deadline - time.monotonic()))
    assert found, "the line never came"
    return found[0].decode()
