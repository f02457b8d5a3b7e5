"""Enforcement of the job timeout and the shutdown grace period for the async and the synchronous `work`.

A runner is a task or thread that calls the handler for one job after another (`runners.py`). It is not a
child of the task that called `work`, so cancelling `work` reaches a handler only after the grace period.

Invariants:
- Every job that was passed to a handler is acknowledged, failed, or released by a graceful shutdown.
- The supervisor sets the result of an interrupted handler's job, after the handler has cleaned up. The next
  delivery therefore does not overlap with the cleanup, and swallowing the interruption does not ack the job.
- An interrupted runner takes no further job. A new one replaces it, even if it cannot be stopped.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import monotonic

import anyio

from liftbridge.client._queues import outcomes
from liftbridge.client._queues.fetcher import WorkerJobFetcher
from liftbridge.client._queues.runners import JobHandlerRunner
from liftbridge.client._util.background import BackgroundTaskGroup, ScopedTask, protected, threadsafe_callback
from liftbridge.util.sigterm import SIGTERM

logger = logging.getLogger("liftbridge.client")

# A handler that blocks in nested `finally` clauses must be interrupted several times. These are the seconds
# to wait after each repeated interruption.
_FURTHER_INTERRUPTIONS = (0.1, 0.1, 0.1)
_MAX_STUCK = 100  # the worker fails if more than `concurrency` plus this many handlers cannot be stopped


class JobHandlerSupervisor:
    """The supervisor that keeps `concurrency` runners going and enforces their time limits.

    Attributes:
        failure: The error that stopped the worker, for `work` to raise. It may be SystemExit, which must not
            propagate through a background task of the client.
    """

    def __init__(
        self,
        fetcher: WorkerJobFetcher,
        start_runner: Callable[[], JobHandlerRunner],
        concurrency: int,
        grace: float,
    ) -> None:
        self.failure: BaseException | None = None
        self._fetcher = fetcher
        self._start_runner = start_runner
        self._concurrency = concurrency
        self._grace = grace
        self._stuck: list[JobHandlerRunner] = []
        self._ending = anyio.Event()
        self._ended = anyio.Event()

    async def run(self, tasks: BackgroundTaskGroup) -> None:
        """Process jobs until SIGTERM, cancellation or a `failure`."""
        try:
            async with ScopedTask(tasks, self._run):
                try:
                    await self._ending.wait()
                finally:
                    await self._wait_for_running_jobs()
        finally:
            self._fetcher.release_started()

    async def _wait_for_running_jobs(self) -> None:
        self._fetcher.stop()
        with anyio.move_on_after(self._grace, shield=True):
            await self._ended.wait()
        if not self._ended.is_set():
            logger.warning(
                "the worker of stream %r ends, and gives back the jobs that did not finish in %g s (grace)",
                self._fetcher.opening.stream,
                self._grace,
            )

    async def _run(self) -> None:
        try:
            async with anyio.create_task_group() as watching:
                watching.start_soon(protected(self._end_on_sigterm))
                async with anyio.create_task_group() as supervising:
                    for _ in range(self._concurrency):
                        supervising.start_soon(protected(self._supervise))
                watching.cancel_scope.cancel()
        finally:
            self._ending.set()
            self._ended.set()

    async def _end_on_sigterm(self) -> None:
        received = anyio.Event()
        with SIGTERM.waking(threadsafe_callback(received.set)):
            await received.wait()
        # Log this, because a program with other tasks keeps running after its worker stops.
        stream = self._fetcher.opening.stream
        logger.info("SIGTERM: the worker of stream %r ends after its running jobs", stream)
        self._ending.set()

    async def _supervise(self) -> None:
        """Start a runner, and replace it whenever it ends or its job times out.

        This task is cancelled when the shutdown grace period expires.
        """
        while not self._ending.is_set():
            runner = self._start_runner()
            try:
                await self._wait_for_end_or_timeout(runner)
            finally:
                with anyio.CancelScope(shield=True):
                    await self._retire(runner)
            if self.failure is not None or self._fetcher.stopped or SIGTERM.received:
                self.failure = self.failure or self._fetcher.failure
                self._ending.set()

    async def _wait_for_end_or_timeout(self, runner: JobHandlerRunner) -> None:
        while not runner.ended.is_set() and (seconds := self._time_left(runner)) > 0:
            with anyio.move_on_after(seconds):
                await runner.ended.wait()

    def _time_left(self, runner: JobHandlerRunner) -> float:
        timeout = self._fetcher.timeout
        return timeout if runner.job is None else runner.job.began + timeout - monotonic()

    async def _retire(self, runner: JobHandlerRunner) -> None:
        """Stop a runner that is still running, and fail its job if the job has exceeded the timeout."""
        if not runner.ended.is_set():
            job = runner.job
            timed_out = self._time_left(runner) <= 0
            await self._interrupt(runner)
            if job is not None and timed_out:
                error = outcomes.timeout_error(self._fetcher.timeout)
                error.__cause__ = runner.interruption  # its traceback shows where the handler was waiting
                outcomes.log_failure(job, error)
                self._fetcher.finish(job, error)
        self.failure = self.failure or runner.failure

    async def _interrupt(self, runner: JobHandlerRunner) -> None:
        for seconds in (outcomes.CLEANUP_SECONDS, *_FURTHER_INTERRUPTIONS):
            runner.interrupt()
            with anyio.move_on_after(seconds):
                await runner.ended.wait()
                return
        logger.warning("the handler of %s cannot be stopped, and may still be running", runner.job)
        self._stuck = [each for each in (*self._stuck, runner) if not each.ended.is_set()]
        if len(self._stuck) > self._concurrency + _MAX_STUCK:
            self.failure = self.failure or RuntimeError(
                f"{len(self._stuck)} handlers have exceeded their timeout and cannot be stopped: restart the "
                "process, and give the calls that block them timeouts of their own"
            )
