"""Runs short `liftbridge` commands one after another in a single child process.

Even a fork spends most of a short command on copying pages and on lazy imports, such as pyarrow. Here each
command gets its own arguments, environment and pipes, but finds the modules of earlier commands loaded. Tests
of signals, terminals and startup need a process of their own; see `harness.start_command`.

Invariant: the process exits after a command that crashes, or whose threads could affect the next one.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

from starter import AVAILABLE, Process

_MAX_REQUEST = 1 << 20  # bytes


class _RunningCommand(Process):
    """A command in the shared process, which reports its exit status on a socket."""

    def __init__(self, process, channel: socket.socket, stdin: int, out: int, err: int) -> None:
        super().__init__(process.pid, os.fdopen(out, "rb"), os.fdopen(err, "rb"), os.fdopen(stdin, "wb"))
        self._process, self._channel = process, channel

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._channel.settimeout(timeout)
            try:
                status = self._channel.recv(100)
            except TimeoutError:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0) from None
            self.returncode = int(status) if status else self._process.wait(timeout)
        return self.returncode

    def kill(self) -> None:
        if self.returncode is None:
            self._process.kill()
            self.returncode = self._process.wait()


class CommandRunner:
    """The shared process. It starts with the first command, and again after it has exited."""

    def __init__(self) -> None:
        self._process = self._channel = None

    def run(
        self,
        arguments: Sequence[str],
        environment: dict[str, str],
        *,
        stdin: bytes = b"",
        prepare: str = "",
        seconds: float = 60.0,
    ):
        """Run `liftbridge ARGUMENTS` to its end, like `harness.run_command`.

        `prepare` is Python code that runs first. It may call `patch(name, value)` to replace a module
        attribute for this command only.
        """
        import harness  # not needed in the child, which runs this file

        if not AVAILABLE or environment.get("PYTHONPATH") != os.environ.get("PYTHONPATH"):
            return harness.finish(
                harness.start_command(arguments, environment, prepare=prepare), stdin, seconds
            )
        if self._process is None or self._process.poll() is not None:
            self.close()
            self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs, open(os.devnull, "wb") as null:
                files = theirs.fileno(), null.fileno(), null.fileno()
                self._process = harness.start_python([__file__], {}, files)
        source, out, err = os.pipe(), os.pipe(), os.pipe()
        files = source[0], out[1], err[1]
        request = json.dumps([list(arguments), environment, str(Path.cwd()), prepare, bool(stdin)]).encode()
        socket.send_fds(self._channel, [request], files)
        for each in files:
            os.close(each)
        command = _RunningCommand(self._process, self._channel, source[1], out[0], err[0])
        printed, errors = command.communicate(stdin, seconds)
        return harness.Done(command.wait(), printed.decode(errors="surrogateescape"), errors.decode())

    def close(self) -> None:
        """Let the process exit."""
        if self._process is not None:
            self._channel.close()
            self._process.wait(60)
            self._process = None


def _serve() -> int:
    """Run the commands that arrive on standard input, which is a socket."""
    from liftbridge.cli.main import main

    channel, null = socket.socket(fileno=os.dup(0)), os.open(os.devnull, os.O_RDWR)
    while True:
        request, files, _, _ = socket.recv_fds(channel, _MAX_REQUEST, 3)
        if not request:
            return 0
        arguments, environment, folder, prepare, has_input = json.loads(request)
        for number, each in enumerate(files):
            os.dup2(each, number)
            os.close(each)
        sys.stdin = open(0, closefd=False)  # noqa: SIM115  # without what the last command has buffered
        sys.argv = ["liftbridge", *arguments]
        for name in os.environ.keys() - environment.keys():
            del os.environ[name]
        os.environ.update(environment)
        time.tzset()
        os.chdir(folder)
        with ExitStack() as patches:
            exec(prepare, {"patch": lambda name, value: patches.enter_context(mock.patch(name, value))})
            try:
                status = main()
            except SystemExit as stop:
                status = stop.code or 0
        # A failed command may have abandoned a thread that reads standard input.
        if (status and has_input) or sum(not thread.daemon for thread in threading.enumerate()) > 1:
            return status
        sys.stdout.flush()
        sys.stderr.flush()
        for number in range(3):
            os.dup2(null, number)
        channel.send(b"%d" % status)


if __name__ == "__main__":
    sys.exit(_serve())
