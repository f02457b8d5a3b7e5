"""Runs the matrix of test_virtual_matrix.py: every single fault against every role, and then pairs.

The pairs come in an order that the seed chooses, so a run with a time limit is a random sample. Each run has
its own seed. A failure is printed with the command that repeats it, and its log is kept in build/virtual.
The exit status is 1 if any run fails.
"""

from __future__ import annotations

import argparse
import importlib
import os
import random
import re
import sys
from pathlib import Path

from virtual_cluster.runner import execute, prepare_process
from virtual_cluster.runs import Run

MODULE = "test_virtual_matrix"
LOGS = Path(__file__).parents[2] / "build" / "virtual"


def planned_runs(seed: int) -> list[Run]:
    module, choices = importlib.import_module(MODULE), random.Random(seed)
    pairs = module.pair_cases()
    choices.shuffle(pairs)
    cases = [("test_one_fault", case) for case in module.single_cases()]
    cases += [("test_two_faults", case) for case in pairs]
    return [Run(MODULE, name, arguments, choices.randrange(10**6)) for name, arguments in cases]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--minutes", type=float, default=0, help="start no run after this time; 0 for no limit"
    )
    parser.add_argument(
        "--only", default="", help="a regular expression that the command of a run must match"
    )
    parser.add_argument("--failures", type=int, default=20, help="stop after this many failed runs")
    options = parser.parse_args()
    prepare_process()
    began = os.times().elapsed  # the clocks of the module `time` are virtual here
    runs = [run for run in planned_runs(options.seed) if re.search(options.only, str(run))]
    done = failed = 0
    for run in runs:
        if failed == options.failures or 0 < options.minutes * 60 < os.times().elapsed - began:
            break
        result = execute(run)
        done += 1
        print(f"{' '.join(run.arguments.values())}: {result.summary}", flush=True)
        if result.failure:
            failed += 1
            LOGS.mkdir(parents=True, exist_ok=True)
            path = LOGS / f"{'_'.join(run.arguments.values())}_{run.seed}.log"
            path.write_text(result.report(run) + "\n")
            print(f"    {run.command}", flush=True)
    print(f"{done} of {len(runs)} runs, {failed} failed" + (f"; their logs are in {LOGS}" if failed else ""))
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
