"""The time to an ack at a steady rate, with three replicas and syncs, beside JetStream. Needs Go.

    python benchmarks/latency.py [--rate 2000] [--turns 3]

The clients are go-liftbridge and nats.go, and publish through a follower. A latency counts from the time at
which its message was due. The load never pauses, so each system has the machine for itself, and gets new
servers in each turn.
"""

from __future__ import annotations

import statistics
import sys
import time
from functools import partial

from deployments import THREE_DURABLE
from loads import Load, load_program
from runner import Runner, option_parser, print_table, run, take_turns

from liftbridge.bench.common import positive

WARM_UP_SECONDS, MEASURED_SECONDS = 6.0, 5.0


def _percentiles(runner: Runner, system: str) -> list[float]:
    """Return the median and the 99th percentile in milliseconds."""
    program, flags = [runner.go_load], {"system": system, "rate": runner.options.rate}
    with (
        runner.deploy(system, THREE_DURABLE) as servers,
        load_program(servers, program, Load("steady", 1), flags) as (_, ask),
    ):
        time.sleep(WARM_UP_SECONDS * runner.options.share)
        ask()
        time.sleep(MEASURED_SECONDS * runner.options.share)
        return [float(each) for each in ask().split()]


def measure(runner: Runner) -> None:
    runs = {system: partial(_percentiles, runner, system) for system in ("liftbridge", "jetstream")}
    rows = [
        [system, *(f"{statistics.median(each):.1f}" for each in zip(*turns, strict=True))]
        for system, turns in take_turns(runs, runner.options.turns, sync=True).items()
    ]
    print_table(["system", "median, ms", "99th percentile, ms"], rows)


def main() -> int:
    parser = option_parser(__doc__, has_workloads=False, turns=3)
    parser.add_argument("--rate", type=positive, default=2000, help="messages per second (2000)")
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
