"""Throughput with batches, beside Kafka and JetStream.

    python benchmarks/throughput.py [--only "16 KiB"] [--systems library,kafka] [--turns 11]

The systems run side by side and get each workload in turns. A turn lasts five seconds, and has a new
stream that is deleted afterwards. Workloads with the same settings share their servers, so that Kafka's JVM
stays warm. README.md describes the method.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial

from deployments import ONE, THREE_DEFAULT, THREE_DURABLE, Deployment, Settings
from loads import PRODUCER_WINDOW, PRODUCERS, Load, Result, connected
from runner import Runner, option_parser, print_table, progress, run, take_turns

from liftbridge.bench.errors import BenchError

WINDOW_MESSAGES, WINDOW_BYTES = 10_000, 16 << 20
TURN_SECONDS = 5.0
# A JVM is warm if its compilers take at most this share of its CPU time.
WARM_COMPILER_SHARE = 0.1
MAX_COLD_TURNS = 60
# By how much the logs of metadata and of committed offsets may grow in a turn.
INTERNAL_BYTES = 64 << 20
SMALL_REQUEST_SECONDS = 8.0

Turns = dict[str, list[Result]]  # by system


@dataclass(frozen=True)
class System:
    """A server with a client."""

    title: str
    server: str
    flags: Mapping[str, object]
    has_nats_subscriber: bool = False


@dataclass(frozen=True)
class Workload:
    load: Load
    settings: Settings
    systems: tuple[str, ...]
    partitions: int = 1
    groups: int = 0


SYSTEMS = {
    "library": System("Liftbridge", "liftbridge", {"system": "sdk"}),
    "batches": System("Liftbridge, plain stubs", "liftbridge", {"system": "batches"}),
    "subscribed": System(
        "Liftbridge, NATS subscriber", "liftbridge", {"system": "sdk"}, has_nats_subscriber=True
    ),
    "kafka": System("Kafka, no linger", "kafka", {"system": "kafka"}),
    "kafka-linger": System("Kafka, default linger", "kafka", {"system": "kafka", "linger": True}),
    "jetstream": System("JetStream", "jetstream", {"system": "jetstream"}),
}
KAFKA = ("kafka", "kafka-linger")
PUBLISHERS = ("library", "batches", "subscribed", *KAFKA, "jetstream")


def _events(settings: Settings, partitions: int, groups: int = 0) -> Workload:
    """Return a workload in which producers send keyed messages, and a reader or some groups follow."""
    # Before the clock starts, these messages reach every partition and every reader.
    load = Load("events", 20_000, clients=PRODUCERS)
    return Workload(load, settings, ("library", "batches", "subscribed", *KAFKA), partitions, groups)


WORKLOADS = {
    "events, 3 replicas, only we sync, 12 partitions": _events(THREE_DEFAULT, 12),
    "events, 3 replicas, only we sync, 100 partitions": _events(THREE_DEFAULT, 100),
    "events, 3 replicas, only we sync, 100 partitions, 1 group": _events(THREE_DEFAULT, 100, 1),
    "events, 3 replicas, only we sync, 100 partitions, 5 groups": _events(THREE_DEFAULT, 100, 5),
    "events, 3 replicas, both sync, 12 partitions": _events(THREE_DURABLE, 12),
    "events, 1 server, 12 partitions": _events(ONE, 12),
    "events, 1 server, 100 partitions": _events(ONE, 100),
    "publish 256 bytes": Workload(Load("pipeline", 1), ONE, PUBLISHERS),
    "publish 1 KiB": Workload(Load("pipeline", 1, size=1024), ONE, PUBLISHERS),
    "publish 16 KiB": Workload(Load("pipeline", 1, size=16_384), ONE, PUBLISHERS),
    "publish 64 KiB": Workload(Load("pipeline", 1, size=65_536), ONE, PUBLISHERS),
    "replay 256 bytes": Workload(
        Load("replay", 1_000_000), ONE, ("library", "batches", "kafka", "jetstream")
    ),
    "3 replicas with syncs, 256 bytes": Workload(Load("pipeline", 1), THREE_DURABLE, PUBLISHERS),
}


def _median(turns: list[Result], figure: str) -> float:
    return statistics.median(getattr(each, figure) for each in turns)


def _send_small_requests(runner: Runner, kafka: Deployment, mode: str) -> None:
    """Make the JVM compile the code that runs once per request, which large batches call too rarely."""
    flags = {"system": "kafka", "prefix": mode, "window": 10, "fetch-bytes": 1}
    flags["seconds"] = SMALL_REQUEST_SECONDS * len(kafka.servers) * runner.options.share
    with connected(kafka, [runner.go_load], Load(mode, 2_000), flags) as send:
        send()


def _turn(runner: Runner, workload: Workload, key: str, servers: Deployment) -> Result:
    """Run one turn on a new stream, and return when its files are gone."""
    system, load = SYSTEMS[key], workload.load
    window = PRODUCER_WINDOW if load.mode == "events" else min(WINDOW_MESSAGES, WINDOW_BYTES // load.size)
    flags = {
        **system.flags,
        "prefix": f"turn-{uuid.uuid4().hex[:8]}-",
        "partitions": workload.partitions,
        "groups": workload.groups,
        "window": window,
        "flush": workload.settings.others_sync,
        "seconds": TURN_SECONDS * runner.options.share,
    }
    if system.has_nats_subscriber:
        flags["subscriber"] = servers.nats[0].address
    program = [runner.go_load, "--direct", "--delete"]
    stored = servers.stored_bytes()
    with connected(servers, program, replace(load, messages=runner.share(load.messages)), flags) as run_load:
        os.sync()  # so that no system pays for earlier writes and deletions
        result = run_load()
    servers.wait_until_shrunk(stored + INTERNAL_BYTES)
    return result


def first_warm_turn(title: str, turn: Callable[[], Result]) -> Result:
    """Repeat a turn for as long as a JVM is still compiling. Other servers need only one."""
    for _ in range(MAX_COLD_TURNS):
        result = turn()
        compiling = result.compiler_cpu_us / result.server_cpu_us
        note = f", {compiling:.0%} of the CPU time for compiling" if compiling else ""
        progress(f"{title}: {result.rate:,.0f} messages/s{note}")
        if compiling <= WARM_COMPILER_SHARE:
            return result
    raise BenchError(f"the JVM is still compiling after {MAX_COLD_TURNS} turns; try a larger --share")


def _compare(runner: Runner, workload: Workload, running: Mapping[str, Deployment]) -> Turns:
    # Kafka goes first, so that its cold turns do not come between the turns that are compared.
    runs = {}
    for key in sorted(workload.systems, key=lambda key: key not in KAFKA):
        turn = partial(_turn, runner, workload, key, running[SYSTEMS[key].server])
        runs[key] = partial(first_warm_turn, SYSTEMS[key].title, turn)
    turns = take_turns(runs, runner.options.turns)
    return {key: turns[key] for key in workload.systems}


def rows(name: str, turns: Turns) -> Iterator[list[str]]:
    """Yield a row for each system. Only the better Kafka has one, and the ratios are to its rate."""
    kafkas = [key for key in KAFKA if key in turns]
    better = max(kafkas, key=lambda key: _median(turns[key], "rate"), default=None)
    for number, key in enumerate(each for each in turns if each == better or each not in KAFKA):
        results, ratio = turns[key], ""
        if better not in (None, key):
            ratios = [ours.rate / kafka.rate for ours, kafka in zip(results, turns[better], strict=True)]
            ratio = f"{statistics.median(ratios):.2f}"
        costs = [_median(results, figure) for figure in ("server_cpu_us", "nats_cpu_us", "client_cpu_us")]
        figures = (
            f"{_median(results, 'rate'):,.0f}",
            ratio,
            *(f"{each:.2f}" if each else "" for each in costs),
        )
        yield ["" if number else name, SYSTEMS[key].title, *figures]


def _server_settings(workload: Workload) -> Settings:
    """Only JetStream needs other servers to sync. Kafka can keep its warm JVMs."""
    return replace(
        workload.settings, others_sync=workload.settings.others_sync and "jetstream" in workload.systems
    )


def _all_rows(runner: Runner, workloads: Mapping[str, Workload]) -> Iterator[list[str]]:
    for settings, neighbours in itertools.groupby(workloads.items(), lambda item: _server_settings(item[1])):
        group = dict(neighbours)
        servers = {SYSTEMS[key].server for workload in group.values() for key in workload.systems}
        with ExitStack() as stack:
            running = {
                server: stack.enter_context(runner.deploy(server, settings, python=runner.options.python))
                for server in sorted(servers)
            }
            if "kafka" in running:
                for mode in sorted({workload.load.mode for workload in group.values()}):
                    _send_small_requests(runner, running["kafka"], mode)
            for name, workload in group.items():
                yield from rows(name, _compare(runner, workload, running))


def measure(runner: Runner) -> None:
    workloads = {
        name: replace(workload, systems=systems)
        for name, workload in WORKLOADS.items()
        if (systems := tuple(key for key in workload.systems if key in runner.options.systems))
    }
    head = ["workload", "system", "messages/s", "ratio to Kafka", "CPU µs: servers", "NATS", "client"]
    print_table(head, _all_rows(runner, runner.select(workloads)))


def _systems(text: str) -> set[str]:
    systems = set(text.split(","))
    if unknown := systems - set(SYSTEMS):
        raise argparse.ArgumentTypeError(
            f"there is no system {min(unknown)!r}; choose from {', '.join(SYSTEMS)}"
        )
    return systems


def main() -> int:
    parser = option_parser(__doc__, turns=5)
    parser.add_argument("--systems", type=_systems, default=",".join(SYSTEMS), help="some of %(default)s")
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the Liftbridge servers")
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
