"""What a message costs as servers are added, and how much of the increase comes from sharing one machine.

    python benchmarks/scaling.py [--servers 6,12] [--system batches]

The load grows with the cluster: every three servers get four producers, 36 partitions with three replicas,
and one member that reads. Few cores cannot show a higher rate, so this reports the CPU time per message,
which limits the rate on separate machines.

Two controls separate the causes of an increase. Separate clusters of three, with as many servers and as much
load in total, show what it costs to share few cores and their caches. Three servers with all partitions show
what it costs to divide each request among more partitions.

Timers and heartbeats cost the same for each second, however many messages arrive in it. On a shared machine,
each server handles fewer messages per second, so the table also has the cost without what idle servers use.
Deployments run one after the other, because idle ones would take that time from the others.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from deployments import Deployment, deploy
from real_clients import THREE_DEFAULT, Load, Result, build_go_load, connected
from tables import machine_line, table
from throughput import PRODUCER_WINDOW, PRODUCERS

from liftbridge.bench import machine
from liftbridge.bench._load import process_cpu_ns

UNIT = 3  # servers
PARTITIONS, MESSAGES = 36, 100_000  # for each unit
WARM_UP_TURNS = 2
IDLE_SECONDS = 3

Cluster = tuple[Deployment, Callable[[], Result]]


class Layout(NamedTuple):
    clusters: int
    servers: int  # of each cluster
    partitions: int


def _start(stack: ExitStack, layout: Layout, go_load: Path, options: argparse.Namespace) -> Cluster:
    units = layout.servers // UNIT
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=go_load.parent)))
    settings = replace(THREE_DEFAULT, servers=layout.servers)
    running = stack.enter_context(deploy("liftbridge", settings, directory, directory, options.python))
    load = Load("events", int(MESSAGES * options.share) * units, clients=PRODUCERS * units)
    flags = {
        "system": options.system,
        "replicas": 3,
        "partitions": layout.partitions,
        "groups": 1,
        "window": PRODUCER_WINDOW,
    }
    return running, stack.enter_context(connected(running, [str(go_load), "--direct"], load, flags))


def _timed(clusters: Sequence[Cluster], work: Callable[[], object]) -> tuple[list[float], float]:
    """Return the CPU seconds that each server uses during `work`, and its duration."""
    os.sync()
    before = {pid: process_cpu_ns(pid) for running, _ in clusters for pid in running.pids}
    began = time.monotonic()
    work()
    return [(process_cpu_ns(pid) - ns) / 1e9 for pid, ns in before.items()], time.monotonic() - began


def _measure(layout: Layout, go_load: Path, options: argparse.Namespace) -> list[str]:
    servers = layout.clusters * layout.servers
    with ExitStack() as stack, ThreadPoolExecutor(layout.clusters) as threads:
        clusters = [_start(stack, layout, go_load, options) for _ in range(layout.clusters)]

        def load() -> None:
            list(threads.map(lambda cluster: cluster[1](), clusters))

        turns = [_timed(clusters, load) for _ in range(WARM_UP_TURNS + options.turns)][WARM_UP_TURNS:]
        time.sleep(IDLE_SECONDS)
        idle, seconds = _timed(clusters, lambda: time.sleep(IDLE_SECONDS))
    idle_cores = sum(idle) / seconds
    millions = int(MESSAGES * options.share) * (servers // UNIT) / 1e6
    cost = statistics.median(sum(used) for used, _ in turns) / millions
    net_cost = statistics.median(sum(used) - idle_cores * seconds for used, seconds in turns) / millions
    busiest = statistics.median(max(used) / sum(used) for used, _ in turns)
    figures = f"{cost:.1f}", f"{net_cost:.1f}", f"{busiest:.0%}", f"{idle_cores / servers:.1%}"
    return [*map(str, layout), *figures]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--servers", default="6,12", help="sizes to compare with three (%(default)s)")
    parser.add_argument("--system", choices=("sdk", "batches"), default="sdk", help="the library or stubs")
    parser.add_argument("--turns", type=int, default=7, help="of each deployment (%(default)s)")
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the servers")
    options = parser.parse_args()
    layouts = [Layout(1, UNIT, PARTITIONS)]
    for servers in map(int, options.servers.split(",")):
        partitions = PARTITIONS * servers // UNIT
        controls = Layout(servers // UNIT, UNIT, PARTITIONS), Layout(1, UNIT, partitions)
        layouts += *controls, Layout(1, servers, partitions)
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as directory:
        go_load = build_go_load(Path(directory).resolve())
        lines = [_measure(layout, go_load, options) for layout in dict.fromkeys(layouts)]
    head = [*Layout._fields, "CPU µs", "without idle work", "busiest server", "cores of an idle server"]
    print(f"### scaling\n\n{table(head, lines)}\n{machine_line(machine.describe())}")


if __name__ == "__main__":
    main()
