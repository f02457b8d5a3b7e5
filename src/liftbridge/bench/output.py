"""Writes results as text, JSON, CSV or a plot. The destinations are checked before the measurement starts."""

from __future__ import annotations

import argparse
import csv
import json
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TextIO

from liftbridge.bench import plot, report
from liftbridge.bench.errors import BenchError


def expanded_path(text: str) -> Path:
    """Return the path in an argument. Shells leave the `~` in `--csv=~/name` as it is."""
    return Path(os.path.expanduser(text))  # noqa: PTH111  # Path.expanduser raises for an unknown user


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    parser.add_argument(
        "--csv", metavar="FILE", help="write a line for each run, - for standard output instead of the text"
    )
    parser.add_argument(
        "--plot", type=expanded_path, metavar="FILE.png", help="draw the result; needs matplotlib"
    )


def check(options: argparse.Namespace) -> None:
    """Raise BenchError if the results cannot be written."""
    if options.json and options.csv == "-":
        raise BenchError("only one of --json and --csv - can write to standard output; give --csv a file")
    if options.plot is not None:
        plot.check(options.plot)
    for name in (options.csv if options.csv != "-" else None, options.plot):
        if name is not None and not expanded_path(str(name)).parent.is_dir():
            raise BenchError(f"{Path(name).parent} is not a directory; create it, or write elsewhere")


def write(
    options: argparse.Namespace, machine: Mapping[str, str], results: Sequence[report.WorkloadResult]
) -> None:
    """Write the results as the options say. Raises OSError."""
    if options.json:
        print(json.dumps(report.as_json(options.command, machine, results), indent=2))
    elif options.csv != "-":
        print(report.header(options.command, machine))
        for result in results:
            print("\n" + report.table(result))
        if compared := report.ratio_table(results):
            print("\n" + compared)
    if options.csv == "-":
        write_csv(sys.stdout, options.command, machine, results)
    elif options.csv is not None:
        with expanded_path(options.csv).open("w", newline="") as file:
            write_csv(file, options.command, machine, results)
    if options.plot is not None:
        plot.draw(options.plot, options.command, machine, results)


def write_csv(
    file: TextIO, command: str, machine: Mapping[str, str], results: Sequence[report.WorkloadResult]
) -> None:
    """Write a line for each run with its settings and all figures."""
    rows = [
        {
            "command": command,
            **{f"machine_{name}": text for name, text in machine.items()},
            **result.settings,
            **result.disk,
            "run": number,
            **run,
        }
        for result in results
        for number, run in enumerate(result.runs, 1)
    ]
    columns = list(dict.fromkeys(name for row in rows for name in row))
    writer = csv.DictWriter(file, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
