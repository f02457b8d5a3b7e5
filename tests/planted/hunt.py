"""Plants bugs in the real code, one at a time, and reports whether and how fast each is found.

The exit status is 1 if a bug is not found.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from acked_messages import ACKED_MESSAGES
from elections import ELECTIONS
from failovers import FAILOVERS
from follower_reads import FOLLOWER_READS
from keyed_streams import KEYED_STREAMS
from nats_copies import NATS_COPIES
from ordered_queues import ORDERED_QUEUES
from planted_bug import ROOT, Bug, built
from publish_lanes import PUBLISH_LANES
from queue_failovers import QUEUE_FAILOVERS
from repeated_messages import REPEATED_MESSAGES
from replication import REPLICATION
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
        *REPLICATION,
        *FAILOVERS,
        *QUEUE_FAILOVERS,
        *NATS_COPIES,
    )
}


def hunt(bug: Bug, build: Path, search_options: list[str], *, verbose: bool) -> bool:
    """Print one line that says whether a bug is found, and by which failure."""
    # The exit status alone would not tell a finding from a bug that keeps the program from starting.
    if bug.run:
        command = ["tests/virtual/run.py", *shlex.split(bug.run)]
        finding = r"^seed \d+: FAILED: (.*) \(\d+ virtual s"
    elif bug.tests:
        command = ["-m", "pytest", "--exitfirst", "--tb=short", *bug.tests]
        finding = r"^FAILED (.*)"
    else:
        command = ["tests/virtual/search.py", "all", "--failures", "1", "--quiet", *search_options]
        finding = r"^(.*\n    repeat: .*)"
    with bug.planted(build) as environment:
        before = _cpu_seconds()
        done = subprocess.run(
            [sys.executable, *command], cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True
        )
        seconds = _cpu_seconds() - before
    found = re.search(finding, done.stdout, re.MULTILINE)
    if verbose or (done.returncode and not found):
        print(done.stdout)
    if found:
        verdict = f"found: {' '.join(found[1].split())}"
    else:
        verdict = f"NOT TESTED: exit status {done.returncode}" if done.returncode else "NOT FOUND"
    print(f"{bug.name} ({seconds:.0f} CPU s): {verdict}", flush=True)
    return bool(found)


def _cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bugs", nargs="*", metavar="BUG", help=f"default: all of {', '.join(BUGS)}")
    parser.add_argument("--minutes", default="60", help="the CPU time for which to search for each bug")
    parser.add_argument("--workers", default="1", help="how many runs of the search execute at once")
    parser.add_argument("--only", default="", help="a regular expression that selects runs of the search")
    parser.add_argument("--verbose", action="store_true", help="also print the output of the tests")
    parser.add_argument("--search", action="store_true", help="use the search instead of the named tests")
    options = parser.parse_args()
    if unknown := set(options.bugs) - set(BUGS):
        parser.error(f"there is no bug named {', '.join(sorted(unknown))}; --help lists them")
    search_options = ["--minutes", options.minutes, "--workers", options.workers, "--only", options.only]
    bugs = [BUGS[name] for name in options.bugs or BUGS]
    if options.search:
        bugs = [replace(bug, tests=(), run="") for bug in bugs]
    with built(bugs) as build:
        missed = [bug.name for bug in bugs if not hunt(bug, build, search_options, verbose=options.verbose)]
    print(
        f"{len(bugs) - len(missed)} of {len(bugs)} bugs were found in {_cpu_seconds() / 60:.1f} CPU minutes"
    )
    if missed:
        print(f"not found: {', '.join(missed)}")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
