"""Each library and the command line beside the usual Kafka client of its language, on one server.

    python benchmarks/languages.py [--only Java --only "Go, group"] [--turns 1] [--seconds 1.5]
    python benchmarks/languages.py --memory

A row fails below the rate of its peer, and the whole table if the median of its ratios is below 2. With
`--memory`, each library publishes and reads ten million messages, and fails if its process keeps growing.
README.md describes the method. This needs Linux, Java 17 and Maven, and for their rows Go, Node and kcat.

A load program gets a system and its address as arguments. It reads requests of the form `ACTION STREAM
MESSAGES SIZE GROUP`, one in each line. Its response has the number of messages that it has handled, how many
of those preceded the start of its clock, and the seconds and CPU seconds for the others.
"""

from __future__ import annotations

import re
import select
import shutil
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from pathlib import Path
from statistics import median

from deployments import ONE, Deployment, kafka_jars
from runner import HERE, Runner, option_parser, print_table, run, take_turns

from liftbridge.bench.errors import BenchError

sys.path.append(str(HERE.parent / "tests" / "support"))
import client_builds
from build_cache import cached

LOADS = HERE / "language_loads"
PYTHON_PEERS = ("confluent-kafka==2.17.0", "aiokafka==0.15.0")
NODE_PEER = "kafkajs@2.2.4"
MIN_RATIO, MIN_MEDIAN = 1.0, 2.0
MIN_MESSAGES = 1_000
REQUEST_TIMEOUT = 600.0
SAMPLE_INTERVAL = 0.05
# Kafka's JVM is warm if its compilers have run for at most this share of a turn.
WARM_COMPILER_SHARE = 0.2
MAX_WARM_UP_TURNS = 3
PROBE_SHARE = 0.05
MEMORY_MESSAGES, MEMORY_SIZE = 10_000_000, 32
MAX_GROWTH_MIB = 16
LARGE = 16_384
COMMANDS = "command line"


@dataclass(frozen=True)
class Row:
    client: str
    action: str
    messages: int
    size: int = 256

    @property
    def name(self) -> str:
        return f"{self.client}, {self.action}{', 16 KiB' if self.size == LARGE else ''}"

    @property
    def reads(self) -> bool:
        return self.action in ("group", "worker", "subscribe")


def _library_rows(client: str, *, messages: int, calls: int, jobs: int) -> list[Row]:
    """Return the rows of a library. `--seconds` may reduce their numbers of messages."""
    counts = {"pipelined": messages, "callers": calls, "group": messages, "worker": jobs}
    large = [Row(client, action, 20_000, LARGE) for action in ("pipelined", "group")]
    return [*(Row(client, *each) for each in counts.items()), *large]


ROWS = [
    *_library_rows("Go", messages=1_000_000, calls=50_000, jobs=200_000),
    *_library_rows("Java", messages=1_000_000, calls=30_000, jobs=200_000),
    *_library_rows("TypeScript", messages=200_000, calls=6_000, jobs=100_000),
    *_library_rows("Python sync", messages=500_000, calls=15_000, jobs=100_000),
    *_library_rows("Python asyncio", messages=200_000, calls=15_000, jobs=100_000),
    Row(COMMANDS, "pipelined", 500_000),
    Row(COMMANDS, "subscribe", 500_000),
]
MEMORY_ROWS = [
    Row(row.client, row.action, MEMORY_MESSAGES, MEMORY_SIZE)
    for row in ROWS
    if row.action == "group" and row.size != LARGE
]


# The load programs. Each function builds one, and returns its command.


def _require(program: str) -> None:
    if shutil.which(program) is None:
        raise BenchError(f"some of these rows need {program}; install it, or choose others with --only")


def _python(script: str, _runner: Runner) -> list[str]:
    def install(target: Path) -> None:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "--upgrade", f"--target={target}", *PYTHON_PEERS], check=True)

    peers = cached(f"peers/{sys.implementation.cache_tag}-{'-'.join(PYTHON_PEERS)}", install)
    # Without cached bytecode, a command would spend most of its time compiling.
    return [
        "env",
        "-u",
        "PYTHONDONTWRITEBYTECODE",
        f"PYTHONPATH={peers}",
        sys.executable,
        str(LOADS / script),
    ]


def _commands(runner: Runner) -> list[str]:
    _require("kcat")
    return _python("commands.py", runner)


def _go(runner: Runner) -> list[str]:
    _require("go")
    program = str(runner.directory / "go_languages")
    command = ["go", "build", "-buildvcs=false", "-o", program, "./languages"]
    subprocess.run(command, cwd=HERE / "go_load", check=True)
    return [program]


def _java(runner: Runner) -> list[str]:
    _require("javac")
    built = client_builds.library("java") / "target"
    path = f"{runner.directory}:{built}/classes:{built}/dependency/*:{kafka_jars()}/*"
    compile_load = ["javac", "-proc:none", "-cp", path, "-d", runner.directory, LOADS / "Load.java"]
    subprocess.run(compile_load, check=True)
    # A heap that may grow would do so without a leak. A leak in this one ends the program.
    heap = (
        "-Xms128m -Xmx128m -XX:+AlwaysPreTouch -XX:+ExitOnOutOfMemoryError" if runner.options.memory else ""
    )
    return ["java", *heap.split(), "-Dslf4j.internal.verbosity=ERROR", "-cp", path, "Load"]


def _typescript(_runner: Runner) -> list[str]:
    def install(target: Path) -> None:
        subprocess.run(
            ["npm", "install", "--silent", "--ignore-scripts", f"--prefix={target}", NODE_PEER], check=True
        )

    _require("npm")
    modules = cached(f"peers/{NODE_PEER}", install) / "node_modules"
    library = client_builds.library("typescript")
    return ["env", f"NODE_PATH={modules}", "node", "--no-warnings", str(LOADS / "load.cjs"), str(library)]


PROGRAMS: dict[str, Callable[[Runner], list[str]]] = {
    "Go": _go,
    "Java": _java,
    "TypeScript": _typescript,
    "Python sync": partial(_python, "python_sync.py"),
    "Python asyncio": partial(_python, "python_async.py"),
    COMMANDS: _commands,
}


@dataclass
class LoadProgram:
    """A running load program. `resident_mib` has the samples of its memory during the last request."""

    system: str
    process: subprocess.Popen[str]
    resident_mib: list[float] = field(default_factory=list)

    def ask(self, row: Row, stream: str, group: str = "-") -> list[float]:
        request = f"{row.action} {stream} {row.messages} {row.size} {group}"
        print(request, file=self.process.stdin, flush=True)
        self.resident_mib = []
        deadline = time.monotonic() + REQUEST_TIMEOUT
        while not select.select([self.process.stdout], [], [], SAMPLE_INTERVAL)[0]:
            if time.monotonic() > deadline:
                raise BenchError(f"{row.name} on {self.system} has not ended within {REQUEST_TIMEOUT:g} s")
            status = Path(f"/proc/{self.process.pid}/status").read_text()
            self.resident_mib += [int(kib) / 1024 for kib in re.findall(r"VmRSS:\s*(\d+)", status)]
        if not (response := self.process.stdout.readline()):
            raise BenchError(f"{row.name} on {self.system} has failed, and its error is printed above")
        return [float(each) for each in response.split()]


@contextmanager
def _started(
    runner: Runner, command: Sequence[str], system: str, servers: Deployment
) -> Iterator[LoadProgram]:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, system, servers.address], cwd=runner.directory, **pipes) as process:
        try:
            yield LoadProgram(system, process)
        finally:
            process.kill()


@dataclass(frozen=True)
class Figures:
    rate: float
    client_cpu_us: float


@dataclass(frozen=True)
class Side:
    """One system, with the load program that is measured and the one that manages the streams."""

    servers: Deployment
    load: LoadProgram
    admin: LoadProgram

    @contextmanager
    def stream(self, row: Row) -> Iterator[str]:
        """Create an empty stream for the block."""
        name = f"s{uuid.uuid4().hex[:8]}"
        self.admin.ask(replace(row, action="create", size=0), name)
        yield name
        self.admin.ask(replace(row, action="delete", size=0), name)

    def time(self, row: Row, stream: str) -> Figures:
        group = f"g{uuid.uuid4().hex[:8]}"
        if row.action == "worker":
            self.admin.ask(replace(row, action="prepare_queue"), stream, group)
        handled, untimed, seconds, cpu_seconds = self.load.ask(row, stream, group)
        if handled != row.messages:
            raise BenchError(
                f"{row.name} on {self.load.system} has handled {handled:.0f} of {row.messages} messages"
            )
        timed = max(1, handled - untimed)
        return Figures(timed / max(seconds, 1e-9), cpu_seconds * 1e6 / timed)

    @contextmanager
    def turns(self, row: Row) -> Iterator[Callable[[], Figures]]:
        """Yield a function that runs one turn. Readers share a stream, and publishers get a new one."""

        def publish() -> Figures:
            with self.stream(row) as stream:
                return self.time(row, stream)

        if not row.reads:
            yield publish
            return
        with self.stream(row) as stream:
            self.time(replace(row, action="pipelined"), stream)
            yield partial(self.time, row, stream)

    def warm_up(self, turn: Callable[[], Figures]) -> None:
        """Run a turn for the client's compiler, and more while that of the server is busy."""
        (server,) = self.servers.servers
        for _ in range(MAX_WARM_UP_TURNS):
            compiled, began = server.compiler_cpu_ns(), time.monotonic_ns()
            turn()
            if server.compiler_cpu_ns() - compiled <= WARM_COMPILER_SHARE * (time.monotonic_ns() - began):
                return


def _sides(
    runner: Runner, rows: Sequence[Row], systems: Sequence[str]
) -> Iterator[tuple[Row, dict[str, Side]]]:
    """Yield each row with its running systems. All rows share the servers, so that Kafka's JVM stays warm."""
    commands = {client: PROGRAMS[client](runner) for client in dict.fromkeys(row.client for row in rows)}
    manage = PROGRAMS["Python sync"](runner)
    with ExitStack() as stack:
        servers = {system: stack.enter_context(runner.deploy(system, ONE)) for system in systems}
        admins = {
            system: stack.enter_context(_started(runner, manage, system, servers[system]))
            for system in systems
        }
        for client, own_rows in groupby(rows, lambda row: row.client):
            with ExitStack() as programs:
                sides = {}
                for system in systems:
                    load = programs.enter_context(_started(runner, commands[client], system, servers[system]))
                    sides[system] = Side(servers[system], load, admins[system])
                for row in own_rows:
                    yield replace(row, messages=max(MIN_MESSAGES, runner.share(row.messages))), sides


def _shortened(row: Row, sides: Mapping[str, Side], seconds: float) -> Row:
    """Try a row with few messages, and limit it to those that the slower system handles in that time."""
    probe = replace(row, messages=max(MIN_MESSAGES, int(row.messages * PROBE_SHARE)))
    rates = []
    for side in sides.values():
        with side.turns(probe) as turn:
            rates.append(turn().rate)
    if row.client == COMMANDS:  # fewer messages would give their start more weight
        return row
    return replace(row, messages=max(probe.messages, min(row.messages, int(min(rates) * seconds))))


def _compare(runner: Runner, row: Row, sides: Mapping[str, Side]) -> dict[str, list[Figures]]:
    with ExitStack() as stack:
        runs = {system: stack.enter_context(side.turns(row)) for system, side in sides.items()}
        if row.client != COMMANDS:  # each of their turns is a new process
            for system, side in sides.items():
                side.warm_up(runs[system])
        return take_turns(runs, runner.options.turns, alternate=True)


def _measure_speed(runner: Runner, rows: Sequence[Row]) -> int:
    ratios: dict[str, float] = {}

    def table() -> Iterator[list[str]]:
        for row, sides in _sides(runner, rows, ("liftbridge", "kafka")):
            shortened = _shortened(row, sides, runner.options.seconds)
            both = _compare(runner, shortened, sides).values()
            ratios[row.name] = median(ours.rate / theirs.rate for ours, theirs in zip(*both, strict=True))
            rates = (f"{median(each.rate for each in turns):,.0f}" for turns in both)
            costs = (f"{median(each.client_cpu_us for each in turns):.1f}" for turns in both)
            yield [row.name, f"{ratios[row.name]:.2f}", *rates, *costs, f"{shortened.messages:,}"]

    head = ["row", "ratio to Kafka", "messages/s", "Kafka's", "client's CPU µs", "Kafka's", "messages"]
    print_table(head, table())
    lowest, middle = min(ratios, key=ratios.__getitem__), median(ratios.values())
    print(f"The median ratio is {middle:.2f}, and the lowest is {ratios[lowest]:.2f} ({lowest}).")
    return int(ratios[lowest] < MIN_RATIO or middle < MIN_MEDIAN)


def peaks(samples: Sequence[float]) -> tuple[float, float]:
    """Return the largest sample of the first half, in which buffers fill, and that of the second half."""
    if len(samples) < 2:
        raise BenchError("the run was too short to show how the memory changes; use a larger --share")
    half = len(samples) // 2
    return max(samples[:half]), max(samples[half:])


def _measure_memory(runner: Runner, rows: Sequence[Row]) -> int:
    growing = []

    def table() -> Iterator[list[str]]:
        for reading, sides in _sides(runner, rows, ("liftbridge",)):
            (side,) = sides.values()
            with side.stream(reading) as stream:
                for row in replace(reading, action="pipelined"), reading:
                    side.time(row, stream)
                    early, late = peaks(side.load.resident_mib)
                    if late - early > MAX_GROWTH_MIB:
                        growing.append(row.name)
                    yield [row.name, f"{row.messages:,}", f"{early:.0f}", f"{late:.0f}"]

    print_table(["row", "messages", "peak MiB: first half", "second half"], table())
    print(f"Growth of more than {MAX_GROWTH_MIB} MiB: {'; '.join(growing) or 'none'}.")
    return int(bool(growing))


def measure(runner: Runner) -> int:
    rows = MEMORY_ROWS if runner.options.memory else ROWS
    chosen = list(runner.select({row.name: row for row in rows}).values())
    return (_measure_memory if runner.options.memory else _measure_speed)(runner, chosen)


def main() -> int:
    parser = option_parser(__doc__, turns=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="roughly the limit of a turn (5)")
    parser.add_argument("--memory", action="store_true", help="check the libraries' memory instead")
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
