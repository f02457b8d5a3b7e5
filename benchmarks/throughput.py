"""Throughput with batches, beside Kafka and JetStream.

    python benchmarks/throughput.py [--only "16 KiB"] [--systems library,kafka] [--turns 11]

The systems run side by side and get each workload in turns. Workloads with the same settings share their
servers, so that Kafka's JVM stays warm. README.md describes the method.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, replace

from deployments import ONE, THREE_DEFAULT, THREE_DURABLE, Deployment, Settings
from loads import PRODUCER_WINDOW, PRODUCERS, Load, Result, connected
from runner import Runner, option_parser, print_table, progress, run, take_turns

WINDOW_MESSAGES, WINDOW_BYTES = 10_000, 16 << 20
STEADY_TURNS, STEADY_GAIN = 3, 1.05
SMALL_REQUEST_SECONDS = 8.0

Turns = dict[str, list[Result]]  # by system


@dataclass(frozen=True)
class System:
    """A server with a client. A slow one gets only a `share` of the small messages, for a short turn."""

    title: str
    server: str
    flags: Mapping[str, object]
    share: float = 1.0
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
    "jetstream": System("JetStream", "jetstream", {"system": "jetstream"}, share=0.2),
}
KAFKA = ("kafka", "kafka-linger")
PUBLISHERS = ("library", "batches", "subscribed", *KAFKA, "jetstream")


def _events(messages: int, settings: Settings, partitions: int, groups: int = 0) -> Workload:
    """Return a workload in which producers send keyed messages, and a reader or some groups follow."""
    load = Load("events", messages, clients=PRODUCERS)
    return Workload(load, settings, ("library", "batches", "subscribed", *KAFKA), partitions, groups)


WORKLOADS = {
    "events, 3 replicas, only we sync, 12 partitions": _events(120_000, THREE_DEFAULT, 12),
    "events, 3 replicas, only we sync, 100 partitions": _events(60_000, THREE_DEFAULT, 100),
    "events, 3 replicas, only we sync, 100 partitions, 1 group": _events(60_000, THREE_DEFAULT, 100, 1),
    "events, 3 replicas, only we sync, 100 partitions, 5 groups": _events(60_000, THREE_DEFAULT, 100, 5),
    "events, 3 replicas, both sync, 12 partitions": _events(60_000, THREE_DURABLE, 12),
    "events, 1 server, 12 partitions": _events(300_000, ONE, 12),
    "events, 1 server, 100 partitions": _events(200_000, ONE, 100),
    "publish 256 bytes": Workload(Load("pipeline", 400_000), ONE, PUBLISHERS),
    "publish 1 KiB": Workload(Load("pipeline", 150_000, size=1024), ONE, PUBLISHERS),
    "publish 16 KiB": Workload(Load("pipeline", 10_000, size=16_384), ONE, PUBLISHERS),
    "publish 64 KiB": Workload(Load("pipeline", 2_500, size=65_536), ONE, PUBLISHERS),
    "replay 256 bytes": Workload(
        Load("replay", 1_000_000), ONE, ("library", "batches", "kafka", "jetstream")
    ),
    "3 replicas with syncs, 256 bytes": Workload(Load("pipeline", 150_000), THREE_DURABLE, PUBLISHERS),
}


def _median(turns: list[Result], figure: str) -> float:
    return statistics.median(getattr(each, figure) for each in turns)


def is_steady(turns: list[Result]) -> bool:
    """Return whether the last turns were neither faster nor cheaper than those before them."""
    if len(turns) < 2 * STEADY_TURNS:
        return False
    before, last = turns[-2 * STEADY_TURNS : -STEADY_TURNS], turns[-STEADY_TURNS:]
    faster = _median(last, "rate") / _median(before, "rate")
    cheaper = _median(before, "server_cpu_us") / _median(last, "server_cpu_us")
    return max(faster, cheaper) < STEADY_GAIN


def _send_small_requests(runner: Runner, kafka: Deployment, mode: str) -> None:
    """Make the JVM compile the code that runs once per request, which large batches call too rarely."""
    flags = {"system": "kafka", "prefix": mode, "window": 10, "fetch-bytes": 1}
    with connected(kafka, [runner.go_load], Load(mode, 2_000), flags) as send:
        deadline = time.monotonic() + SMALL_REQUEST_SECONDS * len(kafka.servers) * runner.options.share
        while time.monotonic() < deadline:
            send()


def _warm_jvm(kafka: Callable[[], Result]) -> None:
    turns: list[Result] = []
    while not is_steady(turns):
        turns += take_turns({"kafka": kafka}, 1, sync=True)["kafka"]
    progress(f"warming Kafka: {' '.join(f'{each.rate:,.0f}' for each in turns)}")


def _connect(
    runner: Runner, workload: Workload, key: str, servers: Deployment
) -> AbstractContextManager[Callable[[], Result]]:
    system, load = SYSTEMS[key], workload.load
    messages = int(load.messages * system.share) if load.size <= 1024 else load.messages
    window = PRODUCER_WINDOW if load.mode == "events" else min(WINDOW_MESSAGES, WINDOW_BYTES // load.size)
    flags = {
        **system.flags,
        "prefix": f"{key}-{load.mode}-{load.size}-{workload.partitions}-{workload.groups}-",
        "partitions": workload.partitions,
        "groups": workload.groups,
        "window": window,
    }
    if system.has_nats_subscriber:
        flags["subscriber"] = servers.nats[0].address
    program = [runner.go_load, "--direct", "--delete"]
    return connected(servers, program, replace(load, messages=runner.share(messages)), flags)


def _compare(runner: Runner, workload: Workload, running: Mapping[str, Deployment]) -> Turns:
    with ExitStack() as stack:
        runs = {
            key: stack.enter_context(_connect(runner, workload, key, running[SYSTEMS[key].server]))
            for key in workload.systems
        }
        if kafka := next((runs[key] for key in KAFKA if key in runs), None):
            _warm_jvm(kafka)
        take_turns(runs, 1, sync=True)  # to warm up
        return take_turns(runs, runner.options.turns, sync=True)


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


def _all_rows(runner: Runner, workloads: Mapping[str, Workload]) -> Iterator[list[str]]:
    for settings, neighbours in itertools.groupby(workloads.items(), lambda item: item[1].settings):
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
