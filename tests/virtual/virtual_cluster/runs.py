"""What identifies a run, and its result. Both pass between processes as JSON.

Invariant: the command of a run repeats it exactly, given the same source.
"""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path

import search_path

PYTHON = Path(__file__).parents[2] / "python"
PROGRAM = Path(__file__).parents[1] / "run.py"
CPU_LIMIT = 100  # seconds


def run_environment() -> dict[str, str]:
    """Return the environment of a process that executes runs. The first call compiles two small libraries."""
    from disk.machine import (
        build,
    )  # imports the product, which a process for runs does only after its patches

    libraries = [os.environ.get("LD_PRELOAD"), build(), build(Path(__file__).with_name("wall_clock.c"))]
    # The order of sets of strings depends on the hash seed.
    variables = {"PYTHONHASHSEED": "0", "LD_PRELOAD": ":".join(map(str, filter(None, libraries)))}
    return search_path.inherited() | variables


@dataclass(frozen=True)
class Run:
    module: str
    name: str
    arguments: dict[str, str]
    seed: int

    def __str__(self) -> str:
        arguments = [f"{name}={value}" for name, value in self.arguments.items()]
        return shlex.join([f"{self.module}.py::{self.name}", *arguments, "--seeds", str(self.seed)])

    @property
    def command(self) -> str:
        return self.command_of(str(self))

    @staticmethod
    def command_of(run: str) -> str:
        return f"{shlex.join(map(os.path.relpath, (PYTHON, PROGRAM)))} {run}"


@dataclass(frozen=True)
class Result:
    failure: str  # empty if the run has passed
    log: list[str] = field(default_factory=list)
    traffic: str = ""  # a hash of all bytes on the network and their times
    virtual_seconds: float = 0
    cpu_seconds: float = 0

    def report(self, run: Run) -> str:
        return "\n".join([*self.log, "", self.failure, f"To repeat this run: {run.command}"])

    def compared_with(self, again: Result) -> Result:
        """Return the result of executing a run twice, which has also failed if the two differ."""
        pairs = zip_longest([*self.log, self.traffic], [*again.log, again.traffic])
        difference = next((f"{one}\n{other}\nthe runs differ" for one, other in pairs if one != other), "")
        return replace(
            self, failure=difference or self.failure, cpu_seconds=self.cpu_seconds + again.cpu_seconds
        )

    @property
    def verdict(self) -> str:
        """The last line of the failure."""
        return self.failure.strip().rpartition("\n")[2]

    @property
    def summary(self) -> str:
        verdict = f"FAILED: {self.verdict}" if self.failure else "passed"
        return f"{verdict} ({self.virtual_seconds:.0f} virtual s, {self.cpu_seconds:.1f} CPU s)"


def seed_range(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)
