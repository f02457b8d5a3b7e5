"""Makes scenarios tests of pytest.

Each worker of pytest starts `run.py --serve` once, which imports the product and then forks for each run.

Invariant: the worker itself is never patched, so its other tests see the real world.
"""

from __future__ import annotations

import atexit
import functools
import inspect
import json
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import asdict

import pytest

from virtual_cluster.runs import CPU_LIMIT, PROGRAM, Result, Run, run_environment

SEED = int(os.environ.get("LIFTBRIDGE_VIRTUAL_SEED", "1"))
# A run only computes, so its duration depends on how many processes share the cores. The runner limits its
# processor time instead. This timeout is for a run that blocks, and allows for a sixth of a core.
TIMEOUT = 6 * CPU_LIMIT


class RunServer:
    """The process that executes runs, which starts when it is first needed."""

    def __init__(self, variables: dict[str, str] | None = None) -> None:
        self._variables = variables or {}
        self._process: subprocess.Popen[str] | None = None

    def execute(self, run: Run) -> Result:
        if self._process is None:
            self._process = subprocess.Popen(
                [sys.executable, PROGRAM, "--serve"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=run_environment() | self._variables,
            )
        try:
            print(json.dumps(asdict(run)), file=self._process.stdin, flush=True)
            response = self._process.stdout.readline()
            assert response, f"{PROGRAM.name} has exited; try {run.command}"
        except BaseException:  # also the timeout of the test
            self._process.send_signal(signal.SIGTERM)
            self.close()
            raise
        return Result(**json.loads(response))

    def close(self) -> None:
        if self._process is not None:
            process, self._process = self._process, None
            process.communicate()


run_server = RunServer()
atexit.register(run_server.close)


def holds_for_seed(seed: int, **case: str) -> Callable[[Callable], Callable]:
    """Mark a case whose bound on speed holds for only some seeds, and name one. Put it below `scenario`.

    Never use this for a check of safety, which has to hold for every seed.
    """

    def mark(function: Callable) -> Callable:
        function.own_seed = case, seed
        return function

    return mark


def scenario(function: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn `async def test_x(cluster, ...)` into a test. Further parameters take strings."""

    def test(**arguments: str) -> None:
        case, seed = getattr(function, "own_seed", ({}, SEED))
        is_case = case.items() <= arguments.items()
        run = Run(function.__module__, function.__name__, arguments, seed if is_case else SEED)
        result = run_server.execute(run)
        if result.failure:
            pytest.fail(result.report(run), pytrace=False)

    functools.update_wrapper(test, function)
    del test.__wrapped__  # pytest would take the test for a coroutine function
    test.__signature__ = inspect.Signature(list(inspect.signature(function).parameters.values())[1:])
    test.scenario = function
    return pytest.mark.timeout(TIMEOUT)(test)
