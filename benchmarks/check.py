"""What a message costs the server, against a baseline: `make bench-check`; `make bench-baseline` writes it.

`make bench-check AGAINST=COMMIT` builds that commit and runs it in turns with this one. It needs no baseline.
Each run is compared with the one beside it, and the median of these ratios counts, because the speed of the
machine may change meanwhile. The best runs can differ by a fifth then.

A few fixed workloads are run several times, in turns, and each is compared with benchmarks/baseline.json by
the server's CPU time for a message. What makes that hold on a machine that others use as well:

- CPU time and not the clock on the wall: waiting for others is not counted.
- The best of many runs on both sides: what disturbs a run adds to its CPU time, by cold caches and a busy
  other half of the core, and the best one had the least of it. A workload that looks too dear is run again,
  up to `MOST_ROUNDS`, before it is called so.
- One processor for the server, its NATS server and the load: they alternate instead of waking each other
  across processors, so that how much meets in a read does not depend on who else runs where.
- Large windows: how many messages a read brings decides what each costs, and these fill every read.
- Data in memory, where there is /dev/shm: the file system of the disk is not the server.
- A baseline for each kind of machine: the file has one for each CPU, number of CPUs and Python on which it
  was written, and what is written replaces that of its own kind.
- A reference (`reference.py`) measured between the runs. On a machine of the baseline's kind it can only
  excuse, by a machine that was slow all the time. On one that has no baseline the latest of another kind is
  multiplied by what the reference takes here over what it took there; that is an estimate, and the output
  says so.

Exit status: 0 nothing is dearer, 1 something is by more than the tolerance, 2 it could not be measured.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NoReturn

import deployments
import reference
from command import bench
from deployments import Settings, make_secrets
from real_clients import PYTHON_LOAD, THREE_DEFAULT, Load, prepared
from tables import machine_line, table

from liftbridge.bench import machine

BASELINE = Path(__file__).with_name("baseline.json")
FORMAT = 2
TOLERANCE_PERCENT = 10.0
# Each round has servers of its own: what they find in memory and where differs, and so does their speed.
ROUNDS = 6
MOST_ROUNDS = 18
REPEAT = 2
SAME = ("cpu", "python")
FIGURE = "server_cpu_us_per_message"
MEMORY = Path("/dev/shm")


@dataclass(frozen=True)
class Workload:
    """What is run, and with how many messages: so many that a run takes some tenths of a second of CPU."""

    name: str
    messages: int
    arguments: tuple[str, ...]

    def costs(self, directory: Path, repeat: int, python: str) -> list[float]:
        """Run it on the server of an interpreter. Returns the CPU time per message of each run, in us."""
        return self._figures(FIGURE, ["--data-dir", str(directory)], repeat, python)

    def _figures(self, figure: str, flags: Sequence[str], repeat: int, python: str) -> list[float]:
        arguments = [*self.arguments, "--messages", str(self.messages), "--repeat", str(repeat)]
        report, failed = bench([*arguments, *flags], python)
        if report is None or failed:
            _give_up(f"{self.name} could not be measured; what went wrong is printed above")
        (result,) = report["results"]
        runs = [run[figure] for run in result["runs"]]
        if None in runs:
            _give_up("this system does not tell the CPU time of another process")
        return runs


class ClientWorkload(Workload):
    """Sixteen Python clients that wait for each ack. The arguments are `open` or `secured`, and the number of
    streams. The cost includes that of the NATS server."""

    def costs(self, directory: Path, repeat: int, python: str) -> list[float]:
        security, streams = self.arguments
        if not (directory / "token").exists():
            make_secrets(directory)
        load = Load("wait", max(16, self.messages), clients=16, streams=int(streams))
        settings = Settings(secured=security == "secured")
        with prepared("liftbridge", PYTHON_LOAD, load, settings, directory, python) as run:
            return [run().cpu_us]


class ClusterWorkload(Workload):
    """A workload on three servers that sync. The cost is that of all servers, including the NATS server.

    The load is always this version's, because earlier ones lack its flags.
    """

    def costs(self, directory: Path, repeat: int, python: str) -> list[float]:
        with (
            tempfile.TemporaryDirectory(dir=directory) as home,
            deployments.liftbridge(THREE_DEFAULT, Path(home), directory, python) as cluster,
        ):
            flags = ["--nats-pid", str(cluster.nats[0].pid)]
            for server in cluster.servers:
                flags += ["--server", server.address, "--server-pid", str(server.pid)]
            return self._figures("all_cpu_us_per_message", flags, repeat, sys.executable)


EVENTS = ("--partitions", "12", "--keys", "100000", "--header", "region=eu-west", "--ack-policy", "all")
THREE_REPLICAS = ("mixed", "--replicas", "3", "--publishers", "4", "--subscribers", "1", "--window", "5000")
PIPELINED = ("--window", "16384", "--size", "256")
WORKLOADS = (
    Workload("ingest, never", 1_000_000, ("ingest", "--sync", "never", "--no-ceiling")),
    Workload("publish over NATS, never", 500_000, ("publish", "--sync", "never", *PIPELINED)),
    Workload("publish over NATS, always", 500_000, ("publish", "--sync", "always", *PIPELINED)),
    Workload("PublishAsync, never", 250_000, ("publish", "--via", "grpc", "--sync", "never", *PIPELINED)),
    Workload("Publish, never", 4_000, ("publish", "--via", "grpc", "--sync", "never", "--window", "1")),
    Workload("subscribe, replay", 1_500_000, ("subscribe",)),
    ClusterWorkload("events, 3 replicas, 12 partitions", 60_000, (*THREE_REPLICAS, *EVENTS)),
    ClientWorkload("Python client, TLS, tokens and quotas", 6_400, ("secured", "1")),
    ClientWorkload("Python client, 200 streams", 6_400, ("open", "200")),
)


class Measurement:
    """Server CPU us for a message, of all runs of each workload so far, and the reference between them.

    From here on this process, and what it starts, has one processor.
    """

    def __init__(self, directory: Path, repeat: int, python: str = sys.executable) -> None:
        self.facts = machine.describe()
        if hasattr(os, "sched_setaffinity"):
            os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
        self.runs: dict[str, list[float]] = {}
        self.reference = reference.measure(directory)
        self._directory = directory
        self._repeat = repeat
        self._python = python

    def once(self, workload: Workload) -> None:
        """Run a workload, with a server of its own. Raises SystemExit if that fails."""
        runs = workload.costs(self._directory, self._repeat, self._python)
        self.runs.setdefault(workload.name, []).extend(runs)
        now = reference.measure(self._directory)
        self.reference = {part: min(ms, now[part]) for part, ms in self.reference.items()}


def scale(
    baseline: Mapping[str, Any], facts: Mapping[str, str], now: Mapping[str, float]
) -> tuple[float, str]:
    """Return what a baseline is to be multiplied by here, and why.

    Args:
        baseline: as it was written.
        facts: this machine.
        now: the reference here, the best of all.
    """
    ratio = sum(now.values()) / sum(baseline["reference_ms"].values())
    other = _other_kind(baseline, facts)
    if other:
        there = ", ".join(baseline["machine"][name] for name in other)
        return ratio, (
            f"The baseline is of another machine ({there}): multiplied by {ratio:.2f}, what the reference "
            "work takes here over what it took there. That is an estimate; `make bench-baseline` at the "
            "commit to compare with writes a baseline of this machine."
        )
    if ratio > 1.0:
        return (
            ratio,
            f"The reference work took {ratio:.2f} times what it did for the baseline, which excuses as much.",
        )
    return (
        1.0,
        f"The reference work took {ratio:.2f} times what it did for the baseline; nothing is multiplied.",
    )


def dearer(runs: Sequence[float], before: float) -> float:
    """Return by how many percent the best run is above what it is compared with, negative below."""
    return (min(runs) / before - 1.0) * 100.0


def dearer_in_turns(runs: Sequence[float], others: Sequence[float]) -> float:
    """Return by how many percent the runs are above those beside them, by the median of the ratios."""
    return (statistics.median(run / other for run, other in zip(runs, others, strict=True)) - 1.0) * 100.0


def compare(options: argparse.Namespace, chosen: Sequence[Workload], measurement: Measurement) -> int:
    """Compare with the baseline; returns the exit status."""
    baseline = load(options.baseline, chosen, measurement.facts)
    for workload in chosen:
        if workload.name not in baseline["workloads"]:
            print(
                f"bench-check: skipping {workload.name!r}, which has no baseline: make bench-baseline",
                file=sys.stderr,
            )
    chosen = [workload for workload in chosen if workload.name in baseline["workloads"]]

    def before(workload: Workload) -> float:
        factor, _ = scale(baseline, measurement.facts, measurement.reference)
        return float(baseline["workloads"][workload.name]["best_us"]) * factor

    def percent(workload: Workload) -> float:
        return dearer(measurement.runs[workload.name], before(workload))

    run_rounds(options, chosen, [measurement], percent)
    _, why = scale(baseline, measurement.facts, measurement.reference)
    return report(options, chosen, measurement, before, percent, why)


def compare_in_turns(
    options: argparse.Namespace, chosen: Sequence[Workload], measurement: Measurement, other: Measurement
) -> int:
    """Compare with another installation, which runs in turns with this one; returns the exit status."""

    def before(workload: Workload) -> float:
        return min(other.runs[workload.name])

    def percent(workload: Workload) -> float:
        return dearer_in_turns(measurement.runs[workload.name], other.runs[workload.name])

    run_rounds(options, chosen, [other, measurement], percent)
    how = f"The baseline ran in turns with it: {options.against}. Percent: the median of each run against it."
    return report(options, chosen, measurement, before, percent, how)


def run_rounds(
    options: argparse.Namespace,
    chosen: Sequence[Workload],
    measurements: Sequence[Measurement],
    percent: Callable[[Workload], float],
) -> None:
    """Run every workload in turns, and what looks too dear more often.

    Args:
        options: how many rounds, and how much is too dear.
        chosen: the workloads.
        measurements: what runs in turns. The order changes from round to round.
        percent: by how much a workload is dearer.
    """
    suspects = list(chosen)
    for number in range(options.most_rounds):
        if number >= options.rounds:
            suspects = [each for each in chosen if percent(each) > options.tolerance]
        for workload in suspects:
            for measurement in measurements if number % 2 else reversed(measurements):
                measurement.once(workload)


def report(
    options: argparse.Namespace,
    chosen: Sequence[Workload],
    measurement: Measurement,
    before: Callable[[Workload], float],
    percent: Callable[[Workload], float],
    how: str,
) -> int:
    """Print the table; returns the exit status."""
    print(machine_line(measurement.facts) + "\n" + how + "\n")
    rows, bad = [], []
    for workload in chosen:
        runs = measurement.runs[workload.name]
        more = percent(workload)
        if more > options.tolerance:
            bad.append(workload.name)
        rows.append(
            [
                workload.name,
                f"{before(workload):,.3f}",
                f"{min(runs):,.3f}",
                f"{statistics.median(runs):,.3f}",
                str(len(runs)),
                f"{more:+.1f} %",
                "dearer" if more > options.tolerance else "ok",
            ]
        )
    head = ["server CPU us/message", "baseline", "best", "median", "runs", "against baseline", ""]
    print(table(head, rows))
    if bad:
        print(
            f"More than {options.tolerance:g} % dearer than the baseline: {', '.join(bad)}", file=sys.stderr
        )
    return int(bool(bad))


def write(options: argparse.Namespace, chosen: Sequence[Workload], measurement: Measurement) -> int:
    """Measure, and write the baseline; returns the exit status."""
    others = [each for each in _read(options.baseline) if _other_kind(each, measurement.facts)]
    for _ in range(2 * options.rounds):
        for workload in chosen:
            measurement.once(workload)
    facts = measurement.facts
    baseline = {
        "machine": facts,
        "reference_ms": measurement.reference,
        "workloads": {
            workload.name: {
                "arguments": list(workload.arguments),
                "messages": workload.messages,
                "best_us": min(measurement.runs[workload.name]),
                "median_us": statistics.median(measurement.runs[workload.name]),
                "runs": len(measurement.runs[workload.name]),
            }
            for workload in chosen
        },
    }
    baselines = {"format": FORMAT, "baselines": [*others, baseline]}
    options.baseline.write_text(json.dumps(baselines, indent=2) + "\n")
    print(machine_line(facts) + f"\nwritten to {options.baseline}")
    return 0


def load(path: Path, chosen: Sequence[Workload], facts: Mapping[str, str]) -> dict[str, Any]:
    """Read the baseline of this kind of machine, or the latest if there is none.

    Raises SystemExit if it has none of these workloads, or one of them with other arguments.
    """
    baselines = _read(path)
    if not baselines:
        _give_up(f"there is no baseline to compare with in {path}; write one: make bench-baseline")
    alike = [each for each in baselines if not _other_kind(each, facts)]
    baseline = (alike or baselines)[-1]
    known = [workload for workload in chosen if workload.name in baseline["workloads"]]
    for workload in known or chosen:
        before = baseline["workloads"].get(workload.name)
        if before is None or (before["arguments"], before["messages"]) != (
            list(workload.arguments),
            workload.messages,
        ):
            _give_up(
                f"{path} was measured with another {workload.name!r}; write it anew: make bench-baseline"
            )
    return baseline


def _read(path: Path) -> list[dict[str, Any]]:
    """The baselines in a file, the latest last; none without a file. Raises SystemExit for anything else."""
    if not path.exists():
        return []
    try:
        content = json.loads(path.read_text())
    except (OSError, ValueError) as error:
        _give_up(f"{path} cannot be read ({error}); remove it, and write it anew: make bench-baseline")
    if content.get("format") != FORMAT:
        _give_up(f"{path} has another format; remove it, and write it anew: make bench-baseline")
    return list(content["baselines"])


def _other_kind(baseline: Mapping[str, Any], facts: Mapping[str, str]) -> list[str]:
    """In what the machine of a baseline is of another kind than this one; nothing if it is not."""
    return [name for name in SAME if baseline["machine"][name] != facts[name]]


def _give_up(reason: str) -> NoReturn:
    print(f"bench-check: {reason}", file=sys.stderr)
    raise SystemExit(2)


def main() -> int:
    """Run the command line; returns the exit status."""
    names = [workload.name for workload in WORKLOADS]
    parser = argparse.ArgumentParser(description="Compare what a message costs the server with a baseline.")
    parser.add_argument("--write", action="store_true", help="write the baseline, with twice as many rounds")
    parser.add_argument("--baseline", type=Path, default=BASELINE, help=f"({BASELINE.name} beside this file)")
    parser.add_argument(
        "--against",
        type=os.path.abspath,  # servers start in other directories; resolving links would leave the venv
        metavar="PYTHON",
        help="run the liftbridge of this interpreter in turns, and compare with it instead of the baseline",
    )
    parser.add_argument("--only", choices=names, action="append", help="only this workload")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"rounds at least ({ROUNDS})")
    parser.add_argument(
        "--most-rounds", type=int, default=MOST_ROUNDS, help=f"of what looks too dear ({MOST_ROUNDS})"
    )
    parser.add_argument("--repeat", type=int, default=REPEAT, help=f"runs in a round ({REPEAT})")
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument(
        "--tolerance", type=float, default=TOLERANCE_PERCENT, help=f"percent ({TOLERANCE_PERCENT:g})"
    )
    parser.add_argument(
        "--data-dir", type=Path, help=f"where the data is kept ({MEMORY}, or a temporary one)"
    )
    options = parser.parse_args()
    chosen = [
        replace(workload, messages=max(1, int(workload.messages * options.share)))
        for workload in WORKLOADS
        if not options.only or workload.name in options.only
    ]
    parent = options.data_dir or (MEMORY if MEMORY.is_dir() else None)
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=parent) as directory:
        measurement = Measurement(Path(directory), options.repeat)
        if options.against:
            other = Measurement(Path(directory), options.repeat, options.against)
            return compare_in_turns(options, chosen, measurement, other)
        return (write if options.write else compare)(options, chosen, measurement)


if __name__ == "__main__":
    sys.exit(main())
