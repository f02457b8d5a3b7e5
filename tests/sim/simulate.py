"""Runs the Raft core under simulated faults, and prints each violated invariant. `make sim` runs this.

The exit status is 1 if a run found a problem.
"""

from __future__ import annotations

import argparse
import sys

from raft_simulator.faults import PROFILES
from raft_simulator.seeds import SimulationTotals, runs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", metavar="N", type=int, default=0, help="the first seed (0)")
    parser.add_argument("--seeds", metavar="N", type=int, default=1, help="how many seeds to run (1)")
    parser.add_argument("--profile", choices=PROFILES, help="which faults to inject (all profiles in turn)")
    parser.add_argument("--trace", action="store_true", help="print all recorded events, also of good runs")
    options = parser.parse_args()
    total = SimulationTotals()
    for result in runs(options.seed, options.seeds, options.profile, trace=options.trace):
        total.add(result)
        if result.problem:
            print(result.report(None) if options.trace else result.report(), flush=True)
        elif options.trace:
            print(*result.trace, sep="\n", flush=True)
    print(total.text())
    return int(bool(total.problems))


if __name__ == "__main__":
    sys.exit(main())
