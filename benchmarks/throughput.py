"""Throughput with batches, beside Kafka and JetStream.

    python benchmarks/throughput.py [--only "16 KiB"] [--systems library,kafka] [--plot throughput.png]

The systems run side by side and get each workload in turns, as in `real_clients.py`. Workloads with the same
settings share their servers, so that Kafka's JVM stays warm. README.md describes the method.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import curves
from deployments import Deployment, Settings, deploy
from real_clients import HERE, ONE, THREE_DEFAULT, THREE_DURABLE, Load, Result, build_go_load, connected
from tables import machine_line, table

from liftbridge.bench import machine

WINDOW_MESSAGES, WINDOW_BYTES = 10_000, 16 << 20
PRODUCERS = 4
PRODUCER_WINDOW = 5_000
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
    color: str | None = None  # of its bars; None if it is not plotted
    has_nats_subscriber: bool = False


@dataclass(frozen=True)
class Workload:
    load: Load
    settings: Settings
    systems: tuple[str, ...]
    partitions: int = 1
    groups: int = 0


LIBRARY, BATCHES, SINGLE = {"system": "sdk"}, {"system": "batches"}, {"system": "liftbridge"}
SYSTEMS = {
    "library": System("Liftbridge", "liftbridge", LIBRARY, color="#1565c0"),
    "batches": System("Liftbridge, plain stubs", "liftbridge", BATCHES),
    "subscribed": System(
        "Liftbridge, NATS subscriber", "liftbridge", LIBRARY, color="#64b5f6", has_nats_subscriber=True
    ),
    "kafka": System("Kafka, no linger", "kafka", {"system": "kafka"}, color="#616161"),
    "kafka-linger": System(
        "Kafka, default linger", "kafka", {"system": "kafka", "linger": True}, color="#616161"
    ),
    "jetstream": System("JetStream", "jetstream", {"system": "jetstream"}, 0.2, color="#bdbdbd"),
    "go-liftbridge": System("go-liftbridge", "liftbridge", SINGLE),
    "grpcio": System("grpcio, single messages", "liftbridge", SINGLE, 0.02),
    "grpcio-batches": System("grpcio, batches", "liftbridge", BATCHES),
}
KAFKA, GRPCIO = ("kafka", "kafka-linger"), ("grpcio-batches", "grpcio")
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
    "publish 16 KiB": Workload(Load("pipeline", 10_000, size=16_384), ONE, (*PUBLISHERS, "go-liftbridge")),
    "publish 64 KiB": Workload(Load("pipeline", 2_500, size=65_536), ONE, (*PUBLISHERS, "go-liftbridge")),
    "replay 256 bytes": Workload(
        Load("replay", 1_000_000), ONE, ("library", "batches", "kafka", "jetstream")
    ),
    "Python, publish": Workload(Load("pipeline", 150_000), ONE, GRPCIO),
    "Python, replay": Workload(Load("replay", 300_000), ONE, GRPCIO),
    "3 replicas with syncs, 256 bytes": Workload(Load("pipeline", 150_000), THREE_DURABLE, PUBLISHERS),
}


def _turn(run: Callable[[], Result]) -> Result:
    os.sync()  # so that no system pays for the writes of another
    return run()


def is_steady(turns: list[Result]) -> bool:
    """Return whether the last turns were neither faster nor cheaper than those before them."""
    if len(turns) < 2 * STEADY_TURNS:
        return False
    before, last = turns[-2 * STEADY_TURNS : -STEADY_TURNS], turns[-STEADY_TURNS:]
    faster = _median(last, "rate") / _median(before, "rate")
    cheaper = _median(before, "cpu_us") / _median(last, "cpu_us")
    return max(faster, cheaper) < STEADY_GAIN


def _send_small_requests(kafka: Deployment, go_load: Path | None, mode: str, seconds: float) -> None:
    """Make the JVM compile the code that runs once per request, which large batches call too rarely."""
    flags = {
        "system": "kafka",
        "prefix": mode,
        "replicas": len(kafka.servers),
        "window": 10,
        "fetch-bytes": 1,
    }
    with connected(kafka, [str(go_load)], Load(mode, 2_000), flags) as run:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            run()


def _warm_jvm(run: Callable[[], Result]) -> None:
    turns: list[Result] = []
    while not is_steady(turns):
        turns.append(_turn(run))
    print("warming Kafka:", *(f"{each.rate:,.0f}" for each in turns), file=sys.stderr, flush=True)


def _measure(
    name: str, running: Mapping[str, Deployment], go_load: Path | None, options: argparse.Namespace
) -> Turns:
    workload, runs = WORKLOADS[name], {}
    with ExitStack() as stack:
        for key in (each for each in workload.systems if each in options.systems):
            system, size = SYSTEMS[key], workload.load.size
            share = options.share * (system.share if size <= 1024 else 1)
            load = replace(workload.load, messages=max(1, int(workload.load.messages * share)))
            flags = {
                **system.flags,
                "prefix": f"{key}-{load.mode}-{size}-{workload.partitions}-{workload.groups}-",
            }
            if system.has_nats_subscriber:
                flags["subscriber"] = running[system.server].nats[0].address
            if key in GRPCIO:
                program = [sys.executable, str(HERE / "grpcio_load.py")]
            else:
                program = [str(go_load), "--direct", "--delete"]
                window = (
                    PRODUCER_WINDOW if load.mode == "events" else min(WINDOW_MESSAGES, WINDOW_BYTES // size)
                )
                flags |= {
                    "replicas": workload.settings.servers,
                    "partitions": workload.partitions,
                    "groups": workload.groups,
                    "window": window,
                }
            runs[key] = stack.enter_context(connected(running[system.server], program, load, flags))
        if kafka := next((runs[key] for key in KAFKA if key in runs), None):
            _warm_jvm(kafka)
        rounds = [{key: _turn(run) for key, run in runs.items()} for _ in range(1 + options.turns)]
    return {key: [each[key] for each in rounds[1:]] for key in runs}


def _median(turns: list[Result], figure: str) -> float:
    return statistics.median(getattr(each, figure) for each in turns)


def _with_better_kafka(turns: Turns) -> Turns:
    worse = sorted((key for key in KAFKA if key in turns), key=lambda key: _median(turns[key], "rate"))[:-1]
    return {key: results for key, results in turns.items() if key not in worse}


def rows(name: str, turns: Turns) -> list[list[str]]:
    """Return a row for each system. Ratios are to the better Kafka, and for grpcio to single messages."""
    turns, lines = _with_better_kafka(turns), []
    reference = next((turns[key] for key in (*KAFKA, "grpcio") if key in turns), None)
    for key, results in turns.items():
        ratio = ""
        if reference is not None and reference is not results:
            ratio = (
                f"{statistics.median(a.rate / b.rate for a, b in zip(results, reference, strict=True)):.2f}"
            )
        server = statistics.median(each.cpu_us - each.nats_cpu_us for each in results)
        costs = server, _median(results, "nats_cpu_us"), _median(results, "client_cpu_us")
        cells = [
            f"{_median(results, 'rate'):,.0f}",
            ratio,
            *(f"{each:.2f}" if each else "" for each in costs),
        ]
        lines.append(["" if lines else name, SYSTEMS[key].title, *cells])
    return lines


def _plot(path: Path, results: Mapping[str, Turns]) -> None:
    rates: dict[str, dict[str, float]] = {}
    for name, turns in results.items():
        for key, each in _with_better_kafka(turns).items():
            if SYSTEMS[key].color is not None:
                rates.setdefault(name, {})[SYSTEMS[key].title] = _median(each, "rate")
    curves.draw_rates(path, rates, {each.title: each.color for each in SYSTEMS.values() if each.color})


def _parse() -> tuple[argparse.Namespace, list[str]]:
    """Return the options and the names of the chosen workloads."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", action="append", help="workloads whose names contain this text; repeatable")
    parser.add_argument("--systems", default=",".join(SYSTEMS), help="some of %(default)s")
    parser.add_argument("--turns", type=int, default=5, help="of each system in each workload (5)")
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the Liftbridge servers")
    parser.add_argument("--data-dir", type=Path, help="where the servers keep their data (a temporary one)")
    parser.add_argument(
        "--json", type=Path, help="file for all turns; its other workloads are kept and shown"
    )
    parser.add_argument("--plot", type=Path, help="file for a picture; needs matplotlib")
    options = parser.parse_args()
    options.systems = set(options.systems.split(","))
    if unknown := options.systems - set(SYSTEMS):
        parser.error(f"there is no system {min(unknown)!r}; choose from {', '.join(SYSTEMS)}")
    chosen = [name for name, each in WORKLOADS.items() if options.systems & set(each.systems)]
    if not (matching := [name for name in chosen if any(text in name for text in options.only or [""])]):
        parser.error(f"--only matches none of these workloads: {'; '.join(chosen)}")
    return options, matching


def main() -> None:
    options, chosen = _parse()
    facts, results = machine.describe(), dict[str, Turns]()
    if options.json is not None and options.json.exists():
        for name, turns in json.loads(options.json.read_text()).items():
            results[name] = {key: [Result(**each) for each in turns[key]] for key in turns}
    for settings, group in itertools.groupby(chosen, lambda name: WORKLOADS[name].settings):
        names = list(group)
        systems = options.systems & {key for name in names for key in WORKLOADS[name].systems}
        with ExitStack() as stack:
            temporary = tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir)
            directory = Path(stack.enter_context(temporary)).resolve()
            go_load = build_go_load(directory) if systems - set(GRPCIO) else None
            running = {
                server: stack.enter_context(
                    deploy(server, settings, directory / server, directory, options.python)
                )
                for server in sorted({SYSTEMS[key].server for key in systems})
            }
            if "kafka" in running:
                seconds = SMALL_REQUEST_SECONDS * settings.servers * options.share
                for mode in sorted({WORKLOADS[name].load.mode for name in names}):
                    _send_small_requests(running["kafka"], go_load, mode, seconds)
            for name in names:
                results[name] = _measure(name, running, go_load, options)
                print(*map(" | ".join, rows(name, results[name])), sep="\n", file=sys.stderr, flush=True)
                if options.json is not None:
                    options.json.write_text(json.dumps(results, default=asdict, indent=2) + "\n")
    results = {name: results[name] for name in WORKLOADS if name in results}
    head = ["workload", "system", "messages/s", "ratio", "CPU µs: server", "NATS", "client"]
    lines = [row for each in results.items() for row in rows(*each)]
    print(f"### throughput\n\n{table(head, lines)}\n{machine_line(facts)}")
    if options.plot is not None:
        _plot(options.plot, results)


if __name__ == "__main__":
    main()
