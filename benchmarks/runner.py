"""What all benchmarks share: their options, their servers, their turns and their tables.

A benchmark is a function that gets a `Runner`. All that it stores is below one temporary directory, which is
removed at the end. Tables go to standard output as Markdown, and progress and errors to standard error.

Exit status: 0 after a measurement, 1 if a figure is beyond its limit, and 2 if it could not be measured.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import TypeVar

import deployments
from deployments import Deployment, Settings

from liftbridge.bench import machine
from liftbridge.bench.common import positive
from liftbridge.bench.errors import BenchError

HERE = Path(__file__).resolve().parent

T = TypeVar("T")


def option_parser(
    doc: str, *, has_workloads: bool = True, has_size: bool = True, turns: int = 0
) -> argparse.ArgumentParser:
    """Return a parser for the common options. `turns` is the default of `--turns`, or 0 for no such flag."""
    parser = argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    if has_workloads:
        parser.add_argument("--only", action="append", help="workloads whose names contain this; repeatable")
    if turns:
        parser.add_argument("--turns", type=positive, default=turns, help="of each workload (%(default)s)")
    if has_size:
        parser.add_argument("--share", type=float, default=1.0, help="of the usual size, to try it out (1)")
    parser.add_argument("--data-dir", type=Path, default=Path("build"), help="for the servers' data (build)")
    return parser


class Runner:
    """The options of one run, and the temporary directory for its servers and programs."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.options = options
        self.directory = directory

    def select(self, workloads: Mapping[str, T]) -> dict[str, T]:
        """Return the workloads that `--only` chooses."""
        texts = self.options.only or [""]
        for text in texts:
            if not any(text in name for name in workloads):
                raise BenchError(f"--only {text!r} matches none of these workloads: {'; '.join(workloads)}")
        return {name: each for name, each in workloads.items() if any(text in name for text in texts)}

    def share(self, count: int) -> int:
        """Return the part of a count that `--share` asks for."""
        return max(1, int(count * self.options.share))

    @cached_property
    def go_load(self) -> str:
        """The path of the load program for Go, which is built at the first use."""
        if shutil.which("go") is None:
            raise BenchError("these workloads need Go; install it, or choose others with --only")
        program = str(self.directory / "go_load")
        subprocess.run(["go", "build", "-buildvcs=false", "-o", program], cwd=HERE / "go_load", check=True)
        return program

    @cached_property
    def secrets(self) -> Path:
        """The directory with the certificates, token and policy of secured deployments."""
        deployments.make_secrets(self.directory)
        return self.directory

    @contextmanager
    def deploy(
        self, system: str, settings: Settings, *, parent: Path | None = None, python: str = sys.executable
    ) -> Iterator[Deployment]:
        """Run new servers during the block. Their data is below `parent`, or else below `--data-dir`."""
        secrets = self.secrets if settings.secured else self.directory
        with (
            tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=parent or self.directory) as home,
            deployments.deploy(system, settings, Path(home), secrets, python) as deployment,
        ):
            yield deployment


def run(parser: argparse.ArgumentParser, measure: Callable[[Runner], int | None]) -> int:
    """Describe the machine, run a benchmark, and return the exit status. `measure` may return its own."""
    options, name = parser.parse_args(), Path(parser.prog).stem
    facts = ", ".join(f"{key} {value}" for key, value in machine.describe().items())
    print(f"{name}: {facts}\n", flush=True)
    options.data_dir.mkdir(parents=True, exist_ok=True)
    try:
        with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as directory:
            return measure(Runner(options, Path(directory).resolve())) or 0
    except (BenchError, subprocess.CalledProcessError) as error:
        progress(f"{name}: {error}")
        return 2


def take_turns(
    runs: Mapping[str, Callable[[], T]], turns: int, *, sync: bool = False, alternate: bool = False
) -> dict[str, list[T]]:
    """Call each function once in each turn, and return the results by the function's name.

    The speed of a shared machine changes within seconds, so only results of the same turn are comparable.

    Args:
        sync: write the page cache to disk before each call, so that no system pays for another's writes.
        alternate: reverse the order in every second turn, so that a trend favours no system.
    """
    results: dict[str, list[T]] = {name: [] for name in runs}
    for turn in range(turns):
        for name in reversed(runs) if alternate and turn % 2 else runs:
            if sync:
                os.sync()
            results[name].append(runs[name]())
    return results


def print_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table whose first column has names and the others figures, each row as soon as it is known."""

    def print_row(cells: Sequence[str]) -> None:
        print(f"| {' | '.join(cells)} |", flush=True)

    print_row(head)
    print_row(["---", *["---:"] * (len(head) - 1)])
    for row in rows:
        print_row(row)
    print(flush=True)


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
