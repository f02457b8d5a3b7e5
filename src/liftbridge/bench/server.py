"""The server under test: one that the benchmark starts and stops, or one that is running already.

The benchmark starts the real program `liftbridge` with an embedded NATS server as a child process, with a new
data directory. NATS has the default limits of an embedded server, and uses loopback ports that the system
chooses. The variables LIFTBRIDGE_* are removed, because they would silently change the measurement.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

import trio

from liftbridge.bench.errors import BenchError
from liftbridge.net.nats.embedded import MAX_PENDING_BYTES, WRITE_DEADLINE_SECONDS
from liftbridge.util.launcher import COMMAND, ServerReadinessListener
from liftbridge.util.processes import OWN_GROUP

START_SECONDS = 30.0
STOP_SECONDS = 20.0
LAST_LINES = 15
# The cluster secret of benchmark servers, which listen only on the loopback interface.
SECRET = "liftbridge-bench cluster"  # noqa: S105  # not confidential

# Use the same limits as Liftbridge's embedded NATS server. Port -1 selects any free port.
NATS_SETTINGS = {
    "host": "127.0.0.1",
    "port": -1,
    "max_pending": MAX_PENDING_BYTES,
    "write_deadline": f"{WRITE_DEADLINE_SECONDS}s",
}


@dataclass(frozen=True)
class ServerUnderTest:
    """The addresses of a benchmarked server, and its process ids if they are known.

    Attributes:
        sync: the sync policy of streams, or a description if it is unknown.
        directory: its data directory, whose disk is measured; None if unknown.
        others: the other servers of its cluster.
    """

    grpc: tuple[str, int]
    nats: tuple[str, int]
    sync: str
    pid: int | None = None
    nats_pid: int | None = None
    directory: Path | None = None
    others: tuple[ServerUnderTest, ...] = ()

    @property
    def pids(self) -> dict[str, int | None]:
        """The ids of the processes whose CPU time is measured, keyed by their name in the report."""
        others = {f"server{number}": other.pid for number, other in enumerate(self.others, 2)}
        return {"server": self.pid, "nats": self.nats_pid, **others}

    def led_by(self, grpc: tuple[str, int]) -> ServerUnderTest:
        """Return the same cluster, with the server at address `grpc` as the one that publishers use."""
        servers = [replace(self, others=()), *self.others]
        (leader,) = (each for each in servers if each.grpc == grpc)
        others = tuple(each for each in servers if each is not leader)
        return replace(leader, nats_pid=self.nats_pid, others=others)


def address(text: str, default_port: int) -> tuple[str, int]:
    """Return host and port of `host`, `host:port`, `[ipv6]:port` or a URL with one. Raises BenchError."""
    try:
        parts = urlsplit(text if "://" in text else f"//{text}")
        host, port = parts.hostname, parts.port
    except ValueError:
        host, port = None, None
    if not host:
        raise BenchError(f"{text!r} is not a valid address; write host:port")
    return host, default_port if port is None else port


@asynccontextmanager
async def own_server(sync: str, parent: Path) -> AsyncIterator[ServerUnderTest]:
    """Run a server for the duration of the block, in a temporary directory below `parent`."""
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=parent) as name:
        async with run(Path(name).resolve(), sync) as life:
            yield life.server


@asynccontextmanager
async def own_cluster(sync: str, parent: Path, count: int) -> AsyncIterator[ServerUnderTest]:
    """Run a cluster of servers on one NATS server for the block; otherwise like `own_server`."""
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=parent) as name:
        async with AsyncExitStack() as stack:
            first = await stack.enter_async_context(run(Path(name).resolve() / "1", sync))
            host, port = first.server.nats
            others = []
            for number in range(2, count + 1):
                directory = Path(name).resolve() / str(number)
                joined = await stack.enter_async_context(run(directory, sync, joins=f"nats://{host}:{port}"))
                others.append(joined.server)
            yield replace(first.server, others=tuple(others))


class RunningServerProcess:
    """A running server process that the benchmark has started. It became ready after `start_seconds`."""

    def __init__(
        self, process: trio.Process, log: ServerOutputReader, server: ServerUnderTest, start_seconds: float
    ) -> None:
        self.server = server
        self.start_seconds = start_seconds
        self._process = process
        self._log = log

    async def kill(self) -> None:
        """Kill the server with SIGKILL, so that it closes and flushes nothing."""
        self._log.ending = True
        self._process.kill()
        await self._process.wait()


@asynccontextmanager
async def run(
    directory: Path,
    sync: str,
    start_seconds: float = START_SECONDS,
    *,
    joins: str = "",
    more: Mapping[str, object] | None = None,
) -> AsyncIterator[RunningServerProcess]:
    """Run a server while the block is active. `directory` may hold the data of an earlier run.

    Args:
        directory: an absolute path; it is created if missing, and stays afterwards.
        sync: `streams.sync.policy`.
        start_seconds: how long to wait for the server to become ready.
        joins: URL of the NATS server whose cluster it joins; empty for a cluster of its own.
        more: additional configuration keys.

    Raises:
        BenchError: the server does not start, or exits during the block; the message has its last log lines.
    """
    directory.mkdir(exist_ok=True)
    started = time.monotonic()
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("LIFTBRIDGE_")}
    readiness = ServerReadinessListener()
    process = await trio.lowlevel.open_process(
        command(directory, sync, joins, more),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        env=inherited | readiness.environment,
        # Use a separate process group, so that Ctrl-C does not stop the server before the load generator.
        **OWN_GROUP,
    )
    try:
        async with trio.open_nursery() as nursery:
            log = ServerOutputReader(process)
            nursery.start_soon(log.read)
            # No liveness check is needed here, because `log.read` raises if the server exits.
            ready = await readiness.wait_async(lambda: None, start_seconds)
            took = time.monotonic() - started
            if ready is None:
                raise BenchError(f"the server did not start within {start_seconds:.0f} s{log.tail()}")
            nats = address(ready.nats[0], 4222)
            nats_pid = _nats_pid(directory)
            server = ServerUnderTest((ready.host, ready.port), nats, sync, process.pid, nats_pid, directory)
            yield RunningServerProcess(process, log, server, took)
            log.ending = True
            process.terminate()
            with trio.move_on_after(STOP_SECONDS):
                await process.wait()
            nursery.cancel_scope.cancel()
    finally:
        with trio.CancelScope(shield=True):
            # The server still runs only if it was too slow to stop or the benchmark was aborted.
            process.kill()
            await process.wait()
            readiness.close()


def command(
    directory: Path, sync: str, joins: str = "", more: Mapping[str, object] | None = None
) -> list[str]:
    """Write the configuration of a server into `directory`; return the command line that starts it."""
    nats = directory / "nats.conf"
    write_settings(nats, NATS_SETTINGS)
    settings: dict[str, object] = {
        "listen": "127.0.0.1:0",
        "data.dir": str(directory / "data"),
        "clustering.secret": SECRET,
        "streams.sync.policy": sync,
        # A seed creates a new cluster only if it finds no existing one to join.
        "clustering.raft.bootstrap.seed": True,
        **(more or {}),
    }
    if joins:
        settings["nats.servers"] = [joins]
    else:
        settings |= {"nats.embedded": True, "nats.embedded.config": str(nats)}
    config = directory / "liftbridge.yaml"
    write_settings(config, settings)
    return [*COMMAND, "--config", str(config)]


def write_settings(file: Path, settings: Mapping[str, object]) -> None:
    """Write a configuration for this server or for nats-server. Both accept values in JSON."""
    file.write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items()))


def _nats_pid(directory: Path) -> int | None:
    """Return the process id of the embedded NATS server, from the name of the file that lists its ports."""
    for path in (directory / "data" / "nats" / "ports").glob("*.ports"):
        pid = path.stem.rpartition("_")[2]
        if pid.isdigit():
            return int(pid)
    return None


class ServerOutputReader:
    """A reader of a server's output, which keeps the last lines for error messages.

    Set `ending` before stopping the server, so that its exit is not reported as an error.
    """

    def __init__(self, process: trio.Process) -> None:
        self.ending = False
        self._process = process
        self._lines: deque[str] = deque(maxlen=LAST_LINES)

    def tail(self) -> str:
        """Return the last lines, to append to an error message."""
        return "; its last lines:\n" + "\n".join(self._lines) if self._lines else "; it printed nothing"

    async def read(self) -> None:
        """Read until the server exits. Raises BenchError if the exit was not requested."""
        output = self._process.stderr or self._process.stdout
        assert output is not None, "the process has no output pipe"
        pending = b""
        async with output:
            async for chunk in output:
                *lines, pending = (pending + chunk).split(b"\n")
                for line in lines:
                    text = line.decode("utf-8", "replace")
                    self._lines.append(text)
                    self.look_at(text)
        if not self.ending:
            status = await self._process.wait()
            raise BenchError(self.why_ended(status) + self.tail())

    def why_ended(self, status: int) -> str:
        """Return the error message for a server that exited unexpectedly."""
        return f"the server exited unexpectedly with status {status}"

    def look_at(self, line: str) -> None:
        """Handle one line of output. Subclasses override this."""
