"""Python programs that a test talks to through their input, output and signals.

They are forks of the process of `starter.py`, which has already imported the client.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from harness import COMMAND, Done, start_command, start_python
from starter import Process
from waiting import TIMEOUT

# Runs `python WORDS` in a folder. A fork has imported trio-asyncio, which replaces asyncio's event loops.
_RUN = """
import asyncio, os, runpy, sys
if "trio_asyncio" in sys.modules:
    asyncio.set_event_loop_policy(asyncio.DefaultEventLoopPolicy())
_, folder, first, *rest = sys.argv
os.chdir(folder)
if first == "-c":
    sys.argv = [first, *rest[1:]]
    exec(compile(rest[0], "<string>", "exec"), {"__name__": "__main__"})
elif first == "-m":
    sys.argv = rest
    runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
else:
    sys.argv = [first, *rest]
    runpy.run_path(first, run_name="__main__")
"""
# Starts a program that tests what the client imports.
UNLOAD_CLIENT = """
import sys
for name in [name for name in sys.modules if name.startswith("liftbridge.client")]:
    del sys.modules[name]
"""


@dataclass
class Program:
    """A running program, with its input and output as text."""

    process: subprocess.Popen[bytes] | Process
    stdin: IO[str]
    stdout: IO[str]
    errors: IO[str]

    def finish(self, seconds: float = TIMEOUT) -> Done:
        """Close its input and wait for its exit. Returns the output that has not been read yet."""
        self.stdin.close()
        with ThreadPoolExecutor(1) as pool:
            out = pool.submit(self.stdout.read)
            try:
                status = self.process.wait(seconds)
            finally:
                self.kill()
        return Done(status, out.result(), self.error_output())

    def error_output(self) -> str:
        self.errors.seek(0)
        return self.errors.read()

    def kill(self) -> None:
        """Kill the program and the other processes of its group."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def program(
    *words: object, folder: Path | None = None, environment: dict[str, str] | None = None, forked: bool = True
) -> Iterator[Program]:
    """Run `python WORDS` during a block. Tests of the interpreter's exit need `forked=False`."""
    command = [sys.executable, *map(str, words)]
    added = environment or {}
    (their_input, write), (read, their_output) = os.pipe(), os.pipe()
    with open(write, "w") as stdin, open(read) as stdout, tempfile.TemporaryFile("a+") as errors:
        files = their_input, their_output, errors.fileno()
        try:
            if not forked:
                streams = dict(zip(("stdin", "stdout", "stderr"), files, strict=True))
                process = subprocess.Popen(
                    command, cwd=folder, env=os.environ | added, start_new_session=True, **streams
                )
            elif tuple(command[:3]) == COMMAND:
                process = start_command(command[3:], os.environ | added, files, folder)
            else:
                process = start_python(["-c", _RUN, str(folder or Path.cwd()), *command[1:]], added, files)
        finally:
            os.close(their_input)
            os.close(their_output)
        running = Program(process, stdin, stdout, errors)
        try:
            yield running
        finally:
            running.kill()
            print(running.error_output(), end="", file=sys.stderr)  # pytest shows it if the test fails
