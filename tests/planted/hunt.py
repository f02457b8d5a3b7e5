"""Plants bugs in the real code, one at a time, and reports whether and how fast each is found.

The exit status is 1 if a bug is not found.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

from acked_messages import ACKED_MESSAGES
from elections import ELECTIONS
from follower_reads import FOLLOWER_READS
from keyed_streams import KEYED_STREAMS
from ordered_queues import ORDERED_QUEUES
from planted_bug import ROOT, Bug, built
from publish_lanes import PUBLISH_LANES
from repeated_messages import REPEATED_MESSAGES
from reverted_fixes import REVERTED_FIXES
from write_ahead import WRITE_AHEAD

BUGS = {
    bug.name: bug
    for bug in (
        *REPEATED_MESSAGES,
        *REVERTED_FIXES,
        *KEYED_STREAMS,
        *ORDERED_QUEUES,
        *PUBLISH_LANES,
        *FOLLOWER_READS,
        *WRITE_AHEAD,
        *ACKED_MESSAGES,
        *ELECTIONS,
    )
}
FAILED_TESTS, FAILED_RUNS = 1, 3  # the exit statuses with which pytest and the search report a finding


def hunt(bug: Bug, build: Path, search_options: list[str]) -> bool:
    if bug.tests:
        command = ["-m", "pytest", "--exitfirst", "--tb=line", *bug.tests]
        found = FAILED_TESTS
    else:
        command = ["tests/virtual/search.py", "all", "--failures", "1", "--quiet", *search_options]
        found = FAILED_RUNS
    with bug.planted(build) as environment:
        before = _cpu_seconds()
        status = subprocess.run([sys.executable, *command], cwd=ROOT, env=environment).returncode
        seconds = _cpu_seconds() - before
    verdict = {0: "NOT FOUND", found: "found"}.get(status, f"NOT TESTED (exit status {status})")
    print(f"{bug.name}: {verdict} after {seconds:.0f} CPU seconds\n", flush=True)
    return status == found


def _cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bugs", nargs="*", metavar="BUG", help=f"default: all of {', '.join(BUGS)}")
    parser.add_argument("--minutes", default="60", help="the CPU time for which to search for each bug")
    parser.add_argument("--workers", default="1", help="how many runs of the search execute at once")
    parser.add_argument("--only", default="", help="a regular expression that selects runs of the search")
    options = parser.parse_args()
    if unknown := set(options.bugs) - set(BUGS):
        parser.error(f"there is no bug named {', '.join(sorted(unknown))}; --help lists them")
    search_options = ["--minutes", options.minutes, "--workers", options.workers, "--only", options.only]
    bugs = [BUGS[name] for name in options.bugs or BUGS]
    with built(bugs) as build:
        missed = [bug.name for bug in bugs if not hunt(bug, build, search_options)]
    print(f"not found: {', '.join(missed)}" if missed else "every bug was found")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
