"""What `make bench` runs: the workloads of `liftbridge-bench`, real clients, and many partitions.

Each workload is a process of its own, so that none inherits anything from the one before. Where JetStream
can do the same it does, taking turns (`suite.py`, `real_clients.py`). The tables go to standard output,
everything that was measured goes to JSON files, and with `--plots` there are pictures.

    python benchmarks/run.py [--only publish --only e2e] [--share 0.1] [--plots build/plots]
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from command import Report, bench
from curves import draw_partitions
from suite import SECTIONS, Line, Section, outcomes, section_table
from tables import machine_line

SCRIPTS = ("clients", "partitions")
NAMES = (*(section.name for section in SECTIONS), *SCRIPTS)


def main() -> int:
    """Run the workloads; returns the exit status: 1 if one failed or lost messages."""
    options = _options()
    for directory in (options.data_dir, options.output.parent, options.plots):
        if directory is not None:
            directory.mkdir(parents=True, exist_ok=True)
    if options.plots is not None and importlib.util.find_spec("matplotlib") is None:
        print("--plots needs matplotlib: run `pip install '.[bench]'` in the repository", file=sys.stderr)
        return 1
    failed = False
    reports: list[Report] = []
    for section in SECTIONS:
        if section.name in options.only:
            failed |= _section(section, options, reports)
    options.output.write_text(json.dumps(reports, indent=2) + "\n")
    for name, run in zip(SCRIPTS, (_clients, _partitions), strict=True):
        if name in options.only:
            failed |= run(options)
    return int(failed)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Run all benchmarks and print their results as Markdown.")
    parser.add_argument("--only", choices=NAMES, action="append", help="only these sections (all)")
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument(
        "--repeat", type=int, default=5, help="runs; tables show the median and the spread (5)"
    )
    parser.add_argument(
        "--partitions", type=int, nargs="+", default=[100, 1000, 10_000], help="hundreds (100 1000 10000)"
    )
    parser.add_argument(
        "--data-dir", type=Path, default=Path("build"), help="where the servers' data is kept (build)"
    )
    parser.add_argument(
        "--output",
        type=Path,
        default=Path("build/bench.json"),
        help="all results of liftbridge-bench; those of other sections beside it (build/bench.json)",
    )
    parser.add_argument("--plots", type=Path, help="directory for plots; needs matplotlib")
    options = parser.parse_args()
    options.only = options.only or NAMES
    return options


def _section(section: Section, options: argparse.Namespace, reports: list[Report]) -> bool:
    """Run a section and print its table; returns whether something was wrong."""
    failed, here = False, []
    for number, line in enumerate(section.lines, 1):
        report, bad = bench(_arguments(section, number, line, options))
        failed |= bad
        if report is not None:
            if not reports:
                print(machine_line(report["machine"]), flush=True)
            reports.append(report)
            here += outcomes(section, line, report)
    if here:
        print(section_table(section, here), flush=True)
    return failed


def _arguments(section: Section, number: int, line: Line, options: argparse.Namespace) -> list[str]:
    arguments = [*line.arguments, "--messages", str(_share(options, line.messages))]
    arguments += ["--repeat", str(options.repeat), "--data-dir", str(options.data_dir)]
    if line.compared:
        arguments += ["--against", "jetstream"]
    if options.plots is not None:
        arguments += ["--plot", str(options.plots / f"{section.name}-{number}.png")]
    return arguments


def _clients(options: argparse.Namespace) -> bool:
    """Run the comparison with real clients, which prints its table itself."""
    arguments = ["--share", str(options.share), "--repeat", str(options.repeat)]
    arguments += [
        "--data-dir",
        str(options.data_dir),
        "--json",
        str(options.output.with_suffix(".clients.json")),
    ]
    return _script("real_clients.py", arguments)


def _partitions(options: argparse.Namespace) -> bool:
    """Run the curve over the number of partitions of a server, which prints its tables itself."""
    reports = {}
    for count in options.partitions:
        path = options.output.with_suffix(f".partitions-{count}.json")
        arguments = ["--partitions", str(count), "--idle", str(15.0 * min(1.0, options.share))]
        if _script("partitions.py", [*arguments, "--directory", str(options.data_dir), "--json", str(path)]):
            return True
        reports[count] = json.loads(path.read_text())
    if options.plots is not None:
        draw_partitions(options.plots / "partitions.png", reports)
    return False


def _script(name: str, arguments: Sequence[str]) -> bool:
    """Run a script beside this one; returns whether it failed."""
    print(f"{name} {shlex.join(arguments)}", file=sys.stderr, flush=True)
    return subprocess.run([sys.executable, str(Path(__file__).with_name(name)), *arguments]).returncode != 0


def _share(options: argparse.Namespace, count: int) -> int:
    return max(1, int(count * options.share))


if __name__ == "__main__":
    sys.exit(main())
