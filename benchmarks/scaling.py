"""What a message costs as servers are added, and how much of the increase comes from sharing one machine.

    python benchmarks/scaling.py [--servers 6 12] [--turns 5]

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

import statistics
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from deployments import THREE_DEFAULT, Deployment
from loads import PRODUCER_WINDOW, PRODUCERS, Load, Result, connected
from runner import Runner, option_parser, print_table, run, take_turns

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


def _start(runner: Runner, stack: ExitStack, layout: Layout) -> Cluster:
    units = layout.servers // UNIT
    running = stack.enter_context(runner.deploy("liftbridge", replace(THREE_DEFAULT, servers=layout.servers)))
    load = Load("events", runner.share(MESSAGES) * units, clients=PRODUCERS * units)
    flags = {
        "system": "sdk",
        "replicas": 3,
        "partitions": layout.partitions,
        "groups": 1,
        "window": PRODUCER_WINDOW,
    }
    return running, stack.enter_context(connected(running, [runner.go_load], load, flags))


def _timed(clusters: Sequence[Cluster], work: Callable[[], object]) -> tuple[list[float], float]:
    """Return the CPU seconds that each server uses during `work`, and its duration."""
    before = {pid: process_cpu_ns(pid) for running, _ in clusters for pid in running.pids}
    began = time.monotonic()
    work()
    return [(process_cpu_ns(pid) - ns) / 1e9 for pid, ns in before.items()], time.monotonic() - began


def _row(runner: Runner, layout: Layout) -> list[str]:
    servers = layout.clusters * layout.servers
    with ExitStack() as stack, ThreadPoolExecutor(layout.clusters) as threads:
        clusters = [_start(runner, stack, layout) for _ in range(layout.clusters)]

        def load() -> None:
            list(threads.map(lambda cluster: cluster[1](), clusters))

        runs = {"load": partial(_timed, clusters, load)}
        take_turns(runs, WARM_UP_TURNS, sync=True)
        turns = take_turns(runs, runner.options.turns, sync=True)["load"]
        time.sleep(IDLE_SECONDS)
        idle, seconds = _timed(clusters, lambda: time.sleep(IDLE_SECONDS))
    idle_cores = sum(idle) / seconds
    millions = runner.share(MESSAGES) * (servers // UNIT) / 1e6
    cost = statistics.median(sum(used) for used, _ in turns) / millions
    net_cost = statistics.median(sum(used) - idle_cores * seconds for used, seconds in turns) / millions
    busiest = statistics.median(max(used) / sum(used) for used, _ in turns)
    figures = f"{cost:.1f}", f"{net_cost:.1f}", f"{busiest:.0%}", f"{idle_cores / servers:.1%}"
    return [*map(str, layout), *figures]


def measure(runner: Runner) -> None:
    layouts = [Layout(1, UNIT, PARTITIONS)]
    for servers in runner.options.servers:
        partitions = PARTITIONS * servers // UNIT
        controls = Layout(servers // UNIT, UNIT, PARTITIONS), Layout(1, UNIT, partitions)
        layouts += *controls, Layout(1, servers, partitions)
    head = [*Layout._fields, "CPU µs", "without idle work", "busiest server", "cores of an idle server"]
    print_table(head, (_row(runner, layout) for layout in dict.fromkeys(layouts)))


def main() -> int:
    parser = option_parser(__doc__, has_workloads=False, turns=7)
    parser.add_argument("--servers", type=int, nargs="+", default=[6, 12], help="multiples of three (6 12)")
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
