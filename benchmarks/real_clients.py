"""Liftbridge beside JetStream, with the clients and settings that applications use.

    python benchmarks/real_clients.py [--only Python] [--repeat 5] [--share 0.1]

Each workload runs without and with security (`deployments.py`), on both systems. The speed of a shared
machine changes within seconds, so all four deployments run side by side and get the load in short turns. A
ratio is the median of the ratios within a turn, or "level" if 1 lies between their quartiles. Each repetition
has new servers, which differ in speed too.

The rows for Go need Go; go-liftbridge has no tokens, so it signs in with a certificate.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import deployments
from deployments import Deployment, Settings
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.bench._load import process_cpu_ns

HERE = Path(__file__).parent
PYTHON_LOAD = (sys.executable, str(HERE / "python_load.py"))
SYSTEMS = ("liftbridge", "jetstream")
TURNS = 4


@dataclass(frozen=True)
class Load:
    """The flags of the load programs. A publisher in the mode `wait` waits for each ack."""

    mode: str
    messages: int
    clients: int = 1
    streams: int = 1
    size: int = 256


@dataclass(frozen=True)
class Result:
    rate: float
    cpu_us: float  # per message, of all server processes
    client_cpu_us: float
    nats_cpu_us: float  # the part of `cpu_us` that the NATS servers of Liftbridge use


# A single server usually embeds NATS, and connects to it without TLS.
ONE, THREE = Settings(nats_tls=False), Settings(servers=3)
# Liftbridge syncs by default and JetStream does not, unless it is configured to be durable.
ONE_DEFAULT, THREE_DEFAULT = replace(ONE, sync="always"), replace(THREE, sync="always")
ONE_DURABLE, THREE_DURABLE = (replace(each, others_sync=True) for each in (ONE_DEFAULT, THREE_DEFAULT))
WORKLOADS = {
    "Go, durable, 3 replicas, 1 publisher": (Load("wait", 200), THREE_DURABLE),
    "Go, durable, 3 replicas, 16 publishers": (Load("wait", 1_600, clients=16), THREE_DURABLE),
    "Go, durable, 3 replicas, pipelined": (Load("pipeline", 8_000), THREE_DURABLE),
    "Go, durable, 1 publisher": (Load("wait", 600), ONE_DURABLE),
    "Go, durable, 4 publishers": (Load("wait", 1_200, clients=4), ONE_DURABLE),
    "Go, durable, 200 streams, 64 publishers": (Load("wait", 3_200, clients=64, streams=200), ONE_DURABLE),
    "Go, defaults, 3 replicas, 16 publishers": (Load("wait", 1_600, clients=16), THREE_DEFAULT),
    "Go, defaults, 3 replicas, pipelined": (Load("pipeline", 12_000), THREE_DEFAULT),
    "Go, defaults, 16 publishers": (Load("wait", 4_800, clients=16), ONE_DEFAULT),
    "Go, 1 publisher": (Load("wait", 1_500), ONE),
    "Go, 16 publishers": (Load("wait", 4_800, clients=16), ONE),
    "Go, pipelined": (Load("pipeline", 25_000), ONE),
    "Go, pipelined, 64 KiB": (Load("pipeline", 4_000, size=65_536), ONE),
    "Go, replay": (Load("replay", 50_000), ONE),
    "Go, replay to 100 subscribers": (Load("replay", 100_000, clients=100), ONE),
    "Go, 200 streams, 64 publishers": (Load("wait", 4_800, clients=64, streams=200), ONE),
    "Go, 200 streams, pipelined": (Load("pipeline", 15_000, streams=200), ONE),
    "Python, 1 publisher": (Load("wait", 800), ONE),
    "Python, pipelined": (Load("pipeline", 8_000), ONE),
    "Python, replay": (Load("replay", 10_000), ONE),
}


def build_go_load(directory: Path) -> Path:
    """Build the load program for Go in a directory, and return its path."""
    program = directory / "go_load"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", program], cwd=HERE / "go_load", check=True)
    return program


@contextmanager
def prepared(
    system: str,
    program: Sequence[str],
    load: Load,
    settings: Settings,
    secrets: Path,
) -> Iterator[Callable[[], Result]]:
    """Start servers and clients, and yield a function that runs the load once.

    The servers keep their data below `secrets`.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=secrets)))
        servers = stack.enter_context(
            deployments.deploy(system, settings, directory, secrets, sys.executable)
        )
        flags: dict[str, object] = {"system": system, "replicas": settings.servers}
        if settings.secured:
            flags["secrets"] = secrets
        yield stack.enter_context(connected(servers, program, load, flags))


@contextmanager
def connected(
    servers: Deployment, program: Sequence[str], load: Load, flags: dict[str, object]
) -> Iterator[Callable[[], Result]]:
    """Start a load program for running servers, and yield a function that runs the load once."""
    flags = asdict(load) | {"address": servers.address} | flags
    command = [*program, *(f"--{flag}={value}" for flag, value in flags.items())]
    failure = f"this load has failed: {' '.join(command)}"
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as clients:

        def read_line() -> str:
            if not (line := clients.stdout.readline()):
                raise SystemExit(failure)
            return line

        def run() -> Result:
            before = {pid: process_cpu_ns(pid) for pid in (clients.pid, *servers.pids)}
            print(file=clients.stdin, flush=True)
            rate = float(read_line())
            costs = [(process_cpu_ns(pid) - ns) / 1000 / load.messages for pid, ns in before.items()]
            return Result(rate, sum(costs[1:]), costs[0], sum(costs[1 : 1 + len(servers.nats)]))

        read_line()
        yield run
    if clients.returncode:
        raise SystemExit(failure)


def _compare(
    program: Sequence[str], load: Load, settings: Settings, secrets: Path, repeat: int
) -> dict[str, list[Result]]:
    """Return the results of all turns for each of the four deployments."""
    results: dict[str, list[Result]] = {}
    for _ in range(repeat):
        with ExitStack() as stack:
            runs = {
                system + " secured" * secured: stack.enter_context(
                    prepared(system, program, load, replace(settings, secured=secured), secrets)
                )
                for secured in (False, True)
                for system in SYSTEMS
            }
            for _ in range(TURNS):
                for name, run in runs.items():
                    results.setdefault(name, []).append(run())
    return results


def _row(name: str, runs: dict[str, list[Result]]) -> list[str]:
    def ratio(ours: str, theirs: str) -> str:
        ratios = [a.rate / b.rate for a, b in zip(runs[ours], runs[theirs], strict=True)]
        low, median, high = statistics.quantiles(ratios, n=4)
        return "level" if low <= 1 <= high else f"{median:.2f}"

    def cpu(key: str) -> str:
        servers, clients = zip(*((each.cpu_us, each.client_cpu_us) for each in runs[key]), strict=True)
        return f"{statistics.median(servers):,.0f} + {statistics.median(clients):,.0f}"

    cells = [name]
    for ours, theirs in SYSTEMS, (f"{each} secured" for each in SYSTEMS):
        cells += [f"{statistics.median(each.rate for each in runs[ours]):,.0f}", ratio(ours, theirs)]
    return [*cells, " / ".join(map(cpu, SYSTEMS))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", default="", help="workloads whose names contain this text")
    parser.add_argument(
        "--repeat", type=int, default=5, help=f"new servers for each workload, with {TURNS} turns (5)"
    )
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument("--data-dir", type=Path, help="where the servers keep their data (a temporary one)")
    parser.add_argument("--json", type=Path, help="file for the results of all runs")
    options = parser.parse_args()
    chosen = [name for name in WORKLOADS if options.only in name]
    if shutil.which("go") is None and any(name.startswith("Go") for name in chosen):
        print("Go is not installed, so only the Python clients are measured", file=sys.stderr)
        chosen = [name for name in chosen if not name.startswith("Go")]
    facts, results = machine.describe(), dict[str, dict[str, list[Result]]]()
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as name:
        secrets = Path(name).resolve()
        deployments.make_secrets(secrets)
        go_load = [str(build_go_load(secrets))] if any(each.startswith("Go") for each in chosen) else []
        for workload in chosen:
            load, settings = WORKLOADS[workload]
            load = replace(
                load, messages=max(1, int(load.messages * options.share / load.clients)) * load.clients
            )
            program = go_load if workload.startswith("Go") else PYTHON_LOAD
            runs = results[workload] = _compare(program, load, settings, secrets, options.repeat)
            print(*_row(workload, runs), sep=" | ", file=sys.stderr, flush=True)
    columns = ["messages/s", "× JetStream"]  # noqa: RUF001
    head = ["client and workload", *columns, f"secured: {columns[0]}", columns[1], "CPU µs, ours / theirs"]
    print(
        f"### real clients\n\n{table(head, [_row(*each) for each in results.items()])}\n{machine_line(facts)}"
    )
    if options.json is not None:
        options.json.write_text(json.dumps(results, default=asdict, indent=2) + "\n")


if __name__ == "__main__":
    main()
