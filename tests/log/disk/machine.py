"""Builds the shim and runs processes on the simulated disk.

Tests get a Machine from the fixture `machine` (tests/log/conftest.py). Its worker is a Python process that
has imported everything; a task that may crash runs in a fork of it, so thousands of crashes cost milliseconds
each.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any

from build_cache import cached

from disk.powerloss import Event, Kind, read_journal
from liftbridge.log import LogDamagedError
from liftbridge.util.processes import OWN_GROUP

HERE = Path(__file__).parent
REFUSED = 2  # exit code of a task that a damaged log has ended; `worker.py` has the same


class Action(IntEnum):
    """What happens at the call chosen; `shim.c` has the same numbers."""

    NOTHING = 0
    FAIL = 1
    SHORT = 2  # half of a write is done, the next write fails; other calls fail
    KILL_BEFORE = 3
    KILL_AFTER = 4
    KILL_TORN = 5  # half of a write is done; other calls are


KILLS = (Action.KILL_BEFORE, Action.KILL_AFTER, Action.KILL_TORN)
CHANGES = tuple(kind for kind in Kind if kind not in (Kind.OPEN, Kind.READ, Kind.NOTE))
CALLS = tuple(kind for kind in Kind if kind is not Kind.NOTE)


def plan(
    kinds: Iterable[Kind], at: int = 0, action: Action = Action.NOTHING, error: int = 0, onwards: bool = False
) -> list[int]:
    """What to do at call number `at` of these kinds (from 1; 0 only counts), `onwards` at all after too."""
    return [sum(1 << kind for kind in kinds), at, int(action), error, int(onwards)]


@dataclass(frozen=True)
class Ended:
    """How a task ended: its exit code, minus the signal that killed it; what it returned; its journal."""

    code: int
    answer: Any
    events: list[Event]


def missing() -> str:
    """Why there can be no simulated disk here; empty when there can."""
    if sys.platform != "linux":
        return "the simulated disk needs Linux: it lies between a process and the C library"
    if shutil.which("cc") is None:
        return "the simulated disk needs a C compiler, cc"
    return ""


def build(source: Path = HERE / "shim.c") -> Path:
    """Compile a library for LD_PRELOAD, unless it is in the cache, and return its path."""
    command = ["cc", "-O2", "-Wall", "-shared", "-fPIC", "-o", "library.so", "source.c", "-ldl", "-lpthread"]
    text = source.read_bytes()
    digest = hashlib.sha256(repr((text, command, platform.machine(), platform.libc_ver())).encode())

    def compile_in(directory: Path) -> None:
        (directory / "source.c").write_bytes(text)
        subprocess.run(command, cwd=directory, check=True)

    return cached(f"{source.stem}-{digest.hexdigest()[:12]}", compile_in) / "library.so"


class Machine:
    """A worker on the simulated disk, which starts with the first task.

    Attributes: `preload` is the LD_PRELOAD of programs on the simulated disk.
    """

    def __init__(self, library: Path) -> None:
        self.preload = ":".join(filter(None, [os.environ.get("LD_PRELOAD"), str(library)]))
        self._worker: subprocess.Popen[str] | None = None
        self._busy = False  # from the request of a task until its last response has been read

    def close(self) -> None:
        """Stop the worker and its task. The next task starts another worker."""
        worker, self._worker = self._worker, None
        if worker is None:
            return
        if self._busy and worker.returncode is None:
            os.killpg(worker.pid, signal.SIGKILL)
        self._busy = False
        with suppress(BrokenPipeError):  # a request may be left in the buffer
            worker.stdin.close()
        worker.wait()
        worker.stdout.close()

    def discard_if_interrupted(self) -> None:
        """Stop a worker with an unfinished task, whose responses the next task would take for its own."""
        if self._busy:
            self.close()

    def begin(self, task: str, *, fork: bool = True, **arguments: Any) -> int:
        """Begin a task; return the id of its process."""
        self.discard_if_interrupted()
        if self._worker is None:
            paths = os.pathsep.join([str(HERE.parent), *sys.path])
            self._worker = subprocess.Popen(
                [sys.executable, "-m", "disk.worker"],
                env={**os.environ, "LD_PRELOAD": self.preload, "PYTHONPATH": paths},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                **OWN_GROUP,
            )
        self._busy = True
        self._worker.stdin.write(json.dumps({"task": task, "fork": fork, "arguments": arguments}) + "\n")
        self._worker.stdin.flush()
        return int(self._answer())

    def end(self) -> tuple[int, Any]:
        """Wait for the end of the task; return its exit code, minus the signal, and its answer."""
        ended = self._answer()
        self._busy = False
        return ended["code"], ended["answer"]

    def _answer(self) -> Any:
        line = self._worker.stdout.readline()
        assert line, f"the worker has ended with code {self._worker.wait()}"
        return json.loads(line)

    def run(self, task: str, root: Path, plan: list[int], **arguments: Any) -> Ended:
        """Run a task on the files below `root`; its journal lies beside it until the next run.

        Raises LogDamagedError when the task did, AssertionError with any other exception's text.
        """
        journal = root.with_name(root.name + ".journal")
        journal.unlink(missing_ok=True)
        # A fork doubles the cost of a script, so only those get one that are killed or change the code.
        fork = task != "script" or plan[2] in KILLS or bool(arguments.get("mutant"))
        self.begin(task, fork=fork, root=str(root), journal=str(journal), plan=plan, **arguments)
        code, answer = self.end()
        if code == REFUSED:
            path, position, reason = answer
            raise LogDamagedError(Path(path), position, reason)
        assert code <= 0, answer
        return Ended(code, answer, read_journal(journal) if journal.exists() else [])
