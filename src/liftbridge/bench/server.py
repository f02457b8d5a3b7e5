"""The server under test: one that the benchmark starts and stops, or one that is running already.

The benchmark starts the real program `liftbridge` with an embedded NATS server as a child process, with a new
data directory. NATS has the default limits of an embedded server, and uses loopback ports that the system
chooses.

Tests: tests/bench/test_bench_commands.py.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import trio

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.bench.errors import BenchError
from liftbridge.net.nats.embedded import MAX_PENDING_BYTES, WRITE_DEADLINE_SECONDS
from liftbridge.util.addresses import address_text
from liftbridge.util.launcher import COMMAND, ServerProcess, ServerReadyNotification
from liftbridge.util.processes import ChildProcess

START_SECONDS = 30.0
STOP_SECONDS = 20.0
CALL_SECONDS = 60.0
EXIT_NOTICE_SECONDS = 0.2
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
        remote: the addresses and credentials of a cluster that the benchmark has not started.
    """

    grpc: tuple[str, int]
    nats: tuple[str, int]
    sync: str
    pid: int | None = None
    nats_pid: int | None = None
    directory: Path | None = None
    others: tuple[ServerUnderTest, ...] = ()
    remote: ConnectionTarget | None = None

    @property
    def connection(self) -> ConnectionTarget:
        """The addresses and credentials for gRPC connections."""
        return self.remote or ConnectionTarget((address_text(self.grpc),), None, CALL_SECONDS)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The gRPC addresses of this server and of the others."""
        return [each.grpc for each in (self, *self.others)]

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
        host = parts.hostname
        port = parts.port
    except ValueError:
        host = None
        port = None
    if not host:
        raise BenchError(f"{text!r} is not a valid address; write host:port")
    return host, default_port if port is None else port


@asynccontextmanager
async def own_cluster(sync: str, parent: Path, count: int) -> AsyncIterator[ServerUnderTest]:
    """Run `count` servers on one NATS server for the block, in a temporary directory below `parent`."""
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


def server_environment() -> dict[str, str]:
    """Return our environment without LIFTBRIDGE_*, which would silently change the measurement."""
    return {key: value for key, value in os.environ.items() if not key.startswith("LIFTBRIDGE_")}


def failure_of(process: ChildProcess, seconds: float = START_SECONDS) -> BenchError:
    """Return the error for a server that has exited, or else is not ready after `seconds`."""
    if (status := process.poll()) is None:
        text = f"the server did not start within {seconds:.0f} s"
    else:
        text = f"the server exited unexpectedly with status {status}"
    lines = process.log.read_text("utf-8", "replace").splitlines()[-LAST_LINES:] if process.log else []
    tail = "its last lines:\n" + "\n".join(lines) if lines else "it printed nothing"
    return BenchError(f"{text}; {tail}")


class LiftbridgeProcess(ServerProcess):
    """A server for measurements, which chooses its ports at each start. Its output goes to the file `log`.

    Attributes:
        server: its addresses, once it is ready.
        start_seconds: how long it took to become ready.
    """

    server: ServerUnderTest
    start_seconds: float

    def __init__(
        self,
        directory: Path,
        sync: str,
        joins: str = "",
        more: Mapping[str, object] | None = None,
        *,
        own_group: bool = False,
    ) -> None:
        words = command(directory, sync, joins, more)
        super().__init__(words, server_environment(), directory / "log", own_group=own_group)
        self.directory = directory
        self._sync = sync

    @property
    def address(self) -> str:
        host, port = self.server.grpc
        return f"{host}:{port}"

    def start(self) -> None:
        self._started = time.monotonic()
        super().start()

    def wait_ready(self, seconds: float) -> ServerReadyNotification:
        """Block until the server serves clients. Raises BenchError."""
        return self._record_start(super().wait_ready(seconds), seconds)

    async def wait_ready_async(self, seconds: float) -> ServerReadyNotification:
        """Like `wait_ready`, for Trio."""
        return self._record_start(await super().wait_ready_async(seconds), seconds)

    def _record_start(self, ready: ServerReadyNotification | None, seconds: float) -> ServerReadyNotification:
        if ready is None:
            raise failure_of(self, seconds)
        self.start_seconds = time.monotonic() - self._started
        grpc = (ready.host, ready.port)
        nats = address(ready.nats[0], 4222)
        self.server = ServerUnderTest(
            grpc, nats, self._sync, self.pid, _nats_pid(self.directory), self.directory
        )
        return ready

    def watch(self) -> None:
        """Block until the server exits. Raises BenchError unless `stop` or `kill` was the cause."""
        self.wait()
        if not self.exit_requested:
            raise failure_of(self)


@asynccontextmanager
async def run(
    directory: Path, sync: str, start_seconds: float = START_SECONDS, *, joins: str = ""
) -> AsyncIterator[LiftbridgeProcess]:
    """Run a server while the block is active. `directory` may hold the data of an earlier run.

    Raises:
        BenchError: the server does not start, or exits during the block; the message has its last log lines.
    """
    # Use a separate process group, so that Ctrl-C does not stop the server before the load generator.
    process = LiftbridgeProcess(directory, sync, joins, own_group=True)
    in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True, limiter=trio.CapacityLimiter(2))
    process.start()
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_thread, process.watch)
            await process.wait_ready_async(start_seconds)
            try:
                yield process
            except Exception:
                # The sockets of a dying server close before it exits, and its exit is the better explanation.
                await trio.sleep(EXIT_NOTICE_SECONDS)
                raise
            await in_thread(process.stop, STOP_SECONDS)
    finally:
        process.kill()


def command(
    directory: Path, sync: str, joins: str = "", more: Mapping[str, object] | None = None
) -> list[str]:
    """Write the configuration of a server into `directory`; return the command line that starts it.

    Args:
        directory: an absolute path; it is created if missing.
        sync: `streams.sync.policy`.
        joins: URL of the NATS server whose cluster it joins; empty for an embedded NATS server.
        more: additional configuration keys.
    """
    directory.mkdir(parents=True, exist_ok=True)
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
