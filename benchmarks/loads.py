"""Runs the programs that generate load: `go_load`, `python_load.py` and `liftbridge-bench`.

Each is a process of its own, so that its CPU time can be told from that of the servers. This needs Linux.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from deployments import Deployment

from liftbridge.bench._load import process_cpu_ns
from liftbridge.bench.errors import BenchError

PYTHON_LOAD = (sys.executable, str(Path(__file__).with_name("python_load.py")))
LIFTBRIDGE_BENCH = (sys.executable, "-m", "liftbridge.bench.main")
# Of the mode `events`.
PRODUCERS, PRODUCER_WINDOW = 4, 5_000


@dataclass(frozen=True)
class Load:
    """The flags that `go_load` and `python_load.py` share. In the mode `wait`, each ack is awaited."""

    mode: str
    messages: int
    clients: int = 1
    streams: int = 1
    size: int = 256


@dataclass(frozen=True)
class Result:
    """The messages per second of one turn, and the microseconds of CPU time for each message.

    `nats_cpu_us` is that of the NATS servers that carry messages for Liftbridge. `compiler_cpu_us` is the
    part of `server_cpu_us` that a JVM has spent on compiling.
    """

    rate: float
    server_cpu_us: float
    nats_cpu_us: float = 0.0
    client_cpu_us: float = 0.0
    compiler_cpu_us: float = 0.0


@contextmanager
def load_program(
    servers: Deployment, program: Sequence[str], load: Load, flags: Mapping[str, object]
) -> Iterator[tuple[int, Callable[[], str]]]:
    """Start a load program, and yield its process id and a function that asks it for the next line."""
    flags = {**asdict(load), "address": servers.address, "replicas": len(servers.servers), **flags}
    command = [*program, *(f"--{flag}={value}" for flag, value in flags.items())]
    failure = f"this load has failed, and its error is printed above: {' '.join(command)}"
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def read_line() -> str:
            if not (line := process.stdout.readline()):
                raise BenchError(failure)
            return line

        def ask() -> str:
            print(file=process.stdin, flush=True)
            return read_line()

        read_line()
        yield process.pid, ask
    if process.returncode:
        raise BenchError(failure)


@contextmanager
def connected(
    servers: Deployment, program: Sequence[str], load: Load, flags: Mapping[str, object]
) -> Iterator[Callable[[], Result]]:
    """Start a load program, and yield a function that runs the load once."""
    with load_program(servers, program, load, flags) as (client, ask):
        kinds = [each.pid for each in servers.servers], [each.pid for each in servers.nats], [client]

        def cpu_ns() -> list[int]:
            compilers = sum(each.compiler_cpu_ns() for each in servers.servers)
            return [*(sum(map(process_cpu_ns, pids)) for pids in kinds), compilers]

        def run() -> Result:
            before = cpu_ns()
            rate, messages = map(float, ask().split())
            spent = (now - then for now, then in zip(cpu_ns(), before, strict=True))
            return Result(rate, *(each / 1000 / messages for each in spent))

        yield run


def liftbridge_bench(arguments: Sequence[str]) -> dict[str, Any]:
    """Run `liftbridge-bench`, and return its report. Raises BenchError if it fails or loses a message."""
    done = subprocess.run([*LIFTBRIDGE_BENCH, *arguments, "--json"], stdout=subprocess.PIPE, text=True)
    if done.returncode:
        raise BenchError(f"liftbridge-bench {' '.join(arguments)} has failed, and its error is printed above")
    return json.loads(done.stdout)
