"""How many seeds the simulation needs to notice each broken rule of `broken_rules.py`.

A process of its own breaks the rule and runs seeds until one finds a problem. `make sim-bugs` prints a
table, and fails if a broken rule stays unnoticed.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from broken_rules import RULES, Rule
from raft_simulator.seeds import runs

_VALUES = re.compile(r": .*")  # behind what is wrong


@dataclass(frozen=True)
class Outcome:
    """The number of seeds that were needed, None if none of them found a problem, and what the last one
    found."""

    rule: Rule
    seeds: int | None
    profile: str
    problem: str
    seconds: float


def search(rule: Rule, seeds: int, first: int = 0, profile: str = "") -> Outcome:
    """Break a rule in a new process, and run up to `seeds` seeds there. Without a profile, all take turns."""
    started = time.monotonic()
    command = [sys.executable, __file__, "--run", rule.name, "--seeds", str(seeds), "--first", str(first)]
    done = subprocess.run([*command, "--profile", profile], capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{rule.name}: {done.stderr}")
    seconds = time.monotonic() - started
    if not done.stdout:
        return Outcome(rule, None, "", "", seconds)
    count, profile, problem = json.loads(done.stdout)
    return Outcome(rule, count, profile, problem.strip().splitlines()[-1], seconds)


def run_broken(rule: Rule, seeds: int, first: int, profile: str) -> None:
    """Break a rule in this process, and print the first problem as JSON."""
    rule.break_it()
    for result in runs(first, seeds, profile or None):
        if result.problem:
            print(json.dumps([result.seed - first + 1, result.profile, result.problem]))
            return


def row(outcome: Outcome) -> str:
    """Return an outcome as a row of a Markdown table."""
    rule = outcome.rule
    if outcome.seeds is None:
        return f"| `{rule.name}` | {rule.what} | **never** | |"
    problem = _VALUES.sub("", outcome.problem)[:110].replace("|", "/")
    return f"| `{rule.name}` | {rule.what} | {outcome.seeds} | {outcome.profile}: {problem} |"


def table(outcomes: list[Outcome]) -> str:
    """Return a Markdown table."""
    return "\n".join(
        ["| broken rule | what is wrong | seeds | found by |", "|---|---|---|---|", *map(row, outcomes)]
    )


def main() -> int:
    parser = argparse.ArgumentParser(description="Break rules of Raft; simulated runs must notice.")
    parser.add_argument("--only", metavar="NAME", action="append", choices=RULES, help="only this rule")
    parser.add_argument("--seeds", metavar="N", type=int, default=3000, help="give up after so many (3000)")
    parser.add_argument("--first", metavar="N", type=int, default=0, help="begin with this seed (0)")
    parser.add_argument("--profile", metavar="P", default="", help="runs of this profile only")
    parser.add_argument("--jobs", metavar="N", type=int, default=2, help="rules at a time (2)")
    parser.add_argument("--run", metavar="NAME", choices=RULES, help="run seeds in this process")
    options = parser.parse_args()
    if options.run:
        run_broken(RULES[options.run], options.seeds, options.first, options.profile)
        return 0
    rules = [rule for rule in RULES.values() if options.only is None or rule.name in options.only]
    outcomes = []
    print(table([]))
    with ThreadPoolExecutor(options.jobs) as pool:
        find = partial(search, seeds=options.seeds, first=options.first, profile=options.profile)
        for outcome in pool.map(find, rules):
            print(row(outcome), flush=True)
            outcomes.append(outcome)
    unnoticed = [each.rule.name for each in outcomes if each.seeds is None]
    seconds = sum(each.seconds for each in outcomes)
    print(f"{len(outcomes) - len(unnoticed)} of {len(outcomes)} found, {seconds:.0f} s", file=sys.stderr)
    if unnoticed:
        print(f"not found: {', '.join(unnoticed)}", file=sys.stderr)
    return 1 if unnoticed else 0


if __name__ == "__main__":
    sys.exit(main())
