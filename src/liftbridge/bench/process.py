"""A server as a child process, for `liftbridge-bench` and for the scripts in benchmarks/.

The variables LIFTBRIDGE_* are removed from its environment, because they would silently change the
measurement. Its output goes to the file `log` in its directory.

Tests: tests/bench/test_bench_commands.py.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from liftbridge.bench.errors import BenchError

LAST_LINES = 15


class ServerProcess:
    """A server that can be stopped or killed, and started again. `options` are for `subprocess.Popen`."""

    process: subprocess.Popen[bytes]

    def __init__(self, command: Sequence[str], directory: Path, **options: Any) -> None:
        self.directory = directory
        self._command = command
        self._options = options
        self._exit_requested = False

    @property
    def pid(self) -> int:
        return self.process.pid

    def start(self) -> None:
        """Start the process, without waiting until it is ready."""
        self._spawn({})

    def _spawn(self, variables: Mapping[str, str]) -> None:
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("LIFTBRIDGE_")}
        self._exit_requested = False
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen(  # the benchmark's own command
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**inherited, **variables},
                **self._options,
            )

    def stop(self, seconds: float | None = None) -> None:
        """Send SIGTERM and wait for the exit. A server that takes longer than `seconds` is killed."""
        self._exit_requested = True
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(seconds)
        self.kill()

    def kill(self) -> None:
        """Kill the server with SIGKILL, so that it closes and flushes nothing. It may have exited already."""
        self._exit_requested = True
        self.process.kill()
        self.process.wait()

    def watch(self) -> None:
        """Block until the server exits. Raises BenchError unless `stop` or `kill` was the cause."""
        self.process.wait()
        if not self._exit_requested:
            raise self._exit_error()

    def start_error(self, seconds: float) -> BenchError:
        """Return the error for a server that has exited during its start, or is not ready after `seconds`."""
        if self.process.poll() is not None:
            return self._exit_error()
        return self._error(f"the server did not start within {seconds:.0f} s")

    def _exit_error(self) -> BenchError:
        return self._error(f"the server exited unexpectedly with status {self.process.returncode}")

    def _error(self, text: str) -> BenchError:
        lines = (self.directory / "log").read_text("utf-8", "replace").splitlines()[-LAST_LINES:]
        tail = "its last lines:\n" + "\n".join(lines) if lines else "it printed nothing"
        return BenchError(f"{text}; {tail}")
