"""A Liftbridge server process with embedded NATS, for the duration of a test run.

Invariants:
- The server listens only on loopback, on ports that the operating system chooses.
- The server exits with the process that started it, even if that process is killed.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from liftbridge.util.launcher import COMMAND, ServerProcess
from liftbridge.util.processes import guarded

_START_TIMEOUT = 60.0
_STOP_TIMEOUT = 10.0
_CONFIG = {
    "listen": "127.0.0.1:0",
    "clustering.raft.bootstrap.seed": True,
    "cursors.stream.partitions": 1,  # for consumer groups
    "streams.replication.factor.cap": 1,  # reduce the replication factors that applications request to 1
    "streams.sync.policy": "never",  # tests do not need to survive a power loss
}
# Prefixes of environment variables not to inherit: settings meant for other servers, and instrumentation of
# the test process.
_EXCLUDED_VARIABLES = ("COV_", "COVERAGE_", "LIFTBRIDGE_", "PYTHONDEVMODE", "PYTHONWARNINGS")
_PROGRAM_VARIABLE = "LIFTBRIDGE_TEST_PROGRAM"


class Server:
    """A Liftbridge server process that runs during a `with` block.

    The program is the one that `LIFTBRIDGE_TEST_PROGRAM` names, else the server of this Python environment,
    else `liftbridge` on the `PATH`.

    Args:
        directory: An empty directory for the server's files, which is removed at the end.
        config: Configuration keys and values that override the defaults for tests.

    Attributes:
        address: The server's host:port, for clients.
        nats_url: The URL of the embedded NATS server, for NATS clients.
    """

    address: str
    nats_url: str

    def __init__(self, directory: Path, config: Mapping[str, Any] | None = None) -> None:
        self._directory = directory
        self._config = {**_CONFIG, **(config or {})}
        self._process: ServerProcess | None = None

    def __enter__(self) -> Server:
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
        program = _program()
        # Through PYTHONPATH, a server in another environment could import the client's package.
        excluded = _EXCLUDED_VARIABLES if program == COMMAND else (*_EXCLUDED_VARIABLES, "PYTHON")
        inherited = {name: text for name, text in os.environ.items() if not name.startswith(excluded)}
        command = guarded([*program, *self._arguments()])
        self._process = ServerProcess(command, inherited, log, lifeline=True)
        self._process.start()
        # Import the client now, while the server is starting, because tests need it next and it
        # is slow to load.
        import_module("liftbridge.client.sync")
        ready = self._process.wait_ready(_START_TIMEOUT)
        if ready is None:
            logged = log.read_text(errors="replace")
            raise RuntimeError(f"the Liftbridge server for tests does not start; its output:\n{logged}")
        self.address = f"{ready.host}:{ready.port}"
        self.nats_url = ready.nats[0]

    def _arguments(self) -> list[str]:
        nats = self._directory / "nats.conf"
        nats.write_text("host: 127.0.0.1\nport: -1\n")
        file = self._directory / "liftbridge.yaml"
        file.write_text(json.dumps({"nats.embedded.config": str(nats), **self._config}))  # JSON is YAML
        data = str(self._directory / "data")
        return ["--config", str(file), "--data-dir", data]

    def _stop(self) -> None:
        if self._process is not None:
            self._process.stop(_STOP_TIMEOUT)
        shutil.rmtree(self._directory, ignore_errors=True)


def _program() -> tuple[str, ...]:
    """Return the command that starts a server. Raises RuntimeError if there is none."""
    named = os.environ.get(_PROGRAM_VARIABLE)
    # An editable liftbridge-client has the sources of the server, but not its dependencies.
    if not named and find_spec("liftbridge.cli") and find_spec("purerpc"):
        return COMMAND
    if program := shutil.which(str(Path(named or "liftbridge").expanduser())):
        return (program,)
    raise RuntimeError(
        f"the tests need the program {named or 'liftbridge'} as their server, and it is not found; "
        "install it in an environment of its own, as `pipx install .` in its repository does, or set "
        f"{_PROGRAM_VARIABLE} to its path"
    )
