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

import argparse
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

import deployments
from command import bench
from deployments import Deployment, Settings
from real_clients import HERE, ONE, ONE_DEFAULT, PYTHON_LOAD, THREE_DEFAULT, Load, build_go_load, connected
from tables import machine_line, table
from throughput import PRODUCER_WINDOW, PRODUCERS

from liftbridge.bench import machine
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


@dataclass(frozen=True)
class Turn:
    rate: float
    cpu_us: float  # per message


Pair = tuple[Turn, Turn]  # neighbouring turns of the other version and of this checkout
Run = Callable[[], Turn]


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
    costs = [ours.cpu_us / other.cpu_us for other, ours in pairs]
    failures = []
    if median(rates) < MIN_RATE_RATIO and sum(ratio < 1 for ratio in rates) >= AGREEMENT * len(pairs):
        failures.append("lower rate")
    if median(costs) > MAX_CPU_RATIO and sum(ratio > 1 for ratio in costs) >= AGREEMENT * len(pairs):
        failures.append("more CPU time")
    return Verdict(median(rates), median(costs), tuple(failures))


@dataclass(frozen=True)
class Workload:
    """A load whose turn takes about half a second.

    `connect` gets the servers, the number of messages, and the directory with secrets and built programs.
    """

    name: str
    settings: Settings
    messages: int
    connect: Callable[[Deployment, int, Path], AbstractContextManager[Run]]


@contextmanager
def _bench(arguments: str, servers: Deployment, messages: int, tools: Path) -> Iterator[Run]:
    """A command of `liftbridge-bench`, for a single server."""
    flags = ["--messages", str(messages), "--repeat", "1", "--nats", servers.nats[0].address]
    flags += ["--server", servers.address, "--server-pid", str(servers.servers[0].pid)]

    def run() -> Turn:
        report, failed = bench([*arguments.split(), *flags])
        if report is None or failed:
            raise BenchError("liftbridge-bench has failed; its error is printed above")
        (figures,) = report["results"][0]["runs"]
        return Turn(figures["messages_per_second"], figures["server_cpu_us_per_message"])

    yield run


@contextmanager
def _program(
    servers: Deployment, command: Sequence[str], load: Load, flags: dict[str, object]
) -> Iterator[Run]:
    with connected(servers, command, load, flags | {"replicas": len(servers.servers)}) as measure:

        def run() -> Turn:
            result = measure()
            return Turn(result.rate, result.cpu_us - result.nats_cpu_us)

        yield run


def _python_clients(
    servers: Deployment, messages: int, tools: Path, *, streams: int = 1, secured: bool = False
) -> AbstractContextManager[Run]:
    """Sixteen clients that wait for each ack."""
    load = Load("wait", max(16, messages), clients=16, streams=streams)
    flags: dict[str, object] = {"secrets": tools} if secured else {}
    return _program(servers, PYTHON_LOAD, load, flags | {"system": "liftbridge"})


def _events(
    servers: Deployment, messages: int, tools: Path, *, partitions: int, groups: int = 0
) -> AbstractContextManager[Run]:
    """The keyed pipeline of `throughput.py`, with a reader of all partitions or a member of each group."""
    flags = {"system": "batches", "prefix": f"events-{partitions}-{groups}-", "window": PRODUCER_WINDOW}
    flags |= {"partitions": partitions, "groups": groups}
    load = Load("events", messages, clients=PRODUCERS)
    return _program(servers, [str(tools / "go_load"), "--delete"], load, flags)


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
    settings: Settings, other: Mapping[str, str], tools: Path
) -> Iterator[tuple[Deployment, Deployment]]:
    """Run the servers of the other version, which has this environment, and those of this checkout."""
    with ExitStack() as stack:
        parent = tools
        if settings.servers == 1:
            stack.enter_context(_one_processor())
            parent = MEMORY if MEMORY.is_dir() else tools

        def start(settings: Settings) -> Deployment:
            home = stack.enter_context(tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=parent))
            return stack.enter_context(deployments.liftbridge(settings, Path(home), tools, sys.executable))

        yield start(replace(settings, environment=lambda _: other)), start(settings)


def run_round(
    other: Mapping[str, str], tools: Path, workloads: Sequence[Workload]
) -> Iterator[tuple[Workload, list[Pair]]]:
    """Yield two pairs for each workload. Each version goes first once, so that a trend favours neither."""
    for settings, group in itertools.groupby(workloads, lambda workload: workload.settings):
        with _both_versions(settings, other, tools) as versions:
            for workload in group:
                print(f"bench-check: {workload.name}", file=sys.stderr, flush=True)
                with ExitStack() as stack:
                    theirs, ours = (
                        stack.enter_context(workload.connect(servers, workload.messages, tools))
                        for servers in versions
                    )
                    turns = [run() for run in (theirs, ours, ours, theirs)]
                yield workload, [(turns[0], turns[1]), (turns[3], turns[2])]


def measure(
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
        rate, cpu_us = median(ours.rate for _, ours in pairs), median(ours.cpu_us for _, ours in pairs)
        figures = f"{rate:,.0f}", f"{verdict.rate_ratio:.2f}", f"{cpu_us:,.2f}", f"{verdict.cpu_ratio:.2f}"
        outcome = ", ".join(verdict.failures) or ("too noisy to tell" if verdict.looks_worse else "ok")
        rows.append([name, *figures, str(len(pairs)), outcome])
        if verdict.failures:
            failed.append(f"{name} ({outcome})")
    ratio = f"ratio to {against}"
    print(table(["workload", "messages/s", ratio, "CPU µs per message", ratio, "turns", "verdict"], rows))
    if failed:
        print(f"bench-check: worse than {against}: {'; '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def prepare_tools(workloads: Sequence[Workload], tools: Path) -> None:
    """Make the secrets and build the load program that these workloads need."""
    if any(workload.settings.secured for workload in workloads):
        deployments.make_secrets(tools)
    if any(workload.settings.servers > 1 for workload in workloads):
        if shutil.which("go") is None:
            raise BenchError("the workloads with replicas need Go; install it, or choose others with --only")
        build_go_load(tools)


def _build(commit: str) -> dict[str, str]:
    """Return the environment in which a server runs that commit."""
    # The cache needs the hash, because a branch moves.
    command = ["git", "-C", str(HERE), "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"]
    resolved = subprocess.run(command, capture_output=True, text=True)
    if resolved.returncode:
        raise BenchError(
            f"this clone has no commit {commit!r}; check the name, or run `git fetch --unshallow`"
        )
    print(f"bench-check: building {commit}, which takes minutes the first time", file=sys.stderr, flush=True)
    return released.environment(resolved.stdout.strip(), optimized=True)


def _parse() -> argparse.Namespace:
    names = [workload.name for workload in WORKLOADS]
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--against", default=released.LATEST, metavar="COMMIT", help="(%(default)s)")
    parser.add_argument("--only", choices=names, action="append", help="only this workload; repeatable")
    parser.add_argument("--rounds", type=positive, default=ROUNDS, help="of each workload (%(default)s)")
    parser.add_argument(
        "--most-rounds", type=positive, default=MAX_ROUNDS, help="of one that looks worse (%(default)s)"
    )
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument("--data-dir", type=Path, help="where three servers keep their data (a temporary one)")
    options = parser.parse_args()
    if sys.platform != "linux":
        parser.error("this needs Linux, because other systems do not tell the CPU time of another process")
    return options


def main() -> int:
    options, facts = _parse(), machine.describe()
    workloads = [
        replace(workload, messages=max(1, int(workload.messages * options.share)))
        for workload in WORKLOADS
        if not options.only or workload.name in options.only
    ]
    try:
        with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as directory:
            tools = Path(directory).resolve()
            prepare_tools(workloads, tools)
            one_round = partial(run_round, _build(options.against), tools)
            results = measure(workloads, one_round, options.rounds, options.most_rounds)
    except (BenchError, subprocess.CalledProcessError, SystemExit) as error:  # a failed load program exits
        print(f"bench-check: {error}", file=sys.stderr)
        return 2
    print(machine_line(facts))
    return report(results, options.against)


if __name__ == "__main__":
    sys.exit(main())
