"""A real liftbridge server as a child process, for tests of every kind.

Ports come from `ports.py` at the first start. They are kept over restarts, as clients remember them.
Readiness comes from the log, because released servers and those in other namespaces must start the same way,
and cannot all send the notification that `liftbridge.util.launcher` waits for.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import grpc
import no_sync
import yaml
from output_reader import OutputReader
from ports import free_port
from starter import AVAILABLE, Process, Starter
from waiting import TIMEOUT, until

from liftbridge.net.nats.embedded import find_nats_server
from liftbridge.proto import api_pb2
from liftbridge.util.containment import FAILURE_TEXT
from liftbridge.util.processes import OWN_GROUP

START_SECONDS = 90.0
ANY_PORT = "127.0.0.1:0"
SAID_LAST = 300  # lines
SERVING = re.compile(r"serving clients on ([\d.]+):(\d+) as server (\S+)")
NATS_UP = re.compile(r"the embedded NATS server listens on (nats://\S+)")

COMMAND = (sys.executable, "-m", "liftbridge.cli.main")
_RUN_COMMAND = "import sys; from liftbridge.cli.main import main; sys.exit(main())"
_DEFINE_PATCH = """
import pkgutil, sys
def patch(name, value):
    owner, _, attribute = name.rpartition(".")
    getattr(pkgutil.resolve_name(owner), attribute)
    setattr(pkgutil.resolve_name(owner), attribute, value)
"""

# What `tests/conftest.py` changes in every server, unless the test sets the key itself. They are passed as
# environment variables, because released servers refuse unknown keys in a file but ignore unknown variables.
TEST_SETTINGS = {
    "busy.polling": "false",
    # Background work would change the state under an assertion. `Operator` runs it on request.
    "clustering.leader.rebalance.enabled": "false",
    "streams.cleaner.interval": "87600h",
}

METHODS = {
    "CreateStream": ("unary_unary", "CreateStreamRequest", "CreateStreamResponse"),
    "DeleteStream": ("unary_unary", "DeleteStreamRequest", "DeleteStreamResponse"),
    "PauseStream": ("unary_unary", "PauseStreamRequest", "PauseStreamResponse"),
    "SetStreamReadonly": ("unary_unary", "SetStreamReadonlyRequest", "SetStreamReadonlyResponse"),
    "Subscribe": ("unary_stream", "SubscribeRequest", "Message"),
    "SubscribeBatches": ("unary_stream", "SubscribeRequest", "RecordBatch"),
    "FetchMetadata": ("unary_unary", "FetchMetadataRequest", "FetchMetadataResponse"),
    "FetchPartitionMetadata": (
        "unary_unary",
        "FetchPartitionMetadataRequest",
        "FetchPartitionMetadataResponse",
    ),
    "Publish": ("unary_unary", "PublishRequest", "PublishResponse"),
    "PublishAsync": ("stream_stream", "PublishRequest", "PublishResponse"),
    "PublishBatches": ("stream_stream", "PublishBatchRequest", "PublishBatchResponse"),
    "PublishToSubject": ("unary_unary", "PublishToSubjectRequest", "PublishToSubjectResponse"),
    "Consume": ("stream_stream", "ConsumeRequest", "ConsumeResponse"),
    "Append": ("unary_unary", "AppendRequest", "PublishResponse"),
    "FetchKey": ("unary_unary", "FetchKeyRequest", "FetchKeyResponse"),
    "SetCursor": ("unary_unary", "SetCursorRequest", "SetCursorResponse"),
    "FetchCursor": ("unary_unary", "FetchCursorRequest", "FetchCursorResponse"),
    "JoinConsumerGroup": ("unary_unary", "JoinConsumerGroupRequest", "JoinConsumerGroupResponse"),
    "LeaveConsumerGroup": ("unary_unary", "LeaveConsumerGroupRequest", "LeaveConsumerGroupResponse"),
    "FetchConsumerGroupAssignments": (
        "unary_unary",
        "FetchConsumerGroupAssignmentsRequest",
        "FetchConsumerGroupAssignmentsResponse",
    ),
    "ReportConsumerGroupCoordinator": (
        "unary_unary",
        "ReportConsumerGroupCoordinatorRequest",
        "ReportConsumerGroupCoordinatorResponse",
    ),
}


class Done(NamedTuple):
    """A command that has ended."""

    status: int
    out: str
    err: str

    @property
    def documents(self) -> list[Any]:
        """What it printed with --json."""
        return [json.loads(line) for line in self.out.splitlines()]


def freeze(pid: int) -> None:
    """SIGSTOP a process and wait until all its threads have stopped; until then it still answers."""
    os.kill(pid, signal.SIGSTOP)
    try:
        os.waitid(os.P_PID, pid, os.WSTOPPED)
    except ChildProcessError:  # the child of a server, such as its embedded NATS server
        while any(
            thread.read_text().rpartition(")")[2].split()[0] != "T"
            for thread in Path(f"/proc/{pid}/task").glob("*/stat")
        ):
            time.sleep(0.001)


@functools.cache
def _starter(sources: str, preload: str) -> Starter:
    """Return the starter for the sources of a released version, or for this checkout if they are empty."""
    return Starter(sources=sources, preload=preload)


def start_command(
    arguments: Sequence[str],
    environment: dict[str, str] | None = None,
    files: tuple[int, int, int] | None = None,
    folder: Path | None = None,
    *,
    prepare: str = "",
) -> subprocess.Popen[bytes] | Process:
    """Start `liftbridge ARGUMENTS` with these files as its input, output and errors, else a pipe for each.

    `prepare` is Python code that runs first, and may call `patch(name, value)` to replace a module attribute.
    PYTHONPATH in `environment` may select a released version.
    """
    words = [sys.executable, "-c", f"{_DEFINE_PATCH}\n{prepare}\n{_RUN_COMMAND}"] if prepare else COMMAND
    sources = (environment or {}).get("PYTHONPATH", "")
    released = sources if sources != os.environ.get("PYTHONPATH") else ""
    return _start([*words, *arguments], environment, files, folder, released)


def start_python(
    words: Sequence[str], environment: dict[str, str], files: tuple[int, int, int]
) -> subprocess.Popen[bytes] | Process:
    """Start `python WORDS` on these files. PYTHONPATH in `environment` may select a released version."""
    return _start(
        [sys.executable, *words],
        {**os.environ, **environment},
        files,
        None,
        environment.get("PYTHONPATH", ""),
    )


def _start(
    command: Sequence[str],
    environment: dict[str, str] | None = None,
    files: tuple[int, int, int] | None = None,
    folder: Path | None = None,
    sources: str = "",
) -> subprocess.Popen[bytes] | Process:
    environment = dict(os.environ) if environment is None else environment
    if AVAILABLE:
        return _starter(sources, "").command(command[1:], environment, files, folder)
    stdin, stdout, stderr = files or (subprocess.PIPE,) * 3
    return subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr, env=environment, cwd=folder)


def run_command(
    *arguments: str,
    stdin: bytes = b"",
    environment: dict[str, str] | None = None,
    seconds: float = START_SECONDS,
) -> Done:
    """Run `liftbridge ARGUMENTS` to its end."""
    return finish(start_command(arguments, environment), stdin, seconds)


def run_python(
    *words: object, folder: Path, seconds: float, environment: dict[str, str] | None = None
) -> Done:
    """Run a program of ours that starts servers, as `python WORDS` in this folder, to its end. Nothing waits
    for the disk."""
    sources = (environment or {}).get("PYTHONPATH", "")
    environment = {**os.environ, **no_sync.SWITCH, **(environment or {})}
    return finish(
        _start([sys.executable, *map(str, words)], environment, None, folder, sources), b"", seconds
    )


def finish(process: subprocess.Popen[bytes] | Process, stdin: bytes, seconds: float) -> Done:
    """Give a process its input and wait for its exit. It is killed after `seconds`."""
    try:
        out, err = process.communicate(stdin, timeout=seconds)
    finally:
        process.kill()
        process.wait()
    return Done(process.wait(), out.decode(errors="surrogateescape"), err.decode())


class Api:
    """grpcio stubs of proto.API: `api.CreateStream(request, timeout=...)`."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        for name, (kind, request, response) in METHODS.items():
            method = getattr(channel, kind)(
                f"/proto.API/{name}",
                request_serializer=getattr(api_pb2, request).SerializeToString,
                response_deserializer=getattr(api_pb2, response).FromString,
            )
            setattr(self, name, method)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name)


class Server:
    """`liftbridge -c FILE` with a configuration of its own, and an embedded NATS server unless told
    otherwise.

    `config` is what goes into the YAML file on top of the defaults of this harness; `nats` the content of the
    embedded NATS server's own file. Use `start`, then `stop` (SIGTERM, must end with 0) or `kill` (SIGKILL);
    as a context manager it starts and, whatever happens, leaves nothing running.

    `prepare` is Python code that the process runs before the server starts, to stand in for the outside
    world: a limit, a disk or a clock. It must not change timeouts or protocols. `prefix` is a command that
    becomes the server. It needs a new interpreter, which takes ten times as long to start as a fork.

    Under pytest, a server has `TEST_SETTINGS` and does not wait for the disk, unless `real_syncs` is set.
    Benchmarks and chaos runs get the defaults of production.
    """

    under_pytest: ClassVar[bool] = False
    # The log lines of all servers about contained exceptions. `conftest.py` fails the test that caused them.
    contained_failures: ClassVar[list[str]] = []

    def __init__(
        self,
        directory: Path,
        config: dict[str, Any] | None = None,
        *,
        embedded: bool = True,
        nats: str = "",
        environment: dict[str, str] | None = None,
        prepare: str = "",
        prefix: tuple[str, ...] = (),
        real_syncs: bool = False,
    ) -> None:
        self.directory = directory
        self.data_dir = directory / "data"
        # A server has cursors by default. Most tests need none, and many count streams, files or operations.
        self.config = {
            "listen": ANY_PORT,
            "clustering.raft.bootstrap.seed": True,
            "cursors.stream.partitions": 0,
            # Otherwise the last messages stay if the cleaner has run just before them.
            "streams.compact.min.dirty.percent": 0,
            **(config or {}),
        }
        self.embedded = embedded
        self.nats_config = nats
        self.environment = environment or {}
        self.prepare = prepare
        self.prefix = prefix
        self.real_syncs = real_syncs
        self.process: subprocess.Popen[str] | Process | None = None
        self.grpc_port = 0
        self.nats_url = ""
        self.server_id = ""
        self._lines: list[str] = []
        self._stopped: object = None  # the last process whose exit the test expects
        self._served: object = None  # the last process that has begun to serve
        self._up = threading.Event()
        self._reader = threading.Thread()
        self._channels: list[grpc.Channel] = []

    @property
    def lines(self) -> list[str]:
        """All lines that the server has printed from its first start until now."""
        if isinstance(self._reader, OutputReader):
            self._reader.catch_up()
        return self._lines

    @property
    def log(self) -> str:
        """The same as one text."""
        return "".join(self.lines)

    @property
    def address(self) -> str:
        """host:port of the gRPC API."""
        return f"127.0.0.1:{self.grpc_port}"

    @property
    def is_up(self) -> bool:
        """Whether the running server is ready for clients."""
        return self.process is not None and self._up.is_set()

    def alive(self) -> bool:
        """False if the process has exited although the test has not stopped it."""
        process = self.process
        return process is None or process.poll() is None or process is self._stopped

    @property
    def pid(self) -> int:
        """The process id of the running server."""
        assert self.process is not None, "the server does not run"
        return self.process.pid

    @property
    def nats_pid(self) -> int:
        """The process id of the embedded NATS server."""
        (ports,) = (self.data_dir / "nats" / "ports").glob("*.ports")
        return int(ports.stem.rpartition("_")[2])

    def metric(self, name: str) -> float:
        """Return a metric without labels. The server needs `http.listen`."""
        url = re.findall(r"metrics and health at (http://[\d.:]+)", self.log)[-1]
        with urllib.request.urlopen(f"{url}/metrics", timeout=TIMEOUT) as response:
            return float(re.findall(rf"^liftbridge_{name} (\S+)", response.read().decode(), re.MULTILINE)[0])

    def resident_bytes(self, *, peak: bool = False) -> int:
        """Return the memory of the process, or the most that it has had, on Linux."""
        words = Path(f"/proc/{self.pid}/status").read_text().split()
        return int(words[words.index("VmHWM:" if peak else "VmRSS:") + 1]) * 1024

    def command(self) -> list[str]:
        """The command line, with the files it needs written."""
        self.directory.mkdir(parents=True, exist_ok=True)
        config = dict(self.config)
        if self.grpc_port:
            config["listen"] = self.address
        elif config.get("listen") == ANY_PORT:
            config["listen"] = f"127.0.0.1:{free_port()}"
        if self.embedded:
            port = self.nats_url.rpartition(":")[2] or free_port()
            nats_file = self.directory / "nats.conf"
            nats_file.write_text(f"host: 127.0.0.1\nport: {port}\nmax_pending: 512MB\n{self.nats_config}\n")
            config["nats.embedded.config"] = str(nats_file)
        file = self.directory / "liftbridge.yaml"
        file.write_text(yaml.safe_dump(config))
        return [*self.prefix, *COMMAND, "-c", str(file), "-d", str(self.data_dir)]

    def _test_environment(self) -> dict[str, str]:
        """Return the variables that make a server cheap and predictable."""
        if not self.under_pytest:
            return {}
        variables = {
            f"LIFTBRIDGE_{key.upper().replace('.', '_')}": value
            for key, value in TEST_SETTINGS.items()
            if key not in self.config
        }
        if not self.real_syncs and "LD_PRELOAD" not in self.environment:
            variables |= no_sync.preload() | no_sync.SWITCH
        return variables

    def spawn(self) -> None:
        """Start the process without waiting for it to serve."""
        assert self.process is None, "the server runs already"
        up = self._up = threading.Event()
        command = self.command()
        environment = {**os.environ, **self._test_environment(), **self.environment}
        # A fork cannot import other modules than its parent.
        special = {name for name in self.environment if name.startswith("PYTHON")}
        sources = self.environment.get("PYTHONPATH", "")
        if sources and Path(sources, "liftbridge").is_dir():
            special.remove("PYTHONPATH")
        if AVAILABLE and not self.prefix and not special:
            starter = _starter(sources, self.environment.get("LD_PRELOAD", ""))
            self.process = starter.start(command[1:], environment, self.prepare)
        else:
            if self.prepare:
                at = command.index("-m")
                command[at : at + 2] = ["-c", f"{self.prepare}\n{_RUN_COMMAND}"]
            self.process = subprocess.Popen(
                command,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                env=environment,
                **OWN_GROUP,
            )
        assert self.process.stdout is not None
        # The end of the output wakes up `wait_up` too.
        on_line = functools.partial(self._on_line, self.process, up)
        self._reader = OutputReader(self.process.stdout, on_line, up.set)
        self._reader.start()

    def start(self) -> Server:
        """Start and wait until the server serves clients."""
        self.spawn()
        return self.wait_up()

    def wait_up(self) -> Server:
        """Wait until a spawned server serves clients."""
        self._up.wait(START_SECONDS)
        # The output of a server that has failed can end before its exit status is known.
        if self.process is None or self._served is not self.process or self.process.poll() is not None:
            self.close()
            raise AssertionError(f"the server did not start:\n{self.log}")
        return self

    def _on_line(self, process: subprocess.Popen[str] | Process, up: threading.Event, line: str) -> None:
        self._lines.append(line)
        if FAILURE_TEXT in line:
            self.contained_failures.append(line)
        if found := SERVING.search(line):
            self.grpc_port, self.server_id = int(found[2]), found[3]
            self._served = process
            up.set()
        if found := NATS_UP.search(line):
            self.nats_url = found[1]

    def wait_log(self, text: str, seconds: float = TIMEOUT) -> None:
        """Wait until the server has printed `text`."""
        until(
            lambda: text in self.log,
            seconds,
            alive=self._reader.is_alive,
            describe=lambda: f"{text!r} is not in the log:\n{self.log}",
        )

    def wait_nats(self, times: int) -> None:
        """Wait until each connection to NATS was made so many times since the first start of the server.

        The connections are independent, and each reconnects after its own backoff.
        """
        lines = [f"liftbridge.nats.{each}: connected to NATS" for each in ("streams", "acks", "publishes")]
        until(
            lambda: min(map(self.log.count, lines)) >= times,
            alive=self._reader.is_alive,
            describe=lambda: self.log,
        )

    def wait_end(self, seconds: float = 30.0) -> int:
        """Wait for the process to end by itself; returns its exit status."""
        assert self.process is not None
        self._stopped = self.process
        status = self.process.wait(seconds)
        self.process = None
        self._reader.join(seconds)  # so that `log` is complete
        return status

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Ask the server to stop; returns its exit status."""
        assert self.process is not None
        self._stopped = self.process
        self.process.send_signal(number)
        return self.wait_end()

    def kill(self) -> None:
        """kill -9."""
        self.stop(signal.SIGKILL)

    def api(self, credentials: grpc.ChannelCredentials | None = None, **options: Any) -> Api:
        """grpcio stubs on a new channel to the server, over TLS with `credentials`."""
        # With connections of its own, a channel does not wait until those to a killed server are tried again.
        options = {"grpc.use_local_subchannel_pool": 1, **options}
        if credentials is None:
            channel = grpc.insecure_channel(self.address, options=list(options.items()))
        else:
            channel = grpc.secure_channel(self.address, credentials, options=list(options.items()))
        self._channels.append(channel)
        return Api(channel)

    def close(self) -> None:
        """End the server's processes, and print its log for the report of a failed test."""
        for channel in self._channels:
            channel.close()
        self._channels.clear()
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError):
                self.process.kill()
            self.process.wait(10)
            self.process = None
        if "PYTEST_CURRENT_TEST" in os.environ:  # which shows it when the test has failed
            print(f"{self.directory.name} said last:\n{''.join(self.lines[-SAID_LAST:])}")

    def __enter__(self) -> Server:
        return self.start()

    def __exit__(self, *args: object) -> None:
        self.close()


class Nats:
    """A nats-server of its own, for servers that do not embed one. `port` is kept over restarts."""

    def __init__(
        self, directory: Path, config: str = "", port: int = -1, program: Path | None = None
    ) -> None:
        self.program = program or find_nats_server()
        self.directory = directory
        self.config = config
        self.port = port
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """The URL for clients."""
        return f"nats://127.0.0.1:{self.port}"

    def start(self) -> Nats:
        """Start the server, and wait until it reports its port."""
        ports = self.directory / "ports"
        ports.mkdir(parents=True, exist_ok=True)
        for old in ports.iterdir():
            old.unlink()
        if self.port < 0:
            self.port = free_port()
        file = self._write_config(self.config)
        with (self.directory / "nats-server.log").open("w") as log:
            self.process = subprocess.Popen([str(self.program), "-c", str(file)], stdout=log, stderr=log)
        found = until(
            lambda: [path for path in ports.iterdir() if path.stat().st_size],
            START_SECONDS,
            alive=lambda: self.process.poll() is None,
            describe=lambda: f"nats-server has not reported its port; its configuration is {file}",
        )
        self.port = int(yaml.safe_load(found[0].read_text())["nats"][0].rpartition(":")[2])
        return self

    def reload(self, config: str) -> None:
        """Give the running server another configuration, and wait until that is in force."""
        log, done = self.directory / "nats-server.log", "Reloaded server configuration"
        before = log.read_text().count(done)
        self._write_config(config)
        self.process.send_signal(signal.SIGHUP)
        until(lambda: log.read_text().count(done) > before, describe=log.read_text)

    def _write_config(self, config: str) -> Path:
        file, ports = self.directory / "nats-server.conf", self.directory / "ports"
        file.write_text(f"host: 127.0.0.1\nport: {self.port}\nports_file_dir: {ports}\n{config}\n")
        return file

    def stop(self, number: int = signal.SIGKILL) -> None:
        """End it, at once unless another signal is given."""
        if self.process is not None:
            self.process.send_signal(number)
            self.process.wait(10)
            self.process = None

    def __enter__(self) -> Nats:
        return self.start()

    def __exit__(self, *args: object) -> None:
        self.stop()
