"""Runs scenarios, each in a fork of a process in which the outside world is replaced.

Invariants:
- The process that forks has run no scenario, so a run does not depend on earlier ones.
- A run ends: it fails after `VIRTUAL_LIMIT` virtual seconds or `CPU_LIMIT` seconds of processor time.
- A run leaves no files.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import resource
import signal
import sys
import tempfile
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import pytest
import trio

from virtual_cluster import disk, event_loop, line_counts, patches
from virtual_cluster.network import Network
from virtual_cluster.runs import CPU_LIMIT, Result, Run, run_environment
from virtual_cluster.world import CURRENT, Process, describe, world

VIRTUAL_LIMIT = 900
ADDR_NO_RANDOMIZE = 0x40000
# Each run would otherwise import these again.
IMPORTED_LATE = ("anyio._backends._trio", "trio_asyncio")


def prepare_process() -> None:
    """Replace the outside world and import the product. The process may restart itself first."""
    is_preloaded = hasattr(ctypes.CDLL(None), "set_wall_clock")
    if _stop_randomizing_addresses() or not is_preloaded:
        os.execve(sys.executable, sys.orig_argv, os.environ if is_preloaded else run_environment())
    # The order of protobuf's maps depends on the address of its library, so load that before anything varies.
    importlib.import_module("google.protobuf.internal.api_implementation")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # ends the current run and removes its files
    if file := os.environ.get(line_counts.VARIABLE):
        line_counts.record_in(Path(file))
    patches.install()
    importlib.import_module("virtual_cluster.steps")
    for name in IMPORTED_LATE:
        with suppress(ImportError):
            importlib.import_module(name)
    gc.collect()
    gc.freeze()


def _stop_randomizing_addresses() -> bool:
    """Act like `setarch -R`, and return whether that has changed anything. Some containers forbid it."""
    personality = ctypes.CDLL(None).personality
    before = personality(ctypes.c_ulong(0xFFFFFFFF))
    return not before & ADDR_NO_RANDOMIZE and personality(before | ADDR_NO_RANDOMIZE) != -1


def execute(run: Run) -> Result:
    scenario = partial(getattr(importlib.import_module(run.module), run.name).scenario, **run.arguments)
    in_memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=in_memory, prefix="virtual-cluster-") as directory:
        reading, writing = os.pipe()
        if (child := os.fork()) == 0:
            os.close(reading)
            os.mkdir(work := f"{directory}/work")
            os.chdir(work)
            _run_and_exit(scenario, run.seed, writing)
        os.close(writing)
        try:
            with open(reading) as pipe:
                report = pipe.read()
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
    return Result(**json.loads(report)) if report else Result("the process of the run has died")


def _run_and_exit(scenario: Callable[..., Awaitable[None]], seed: int, output: int) -> NoReturn:
    def finish(*failures: str) -> NoReturn:
        usage = resource.getrusage(resource.RUSAGE_SELF)
        result = Result(
            failure="\n".join([*failures, *world.faults[:1]]),
            log=world.lines,
            traffic=world.traffic.hexdigest(),
            virtual_seconds=world.now(),
            cpu_seconds=usage.ru_utime + usage.ru_stime,
        )
        with open(output, "w") as pipe:
            json.dump(asdict(result), pipe)
        os._exit(0)

    def give_up(_: int, frame: Any) -> None:
        finish(f"not finished after {CPU_LIMIT} CPU seconds:\n{''.join(traceback.format_stack(frame))}")

    try:
        signal.signal(signal.SIGPROF, give_up)
        signal.setitimer(signal.ITIMER_PROF, CPU_LIMIT)
        gc.freeze()  # collections must not depend on what the parent has allocated
        gc.set_threshold(50_000, 10, 10**9)
        os.umask(0o077)
        disk.watch_working_directory()
        patches.seed(seed)
        world.network = Network()
        trio.run(_simulate, scenario, seed, finish, clock=world)
    except BaseException:
        finish(traceback.format_exc())
    finally:
        os._exit(1)


async def _simulate(
    scenario: Callable[..., Awaitable[None]], seed: int, finish: Callable[..., NoReturn]
) -> None:
    """Run the scenario. The process exits from here, so the servers need not unwind."""
    from virtual_cluster.cluster import Cluster  # imports the product, so it must follow the patches

    async def give_up() -> None:
        await trio.sleep(2 * VIRTUAL_LIMIT)
        finish("the scenario does not end, because one of its tasks cannot be cancelled")

    event_loop.start(seed)
    async with trio.open_nursery() as background:
        background.start_soon(give_up)
        CURRENT.set(Process("client"))
        try:
            with trio.fail_after(VIRTUAL_LIMIT):
                async with trio.open_nursery() as tasks:
                    try:
                        await scenario(Cluster(background, tasks))
                    except (Exception, pytest.fail.Exception) as error:  # the latter from `pytest.raises`
                        finish(describe(error))
                    finish()
        except BaseException as error:  # of a background task, or the time limit
            finish(describe(error))
