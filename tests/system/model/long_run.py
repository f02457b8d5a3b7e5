"""Runs the model test with new seeds for some minutes, or replays and reduces the steps of a failure.

    tests/python -m model.long_run [--minutes 60] [--seed N]
    tests/python -m model.long_run --replay build/model/SEED/steps.jsonl [--reduce]

A failure does not end the run. It leaves a folder with its steps, its error, and the data and logs of both
servers, and the next seed gets new servers. Ctrl-C and SIGTERM end the run with its summary.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import logging
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path

from model.sites import two_sites
from model.state_machine import StepsFailed, run_seed
from model.steps import play

SEEDS_PER_START = 20
SEED_TIMEOUT = 600  # seconds; a command that hangs must not use up the run


def _time_out(*_):
    raise TimeoutError(f"the steps took more than {SEED_TIMEOUT} s")


def headline(error):
    return f"{type(error).__name__}: {str(error).partition(chr(10))[0][:200]}"


def write_steps(file, steps):
    file.write_text("".join(f"{json.dumps(step)}\n" for step in steps))


class LongRun:
    def __init__(self, first_seed, minutes, output):
        self.seeds = itertools.count(first_seed)
        self.end = time.monotonic() + minutes * 60
        self.output = output
        self.counts = Counter()
        self.passed = 0
        self.failures = {}

    def run(self):
        while time.monotonic() < self.end:
            with tempfile.TemporaryDirectory(prefix="model-") as directory:
                self._run_on_new_servers(Path(directory))

    def _run_on_new_servers(self, directory):
        seed = next(self.seeds)
        try:
            with two_sites(directory) as sites:
                for number in range(SEEDS_PER_START):
                    if time.monotonic() >= self.end:
                        break
                    seed = next(self.seeds) if number else seed
                    signal.alarm(SEED_TIMEOUT)
                    run_seed(sites, seed, self.counts)
                    self.passed += 1
        except StepsFailed as failure:
            self._keep(seed, failure.steps, failure.__cause__, directory)
        except Exception as error:  # for example, a server does not start
            self._keep(seed, [], error, directory)
        finally:
            signal.alarm(0)

    def _keep(self, seed, steps, error, directory):
        folder = self.output / str(seed)
        shutil.rmtree(folder, ignore_errors=True)
        shutil.move(directory, folder)
        write_steps(folder / "steps.jsonl", steps)
        (folder / "error.txt").write_text("".join(traceback.format_exception(error)))
        self.failures[seed] = f"step {len(steps)} ({steps[-1][0] if steps else 'start'}): {headline(error)}"
        print(f"seed {seed} failed at {self.failures[seed]}\n  see {folder}", flush=True)

    def summary(self):
        lines = [f"{count:7} {name}" for name, count in self.counts.most_common()]
        lines.append(
            f"{self.counts.total():7} steps; {self.passed} seeds passed, {len(self.failures)} failed"
        )
        return "\n".join(lines + [f"seed {seed}, {text}" for seed, text in self.failures.items()])


def failure_of(steps):
    """Play steps on new servers. Returns the error, or None."""
    with tempfile.TemporaryDirectory(prefix="model-") as directory, two_sites(Path(directory)) as sites:
        try:
            play(sites, steps)
        except Exception as error:
            return error
    return None


def reduce(steps, error, file):
    """Leave out ever smaller runs of steps, as long as the same check fails."""

    def check_of(error):
        return error and traceback.extract_tb(error.__traceback__)[-2][:2]

    size = len(steps) // 2
    while size:
        for first in reversed(range(1, len(steps), size)):
            fewer = steps[:first] + steps[first + size :]
            if check_of(failure_of(fewer)) == check_of(error):
                steps = fewer
                write_steps(file, steps)
                print(f"{len(steps)} steps are in {file}", flush=True)
        size //= 2


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    parser.add_argument("--output", type=Path, default=Path("build/model"), help="where failures are kept")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="take the steps in this file")
    parser.add_argument("--reduce", action="store_true", help="with --replay: find fewer steps that fail")
    options = parser.parse_args()
    logging.getLogger("liftbridge").setLevel(logging.ERROR)  # clients warn of each purge
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGALRM, _time_out)
    if options.replay:
        steps = [json.loads(line) for line in options.replay.read_text().splitlines()]
        if error := failure_of(steps):
            traceback.print_exception(error)
            if options.reduce:
                reduce(steps, error, options.replay.with_name("reduced.jsonl"))
        return int(error is not None)
    print(f"the first seed is {options.seed}", flush=True)
    options.output.mkdir(parents=True, exist_ok=True)
    run = LongRun(options.seed, options.minutes, options.output)
    with contextlib.suppress(KeyboardInterrupt):
        run.run()
    print(run.summary())
    return int(bool(run.failures))


if __name__ == "__main__":
    sys.exit(main())
