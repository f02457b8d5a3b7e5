"""How long tasks of the server hold its event loop, by workload: CPU time of every step of every task.

    python benchmarks/steps.py [--only "ingest, never"] [--share 0.1] [--partitions 10000]

`liftbridge_loop_delay_seconds` tells what others wait for, and on a busy machine that is mostly a processor.
Here is what the server's own code is answerable for: the time between two switches of tasks, as CPU time of
the loop's thread, while `liftbridge-bench` runs. The longest steps are printed with the line at which the
task stopped after them, and with what Python's garbage collector took of them.

The poller handles sockets for a whole slice in one step, unless another task becomes ready
(`native/wire/poll.pxi`). Its step holds the loop only from then on, or once it has exceeded the slice.
"""

from __future__ import annotations

import gc
import heapq
import os
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import trio
from loads import liftbridge_bench
from runner import Runner, option_parser, print_table, run

import liftbridge.client as lc
from liftbridge.bench.errors import BenchError
from liftbridge.bench.server import command
from liftbridge.broker.foreground import run_in_foreground
from liftbridge.cli.flags import parse_flags
from liftbridge.cli.servers.server import status_of
from liftbridge.net.poller import current_poller
from liftbridge.util.launcher import ServerReadyNotification

# The sync policy of the server, the arguments of `liftbridge-bench`, and the number of messages.
WORKLOADS = {
    "ingest, never": ("never", "ingest", 1_000_000),
    "PublishBatches, always": ("always", "publish --via batches --window 8192", 100_000),
    "PublishAsync, never": ("never", "publish --via grpc --window 8192", 500_000),
    "replay, always": ("always", "subscribe", 1_000_000),
    "mixed, never": ("never", "mixed --publishers 2 --subscribers 4", 300_000),
}
BOUNDS_MS = (1.0, 2.0, 5.0, 10.0)
LONGEST = 5
POLLER_SLICE_MS = 25.0
STREAM_PARTITIONS = 100


class Steps(trio.abc.Instrument):
    """Measures the steps of all tasks of the loop that it is added to, in CPU time.

    Attributes:
        cpu_ms: of all steps.
        above: of those that took as long as a bound of `BOUNDS_MS`, or longer.
        longest: the `LONGEST` longest ones: milliseconds, a number, and where the task stopped.
    """

    def __init__(self) -> None:
        self.cpu_ms = 0.0
        self.above = dict.fromkeys(BOUNDS_MS, 0.0)
        self.longest: list[tuple[float, int, str]] = []
        self._number = 0
        self._began = 0
        self._collected = 0
        self._other_ready_at = 0

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self._other_ready_at = self._other_ready_at or time.thread_time_ns()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._collected = 0
        is_waited_for = trio.lowlevel.current_statistics().tasks_runnable
        self._began = time.thread_time_ns()
        self._other_ready_at = self._began if is_waited_for else 0

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if not self._began:  # the step in which this was added
            return
        now = time.thread_time_ns()
        took = (now - self._began) / 1e6
        self.cpu_ms += took
        if (poller := current_poller()) is not None and task is poller.task:
            took = max(took - POLLER_SLICE_MS, (now - (self._other_ready_at or now)) / 1e6)
        if took < BOUNDS_MS[0]:
            return
        for bound in BOUNDS_MS:
            if took >= bound:
                self.above[bound] += took
        self._number += 1
        where = _where(task)
        if self._collected:
            where += f", {self._collected / 1e6:.1f} ms of it in the garbage collector"
        entry = (took, self._number, where)
        (heapq.heappush if len(self.longest) < LONGEST else heapq.heappushpop)(self.longest, entry)

    def collecting(self, phase: str, info: Mapping[str, int]) -> None:
        """For `gc.callbacks`, which are called by whichever thread collects; the loop's does most of it."""
        self._collected += time.thread_time_ns() * (1 if phase == "stop" else -1)


def _where(task: trio.lowlevel.Task) -> str:
    """The task's name, and the innermost line of ours at which it waits now."""
    place, coroutine = "", task.coro
    while coroutine is not None:
        frame: Any = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is not None and "liftbridge" in frame.f_code.co_filename:
            place = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)
    return f"{task.name.rpartition('.')[2]} {place}"


def _profile(runner: Runner, sync: str, arguments: str, messages: int) -> Steps:
    """Run a server in this process and a workload against it in others, and return what its tasks did."""
    steps, loads = Steps(), list[Future[None]]()

    def load(addresses: ServerReadyNotification, token: trio.lowlevel.TrioToken) -> None:
        server = f"{addresses.host}:{addresses.port}"
        flags = ["--messages", str(runner.share(messages)), "--repeat", "3"]
        try:
            trio.run(_create, server, runner.options.partitions)
            trio.from_thread.run_sync(trio.lowlevel.add_instrument, steps, trio_token=token)
            gc.callbacks.append(steps.collecting)
            liftbridge_bench([*arguments.split(), *flags, "--server", server, "--nats", addresses.nats[0]])
            gc.callbacks.remove(steps.collecting)
            trio.from_thread.run_sync(trio.lowlevel.remove_instrument, steps, trio_token=token)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    def started(addresses: ServerReadyNotification) -> None:
        loads.append(threads.submit(load, addresses, trio.lowlevel.current_trio_token()))

    with tempfile.TemporaryDirectory(dir=runner.directory) as home, ThreadPoolExecutor(1) as threads:
        path, overrides = parse_flags(command(Path(home), sync)[3:])
        status = status_of(lambda: run_in_foreground(path, overrides, started=started))
    gc.unfreeze()
    if status or not loads:
        raise BenchError("the server has failed, and its error is printed above")
    loads[0].result()
    return steps


async def _create(server: str, partitions: int) -> None:
    """Create that many partitions which nobody uses."""
    async with lc.connect(server) as client:
        for number in range(partitions // STREAM_PARTITIONS):
            await client.create_stream(f"idle-{number}", partitions=STREAM_PARTITIONS)


def measure(runner: Runner) -> int:
    rows, longest, worst = [], [], 0.0
    for name, workload in runner.select(WORKLOADS).items():
        steps = _profile(runner, *workload)
        shares = [100.0 * steps.above[bound] / steps.cpu_ms for bound in BOUNDS_MS]
        worst = max(worst, shares[-1])
        rows.append([name, f"{steps.cpu_ms / 1000:.1f}", *(f"{share:.2f} %" for share in shares)])
        longest += [[name, f"{took:.1f}", where] for took, _, where in sorted(steps.longest, reverse=True)]
    print_table(["workload", "CPU s", *(f"{bound:g} ms and more" for bound in BOUNDS_MS)], rows)
    print_table(["workload", "ms", "then waits at"], longest)
    return int(worst > runner.options.most)


def main() -> int:
    parser = option_parser(__doc__)
    parser.add_argument("--partitions", type=int, default=0, help="idle ones beside that of the load (0)")
    parser.add_argument(
        "--most",
        type=float,
        default=100.0,
        metavar="PERCENT",
        help=f"fail when steps of {BOUNDS_MS[-1]:g} ms and more take more than that of the CPU time",
    )
    return run(parser, measure)


if __name__ == "__main__":
    sys.exit(main())
