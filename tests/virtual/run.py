"""Runs one scenario with one or many seeds. A failed test prints the command that repeats it.

    tests/python tests/virtual/run.py test_virtual_failover.py::test_leader_is_killed leader=other --seeds 1-9

The exit status is 1 if any run fails.
"""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import asdict
from pathlib import Path

from virtual_cluster.runner import execute, prepare_process
from virtual_cluster.runs import Run, seed_range


def serve() -> int:
    """Execute the run on each line of the input, and print its result."""
    for line in sys.stdin:
        print(json.dumps(asdict(execute(Run(**json.loads(line))))), flush=True)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("scenario", nargs="?", metavar="FILE::TEST")
    parser.add_argument("arguments", nargs="*", metavar="NAME=VALUE", help="the parameters of the test")
    parser.add_argument("--seeds", type=seed_range, default="1", help="a seed, or a range such as 1-20")
    parser.add_argument("--log", action="store_true", help="also print the log of runs that pass")
    parser.add_argument("--brief", action="store_true", help="print no log, and one line of each failure")
    parser.add_argument("--serve", action="store_true", help="take runs from pytest")
    options = parser.parse_args()
    if not options.serve and "::" not in (options.scenario or ""):
        parser.error("name a scenario as FILE::TEST")
    prepare_process()
    if options.serve:
        return serve()
    file, name = options.scenario.split("::")
    arguments = dict(argument.split("=", 1) for argument in options.arguments)
    failed = False
    for seed in options.seeds:
        result = execute(run := Run(Path(file).stem, name, arguments, seed))
        if result.failure and not options.brief:
            print(result.report(run))
        elif options.log:
            print(*result.log, sep="\n")
        print(f"seed {seed}: {result.summary}", flush=True)
        failed |= bool(result.failure)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
