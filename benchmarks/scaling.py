"""What a message costs as servers are added, and how much of the increase comes from sharing one machine.

    python benchmarks/scaling.py [--servers 6,12] [--system batches]

The load grows with the cluster: every three servers get four producers, 36 partitions with three replicas,
and one member that reads. Few cores cannot show a higher rate, so this reports the CPU time per message,
which limits the rate on separate machines.

Many processes on few cores also cost more because they evict each other's caches. The control therefore has
as many servers and as much load, but in separate clusters of three. Only the difference to it is the cost of
a larger cluster. Part of that comes from dividing each request among more partitions, so a second control
gives all partitions to three servers.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from deployments import Deployment, deploy
from real_clients import THREE_DEFAULT, Load, Result, build_go_load, connected
from tables import machine_line, table
from throughput import PRODUCER_WINDOW, PRODUCERS

from liftbridge.bench import machine
from liftbridge.bench._load import process_cpu_ns

UNIT = 3  # servers
PARTITIONS, MESSAGES = 36, 100_000  # for each unit

Cluster = tuple[Deployment, Callable[[], Result]]


def _start(
    stack: ExitStack, servers: int, partitions: int, go_load: Path, options: argparse.Namespace
) -> Cluster:
    units = servers // UNIT
    directory = Path(tempfile.mkdtemp(dir=go_load.parent))
    settings = replace(THREE_DEFAULT, servers=servers)
    running = stack.enter_context(deploy("liftbridge", settings, directory, directory, options.python))
    load = Load("events", int(MESSAGES * options.share) * units, clients=PRODUCERS * units)
    flags = {
        "system": options.system,
        "replicas": 3,
        "partitions": partitions,
        "groups": 1,
        "window": PRODUCER_WINDOW,
    }
    return running, stack.enter_context(connected(running, [str(go_load), "--direct"], load, flags))


def _turn(clusters: Sequence[Cluster], messages: int) -> tuple[float, float]:
    """Load the clusters at once. Return the CPU µs per message, and the share of the busiest server."""
    os.sync()
    before = {pid: process_cpu_ns(pid) for running, _ in clusters for pid in running.pids}
    with ThreadPoolExecutor(len(clusters)) as threads:
        list(threads.map(lambda cluster: cluster[1](), clusters))
    used = [process_cpu_ns(pid) - ns for pid, ns in before.items()]
    return sum(used) / 1000 / messages, max(used) / sum(used)


def _measure(servers: int, go_load: Path, options: argparse.Namespace) -> list[str]:
    units = servers // UNIT
    with ExitStack() as stack:
        large = [_start(stack, servers, PARTITIONS * units, go_load, options)]
        control = [_start(stack, UNIT, PARTITIONS, go_load, options) for _ in range(units)]
        divided = [_start(stack, UNIT, PARTITIONS * units, go_load, options)]
        messages = int(MESSAGES * options.share)
        loads = (
            (control[:1], messages),
            (divided, messages),
            (control, messages * units),
            (large, messages * units),
        )
        turns = [[_turn(*each) for each in loads] for _ in range(1 + options.turns)][1:]
    costs = [statistics.median(turn[number][0] for turn in turns) for number in range(len(loads))]
    ratios = [statistics.median(turn[-1][0] / turn[number][0] for turn in turns) for number in (0, 2)]
    busiest = statistics.median(turn[-1][1] for turn in turns)
    cells = [*(f"{each:.1f}" for each in costs), *(f"{each:.2f}" for each in ratios), f"{busiest:.0%}"]
    return [str(servers), *cells]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--servers", default="6,12", help="sizes to compare with three (%(default)s)")
    parser.add_argument("--system", choices=("sdk", "batches"), default="sdk", help="the library or stubs")
    parser.add_argument("--turns", type=int, default=7, help="of each deployment (%(default)s)")
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the servers")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as directory:
        go_load = build_go_load(Path(directory).resolve())
        lines = [_measure(int(each), go_load, options) for each in options.servers.split(",")]
    costs = ["CPU µs: three", "three, all partitions", "control", "one cluster"]
    head = ["servers", *costs, "ratio to three", "to control", "busiest"]
    print(f"### scaling\n\n{table(head, lines)}\n{machine_line(machine.describe())}")


if __name__ == "__main__":
    main()
