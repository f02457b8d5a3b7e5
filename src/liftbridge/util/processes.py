"""Runs child processes that do not get the terminal's Ctrl-C, and that exit when this process dies.

Children get their own process group, but not their own session, because Linux divides CPU time between
sessions first. A message passes through several of these processes. With one session each, they would wait
longer for each other, up to seconds on a busy machine.

Tests: tests/cli/servers/test_cli_dev.py.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any

# Popen options for a new process group. Python 3.10 can create one only by starting a new session.
OWN_GROUP: dict[str, Any] = (
    {"process_group": 0} if sys.version_info >= (3, 11) else {"start_new_session": True}
)

# The shell script that starts a child. It forks a guard, which reads from a pipe whose only write end we
# hold, and then becomes the program (exec keeps the process id $$). A line on the pipe releases the guard.
# End of file without a line means that this process has died, and the guard then kills the program. The
# program never runs unguarded, none of our code runs between fork and exec, no particular thread has to stay
# alive as with Linux's parent-death signal, and the script also works on macOS.
_GUARD = 'exec 3<&0; ( read -r word <&3 || kill -KILL $$ ) >/dev/null 2>&1 & exec "$@" 3<&- </dev/null'


def guarded(command: Sequence[str]) -> list[str]:
    """Wrap a command so that its program is killed when this process dies.

    Its standard input must be a pipe. Write a line to it after the program has exited and been reaped.
    """
    return ["/bin/sh", "-c", _GUARD, "liftbridge-guard", *command]


class ChildProcess:
    """A program that can be stopped or killed, and started again.

    Args:
        log: The file to which its output is appended. Without one, `stderr` is a pipe.
        own_group: Whether it gets a process group of its own.
        lifeline: Whether its standard input is a pipe that stays open until `stop` or `kill`. Its end then
            tells a program, or the guard of a `guarded` command, that this process has died.

    Attributes:
        exit_requested: Whether `stop` or `kill` was called since the last start.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        log: Path | None,
        *,
        cwd: Path | None = None,
        own_group: bool = True,
        lifeline: bool = False,
    ) -> None:
        self.log = log
        self.exit_requested = False
        self._command = command
        self._environment = dict(environment)
        self._cwd = cwd
        self._own_group = own_group
        self._stdin = subprocess.PIPE if lifeline else subprocess.DEVNULL
        self._process: subprocess.Popen[bytes] | None = None
        self._lifeline: IO[bytes] | None = None

    def start(self) -> None:
        """Start the program, without waiting until it is ready. Raises OSError."""
        self.exit_requested = False
        with ExitStack() as files:
            log = None if self.log is None else files.enter_context(self.log.open("ab"))
            self._process = subprocess.Popen(
                self._command,
                stdin=self._stdin,
                stdout=log or subprocess.DEVNULL,
                stderr=log or subprocess.PIPE,
                bufsize=0,
                cwd=self._cwd,
                env=self._environment,
                **(OWN_GROUP if self._own_group else {}),
            )
        if self._stdin == subprocess.PIPE:
            self._lifeline = self._process.stdin

    @property
    def pid(self) -> int:
        assert self._process is not None, "it was never started"
        return self._process.pid

    @property
    def stderr(self) -> IO[bytes]:
        """The standard error of a started program without a log file. The caller has to close it."""
        assert self._process is not None and self._process.stderr is not None
        return self._process.stderr

    def poll(self) -> int | None:
        """Return the exit status, or None if the program has not exited."""
        return None if self._process is None else self._process.poll()

    def wait(self) -> None:
        """Block until the program has exited."""
        if self._process is not None:
            self._process.wait()

    def stop(self, seconds: float | None = None) -> None:
        """Send SIGTERM and wait for the exit. A program that takes longer than `seconds` is killed."""
        self.exit_requested = True
        if self._process is not None:
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(seconds)
        self.kill()

    def kill(self) -> None:
        """Kill the program with SIGKILL, so that it flushes nothing, and wait. It may have exited already."""
        self.exit_requested = True
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        lifeline, self._lifeline = self._lifeline, None
        if lifeline is not None:
            with suppress(BrokenPipeError), lifeline:
                lifeline.write(b"ended\n")  # otherwise a guard might kill a process that reuses the pid
