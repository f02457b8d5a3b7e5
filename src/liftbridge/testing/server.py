"""Starts a Liftbridge server, with a NATS server of its own, for the time of a test run.

Invariants:

- It listens on this machine only, on ports that the system chooses.
- It ends with the process that has started it, even if that process is killed.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from liftbridge.util.launcher import COMMAND, Readiness
from liftbridge.util.processes import OWN_GROUP, guarded

_START_SECONDS = 60.0
_STOP_SECONDS = 10.0
_CONFIG = {
    "listen": "127.0.0.1:0",
    "clustering.raft.bootstrap.seed": True,
    "cursors.stream.partitions": 1,  # for consumer groups
    "streams.replication.factor.cap": 1,  # applications ask for the replicas that they need in production
    "streams.sync.policy": "never",  # no test outlives a loss of power
}
# Variables that are not for this server: settings of others, and what would measure it with the tests.
_WITHHELD = ("COV_", "COVERAGE_", "LIFTBRIDGE_", "PYTHONDEVMODE", "PYTHONWARNINGS")


class Server:
    """A server, for use by `with`.

    Args:
        directory: an empty one for its files, which is removed at the end.
        config: settings by the keys of the configuration file, on top of those for tests.

    Attributes:
        address: host and port for clients.
        nats_url: for NATS clients.
    """

    address: str
    nats_url: str

    def __init__(self, directory: Path, config: Mapping[str, Any] | None = None) -> None:
        self._directory = directory
        self._config = {**_CONFIG, **(config or {})}
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Server:
        self._readiness = Readiness()
        try:
            self._start()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop()

    @property
    def pid(self) -> int:
        """The process id of the server."""
        assert self._process is not None
        return self._process.pid

    def _start(self) -> None:
        log = self._directory / "server.log"
        inherited = {name: text for name, text in os.environ.items() if not name.startswith(_WITHHELD)}
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                guarded(self._command()),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                bufsize=0,
                env=inherited | self._readiness.environment,
                **OWN_GROUP,
            )
        # Tests use it next. Loading it takes a good part of the time that the server needs to start.
        import_module("liftbridge.testing.fixture")
        ready = self._readiness.wait(self._process.poll, _START_SECONDS)
        if ready is None:
            said = log.read_text(errors="replace")
            raise RuntimeError(f"the Liftbridge server for tests does not start; it said:\n{said}")
        self.address, self.nats_url = f"{ready.host}:{ready.port}", ready.nats[0]

    def _command(self) -> list[str]:
        nats = self._directory / "nats.conf"
        nats.write_text("host: 127.0.0.1\nport: -1\n")
        file = self._directory / "liftbridge.yaml"
        file.write_text(json.dumps({"nats.embedded.config": str(nats), **self._config}))  # JSON is YAML
        data = str(self._directory / "data")
        return [*COMMAND, "--config", str(file), "--data-dir", data]

    def _stop(self) -> None:
        if self._process is not None:
            self._process.terminate()
            try:
                self._process.wait(_STOP_SECONDS)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
            assert self._process.stdin is not None
            with suppress(BrokenPipeError), self._process.stdin as guard:
                guard.write(b"ended\n")  # or the guard would kill whoever has the process id next
        self._readiness.close()
        shutil.rmtree(self._directory, ignore_errors=True)
