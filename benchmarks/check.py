"""Compares the server of this checkout with the last release, by rate and CPU time: `make bench-check`.

    python benchmarks/check.py [--against COMMIT] [--only "ingest, never"] [--share 0.1]

The speed of a shared machine can change by a factor of two within minutes, so no figure is stored. Both
versions run side by side and get this checkout's load in turns, and only the ratios of neighbouring turns
count. Each round has new servers, because their speed differs too. A workload that looks worse gets more
rounds before it fails.

- A single server shares one processor with NATS and the load, and keeps its data in memory if there is
  /dev/shm. How many messages a read brings, and thus what each costs, then does not depend on other programs.
- Three servers use all processors and the disk, so that their rate also shows waits for syncs and replicas.
- The CPU time is that of the Liftbridge servers. Work that they cause in NATS or clients shows in the rate.

Exit status: 0 if nothing is worse, 1 if something is, 2 if a workload could not be measured. None is skipped.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

from deployments import ONE, ONE_DEFAULT, THREE_DEFAULT, Deployment, Settings
from loads import PRODUCER_WINDOW, PRODUCERS, PYTHON_LOAD, Load, Result, connected, liftbridge_bench
from runner import HERE, Runner, option_parser, print_table, progress, run, take_turns

from liftbridge.bench.common import positive
from liftbridge.bench.errors import BenchError

sys.path.append(str(HERE.parent / "tests" / "support"))
import released

MAX_CPU_RATIO = 1.10
MIN_RATE_RATIO = 0.80
# The share of turns that must be worse than their neighbours. Noise alone makes half of them worse.
AGREEMENT = 0.75
ROUNDS, MAX_ROUNDS = 3, 9  # each with two turns of each version
MEMORY = Path("/dev/shm")

Pair = tuple[Result, Result]  # neighbouring turns of the other version and of this checkout
Run = Callable[[], Result]


@dataclass(frozen=True)
class Verdict:
    """The median ratios of this checkout to the other version, and the figures that fail the check."""

    rate_ratio: float
    cpu_ratio: float
    failures: tuple[str, ...]

    @property
    def looks_worse(self) -> bool:
        return self.rate_ratio < MIN_RATE_RATIO or self.cpu_ratio > MAX_CPU_RATIO


def judge(pairs: Sequence[Pair]) -> Verdict:
    """A figure fails if its median ratio is beyond the limit, and most pairs agree that it is worse."""
    rates = [ours.rate / other.rate for other, ours in pairs]
    costs = [ours.server_cpu_us / other.server_cpu_us for other, ours in pairs]
    failures = []
    if median(rates) < MIN_RATE_RATIO and sum(ratio < 1 for ratio in rates) >= AGREEMENT * len(pairs):
        failures.append("lower rate")
    if median(costs) > MAX_CPU_RATIO and sum(ratio > 1 for ratio in costs) >= AGREEMENT * len(pairs):
        failures.append("more CPU time")
    return Verdict(median(rates), median(costs), tuple(failures))


@dataclass(frozen=True)
class Workload:
    """A load whose turn takes about half a second. `connect` gets the servers and the number of messages."""

    name: str
    settings: Settings
    messages: int
    connect: Callable[[Runner, Deployment, int], AbstractContextManager[Run]]


@contextmanager
def _bench(arguments: str, _: Runner, servers: Deployment, messages: int) -> Iterator[Run]:
    """A command of `liftbridge-bench`, for a single server."""
    flags = ["--messages", str(messages), "--repeat", "1", "--nats", servers.nats[0].address]
    flags += ["--server", servers.address, "--server-pid", str(servers.servers[0].pid)]

    def turn() -> Result:
        (figures,) = liftbridge_bench([*arguments.split(), *flags])["results"][0]["runs"]
        return Result(figures["messages_per_second"], figures["server_cpu_us_per_message"])

    yield turn


def _python_clients(
    runner: Runner, servers: Deployment, messages: int, *, streams: int = 1, secured: bool = False
) -> AbstractContextManager[Run]:
    """Sixteen clients that wait for each ack."""
    load = Load("wait", max(16, messages), clients=16, streams=streams)
    return connected(servers, PYTHON_LOAD, load, {"secrets": runner.secrets} if secured else {})


def _events(
    runner: Runner, servers: Deployment, messages: int, *, partitions: int, groups: int = 0
) -> AbstractContextManager[Run]:
    """The keyed pipeline of `throughput.py`, with a reader of all partitions or a member of each group."""
    flags = {"system": "batches", "prefix": f"events-{partitions}-{groups}-", "window": PRODUCER_WINDOW}
    flags |= {"partitions": partitions, "groups": groups}
    load = Load("events", messages, clients=PRODUCERS)
    return connected(servers, [runner.go_load, "--delete"], load, flags)


PIPELINED = "publish --window 16384 --size 256"
# Neighbours with the same settings share their servers. The Python clients leave their streams behind.
WORKLOADS = (
    Workload("ingest, never", ONE, 500_000, partial(_bench, "ingest --no-ceiling")),
    Workload("publish over NATS, never", ONE, 200_000, partial(_bench, PIPELINED)),
    Workload("PublishBatches, never", ONE, 300_000, partial(_bench, f"{PIPELINED} --via batches")),
    Workload("PublishAsync, never", ONE, 150_000, partial(_bench, f"{PIPELINED} --via grpc")),
    Workload("Publish, never", ONE, 3_000, partial(_bench, "publish --via grpc --window 1")),
    Workload("subscribe, replay", ONE, 1_000_000, partial(_bench, "subscribe")),
    Workload("Python client, 200 streams", ONE, 2_400, partial(_python_clients, streams=200)),
    Workload("publish over NATS, always", ONE_DEFAULT, 200_000, partial(_bench, PIPELINED)),
    Workload(
        "Python client, TLS, tokens and quotas",
        replace(ONE, secured=True),
        2_400,
        partial(_python_clients, secured=True),
    ),
    Workload("events, 3 replicas, 12 partitions", THREE_DEFAULT, 60_000, partial(_events, partitions=12)),
    Workload(
        "events, 3 replicas, 100 partitions, 1 group",
        THREE_DEFAULT,
        40_000,
        partial(_events, partitions=100, groups=1),
    ),
)


@contextmanager
def _one_processor() -> Iterator[None]:
    """Confine this process, and those that it starts during the block."""
    processors = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(processors)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, processors)


@contextmanager
def _both_versions(
    runner: Runner, settings: Settings, other: Mapping[str, str]
) -> Iterator[dict[str, Deployment]]:
    """Run the servers of the other version, which has this environment, and those of this checkout."""
    with ExitStack() as stack:
        parent = None
        if settings.servers == 1:
            stack.enter_context(_one_processor())
            parent = MEMORY if MEMORY.is_dir() else None
        yield {
            version: stack.enter_context(runner.deploy("liftbridge", each, parent=parent))
            for version, each in {"theirs": replace(settings, environment=other), "ours": settings}.items()
        }


def run_round(
    runner: Runner, other: Mapping[str, str], workloads: Sequence[Workload]
) -> Iterator[tuple[Workload, list[Pair]]]:
    """Yield two pairs for each workload. Each version goes first once."""
    for settings, group in itertools.groupby(workloads, lambda workload: workload.settings):
        with _both_versions(runner, settings, other) as versions:
            for workload in group:
                progress(f"bench-check: {workload.name}")
                messages = runner.share(workload.messages)
                with ExitStack() as stack:
                    runs = {
                        version: stack.enter_context(workload.connect(runner, servers, messages))
                        for version, servers in versions.items()
                    }
                    turns = take_turns(runs, 2, alternate=True)
                yield workload, list(zip(turns["theirs"], turns["ours"], strict=True))


def run_rounds(
    workloads: Sequence[Workload],
    one_round: Callable[[Sequence[Workload]], Iterator[tuple[Workload, list[Pair]]]],
    rounds: int = ROUNDS,
    max_rounds: int = MAX_ROUNDS,
) -> dict[str, list[Pair]]:
    """Run `rounds` of all workloads, and up to `max_rounds` of those that look worse."""
    pairs: dict[str, list[Pair]] = {workload.name: [] for workload in workloads}
    for number in range(max(rounds, max_rounds)):
        due = [
            workload for workload in workloads if number < rounds or judge(pairs[workload.name]).looks_worse
        ]
        for workload, new_pairs in one_round(due):
            pairs[workload.name] += new_pairs
    return pairs


def report(results: Mapping[str, Sequence[Pair]], against: str) -> int:
    """Print the table, and return the exit status."""
    rows, failed = [], []
    for name, pairs in results.items():
        verdict = judge(pairs)
        rate, cpu_us = median(ours.rate for _, ours in pairs), median(ours.server_cpu_us for _, ours in pairs)
        figures = f"{rate:,.0f}", f"{verdict.rate_ratio:.2f}", f"{cpu_us:,.2f}", f"{verdict.cpu_ratio:.2f}"
        outcome = ", ".join(verdict.failures) or ("too noisy to tell" if verdict.looks_worse else "ok")
        rows.append([name, *figures, str(len(pairs)), outcome])
        if verdict.failures:
            failed.append(f"{name} ({outcome})")
    ratio = f"ratio to {against}"
    print_table(["workload", "messages/s", ratio, "CPU µs per message", ratio, "turns", "verdict"], rows)
    if failed:
        progress(f"bench-check: worse than {against}: {'; '.join(failed)}")
    return 1 if failed else 0


def _build(commit: str) -> dict[str, str]:
    """Return the environment in which a server runs that commit."""
    # The cache needs the hash, because a branch moves.
    command = ["git", "-C", str(HERE), "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"]
    resolved = subprocess.run(command, capture_output=True, text=True)
    if resolved.returncode:
        raise BenchError(
            f"this clone has no commit {commit!r}; check the name, or run `git fetch --unshallow`"
        )
    progress(f"bench-check: building {commit}, which takes minutes the first time")
    return released.environment(resolved.stdout.strip(), optimized=True)


def measure(runner: Runner) -> int:
    options = runner.options
    if sys.platform != "linux":
        raise BenchError(
            "this needs Linux, because other systems do not tell the CPU time of another process"
        )
    workloads = list(runner.select({workload.name: workload for workload in WORKLOADS}).values())
    if any(workload.settings.servers > 1 for workload in workloads):
        _ = runner.go_load  # if Go is missing, fail before the long build of the other version
    one_round = partial(run_round, runner, _build(options.against))
    return report(run_rounds(workloads, one_round, options.rounds, options.most_rounds), options.against)


def main() -> int:
    parser = option_parser(__doc__)
    parser.add_argument("--against", default=released.LATEST, metavar="COMMIT", help="(%(default)s)")
    parser.add_argument("--rounds", type=positive, default=ROUNDS, help="of each workload (%(default)s)")
    parser.add_argument(
        "--most-rounds", type=positive, default=MAX_ROUNDS, help="of one that looks worse (%(default)s)"
    )
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
