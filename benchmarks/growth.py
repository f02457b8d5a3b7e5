"""Whether ten times the work costs ten times as much, for each operation that leaves state or takes a list.

    python benchmarks/growth.py [--only "erased keys"] [--share 0.1]

Each workload (`growth_workloads.py`) runs on two new servers, with a count of N and of 10 N. After a short
run that warms the server up, these costs are measured:

- the server's CPU time, and the growth of its resident memory;
- the growth of the metadata's snapshot, and of the response to `/metrics`;
- the CPU time and the memory of a restart after a kill, beyond those of a server that has done nothing.

A cost may grow by a factor of 12, after the uncertainty of a measurement (`NOISE`) is added to the smaller
one. CPU time also varies with the load of the machine, so a workload that exceeds a limit gets up to
`--turns` turns, and fails if it exceeds a limit in all of them. This needs Linux.
"""

from __future__ import annotations

import logging
import math
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

import trio
from deployments import ONE, RESTART_TIMEOUT, Server
from growth_workloads import CONFIG, MIRROR_SOURCE, TIMEOUT, WORKLOADS, Session, Workload
from runner import Runner, option_parser, print_table, progress, run

from liftbridge.bench._load import process_cpu_ns
from liftbridge.broker.metadata.stored_state import read_stored_state
from liftbridge.client import Options, connect

FACTOR = 10
MAX_GROWTH = 12
WARM_UP_COUNT = 2


class Costs(NamedTuple):
    cpu: float
    memory: float
    snapshot: float
    metrics: float
    restart_cpu: float
    restart_memory: float


TITLES = "CPU s", "memory MB", "snapshot kB", "metrics kB", "restart: CPU s", "memory MB"
NOISE = Costs(cpu=0.05, memory=2.0, snapshot=0.2, metrics=1.0, restart_cpu=0.3, restart_memory=2.0)
NOTHING, UNLIMITED = (Costs(*[value] * len(TITLES)) for value in (0.0, math.inf))


def _cpu_seconds(server: Server) -> float:
    return process_cpu_ns(server.pid) / 1e9


def _memory_mb(server: Server) -> float:
    return server.memory_kib("VmRSS") * 1024 / 1e6


def _snapshot_kb(server: Server) -> float:
    return len(read_stored_state(server.directory / "data")[1].snapshot()) / 1e3


def _metrics_kb(server: Server) -> float:
    assert server.health is not None
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(server.health.replace("readyz", "metrics"), timeout=TIMEOUT) as response:
        return len(response.read()) / 1e3


@cache
def _admin_token(file: Path) -> str:
    command = [
        sys.executable,
        "-m",
        "liftbridge.cli.main",
        "token",
        "create",
        "admin",
        "--admin",
        "--file",
        file,
    ]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


async def _work(server: Server, token: str | None, workload: Workload, count: int) -> tuple[float, ...]:
    """Run a workload, and return the first four of its costs."""
    async with connect(server.address, token=token, options=Options(timeout=TIMEOUT)) as client:
        async with Session(client, server.address, "warm") as session:
            await workload.run(session, WARM_UP_COUNT)
        snapshot, metrics = _snapshot_kb(server), _metrics_kb(server)
        cpu, memory = _cpu_seconds(server), _memory_mb(server)

        def begin() -> None:
            nonlocal cpu, memory
            cpu, memory = _cpu_seconds(server), _memory_mb(server)

        async with Session(client, server.address, "load", begin) as session:
            await workload.run(session, count)
            metrics = _metrics_kb(server) - metrics
            cpu, memory = _cpu_seconds(server) - cpu, _memory_mb(server) - memory
            snapshot = _snapshot_kb(server) - snapshot
    return cpu, memory, snapshot, metrics


def measure_costs(runner: Runner, workload: Workload, count: int, idle: Costs = NOTHING) -> Costs:
    """Run a workload on a new server. `idle` has the costs of a restart without any work."""
    sources = runner.directory / "sources.yaml"
    sources.write_text("")
    config, token = {**CONFIG, "mirrors.sources.file": str(sources)}, None
    if workload.needs_authorization:
        tokens = runner.directory / "admin-tokens"
        token = _admin_token(tokens)
        config |= {"tls.client.authz.enabled": True, "tls.client.authz.tokens": str(tokens)}
    # The restart must not include compiling the source, even where the environment turns the cache off.
    settings = replace(ONE, config=config, environment={"PYTHONDONTWRITEBYTECODE": ""})
    with runner.deploy("liftbridge", settings) as deployment:
        (server,) = deployment.servers
        sources.write_text(f"{MIRROR_SOURCE}:\n  servers: ['{server.address}']\n")
        costs = trio.run(_work, server, token, workload, count)
        server.kill()
        server.start()
        server.wait_ready(RESTART_TIMEOUT)
        restart = _cpu_seconds(server) - idle.restart_cpu, _memory_mb(server) - idle.restart_memory
        server.kill()
    return Costs(*(max(0.0, cost) for cost in (*costs, *restart)))


def growth(few: Costs, many: Costs) -> list[float]:
    """Return the factor by which each cost has grown."""
    return [large / (small + noise) for small, large, noise in zip(few, many, NOISE, strict=True)]


def _row(runner: Runner, workload: Workload, idle: Costs) -> tuple[list[str], bool]:
    """Return the cells for a workload, and whether it stays within its limits."""
    count = runner.share(workload.count)
    limits = UNLIMITED._replace(memory=workload.max_memory_mb, restart_memory=workload.max_memory_mb)
    for turns_left in reversed(range(runner.options.turns)):
        few, many = (measure_costs(runner, workload, each, idle) for each in (count, FACTOR * count))
        factors = growth(few, many)
        fits = [
            factor <= MAX_GROWTH and cost < most
            for factor, cost, most in zip(factors, many, limits, strict=True)
        ]
        cells = [
            f"{small:.2f} → {large:.2f}" + ("" if fit else f" **too much, {factor:.1f} times**")
            for small, large, factor, fit in zip(few, many, factors, fits, strict=True)
        ]
        if all(fits) or not turns_left:
            break
        progress(f"another turn after: {'; '.join(cells)}")
    return [f"{count:,}", f"{factors[0]:.1f}", *cells], all(fits)


async def _do_nothing(_session: Session, _count: int) -> None:
    pass


def measure(runner: Runner) -> int:
    logging.getLogger("liftbridge").setLevel(logging.CRITICAL)  # the client would log each rejected job
    workloads, failed = runner.select(WORKLOADS), []
    # A disturbed start would make the restart after N look free, and the one after 10 N too expensive.
    starts = (measure_costs(runner, Workload(_do_nothing, 0), 0) for _ in range(runner.options.turns))
    idle = min(starts, key=lambda costs: costs.restart_cpu)

    def rows() -> Iterator[list[str]]:
        for name, workload in workloads.items():
            cells, fits = _row(runner, workload, idle)
            if not fits:
                failed.append(name)
            yield [name, *cells]

    print_table(["workload", "N", "CPU factor", *TITLES], rows())
    if failed:
        progress(f"growth: these workloads cost too much: {'; '.join(failed)}")
    return int(bool(failed))


def main() -> int:
    return run(option_parser(__doc__, turns=3), measure)


if __name__ == "__main__":
    sys.exit(main())
