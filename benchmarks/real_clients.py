"""go-liftbridge beside nats.go on JetStream, and our Python client, with the settings that applications use.

    python benchmarks/real_clients.py [--only Python] [--rounds 2] [--share 0.1]

Each workload runs without and with security (`deployments.py`), and all its deployments run side by side. A
ratio is the median of the ratios within a turn, or "level" if 1 lies between their quartiles. Each round has
new servers, because their speed differs too.

The rows for Go need Go; go-liftbridge has no tokens, so it signs in with a certificate. Our Python client
uses batches, so it is not compared with nats-py.
"""

from __future__ import annotations

import itertools
import statistics
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace

from deployments import ONE, ONE_DEFAULT, ONE_DURABLE, THREE_DEFAULT, THREE_DURABLE, Settings
from loads import PYTHON_LOAD, Load, connected
from runner import Runner, option_parser, print_table, run, take_turns

from liftbridge.bench.common import positive

TURNS = 4  # of each round
WORKLOADS = {
    "Go, durable, 3 replicas, 1 publisher": (Load("wait", 200), THREE_DURABLE),
    "Go, durable, 3 replicas, 16 publishers": (Load("wait", 1_600, clients=16), THREE_DURABLE),
    "Go, durable, 3 replicas, pipelined": (Load("pipeline", 8_000), THREE_DURABLE),
    "Go, defaults, 3 replicas, 16 publishers": (Load("wait", 1_600, clients=16), THREE_DEFAULT),
    "Go, defaults, 3 replicas, pipelined": (Load("pipeline", 12_000), THREE_DEFAULT),
    "Go, durable, 1 server, 1 publisher": (Load("wait", 600), ONE_DURABLE),
    "Go, defaults, 1 server, 16 publishers": (Load("wait", 4_800, clients=16), ONE_DEFAULT),
    "Go, 1 server, 16 publishers": (Load("wait", 4_800, clients=16), ONE),
    "Go, 1 server, pipelined": (Load("pipeline", 25_000), ONE),
    "Go, 1 server, pipelined, 64 KiB": (Load("pipeline", 4_000, size=65_536), ONE),
    "Go, 1 server, replay": (Load("replay", 50_000), ONE),
    "Go, 1 server, 200 streams, 64 publishers": (Load("wait", 4_800, clients=64, streams=200), ONE),
    "Go, 1 server, 200 streams, pipelined": (Load("pipeline", 15_000, streams=200), ONE),
    "Python, 1 server, pipelined": (Load("pipeline", 8_000), ONE),
    "Python, 1 server, replay": (Load("replay", 10_000), ONE),
}


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Compare the rates of two systems, turn by turn."""
    low, median, high = statistics.quantiles((a / b for a, b in zip(ours, theirs, strict=True)), n=4)
    return "level" if low <= 1 <= high else f"{median:.2f}"


def _row(runner: Runner, name: str, load: Load, settings: Settings) -> list[str]:
    is_go = name.startswith("Go")
    systems = ("liftbridge", "jetstream") if is_go else ("liftbridge",)
    load = replace(load, messages=runner.share(load.messages // load.clients) * load.clients)
    rates: dict[str, list[float]] = defaultdict(list)
    for _ in range(runner.options.rounds):
        with ExitStack() as stack:
            runs = {}
            for security, system in itertools.product(("", " secured"), systems):
                servers = stack.enter_context(
                    runner.deploy(system, replace(settings, secured=bool(security)))
                )
                program = [runner.go_load, f"--system={system}"] if is_go else PYTHON_LOAD
                flags = {"secrets": runner.secrets} if security else {}
                runs[system + security] = stack.enter_context(connected(servers, program, load, flags))
            for key, results in take_turns(runs, TURNS).items():
                rates[key] += [each.rate for each in results]
    row = [name]
    for security in ("", " secured"):
        ours, theirs = rates["liftbridge" + security], rates["jetstream" + security]
        row += [f"{statistics.median(ours):,.0f}", ratio(ours, theirs) if theirs else ""]
    return row


def measure(runner: Runner) -> None:
    workloads = runner.select(WORKLOADS)
    print_table(
        ["workload", "messages/s", "ratio to JetStream", "secured: messages/s", "ratio to JetStream"],
        (_row(runner, name, *workload) for name, workload in workloads.items()),
    )


def main() -> int:
    parser = option_parser(__doc__)
    parser.add_argument("--rounds", type=positive, default=5, help=f"of {TURNS} turns, with new servers (5)")
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
