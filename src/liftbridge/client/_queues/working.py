"""Supervises the handlers of `work` for both clients: their timeout, and the grace period at shutdown.

A runner is a task or a thread that calls the handler for one job after another (`runners.py`). It does not
belong to the caller of `work`, so cancelling `work` does not reach a handler before the grace period is over.

Invariants:
- Each job that a handler was called for is confirmed, fails, or is released by an orderly shutdown.
- The job of an interrupted handler gets its result from the supervisor, after the handler has cleaned up.
  So the next delivery does not overlap with the cleanup, and swallowing the interruption confirms nothing.
- An interrupted runner takes no further job. A new one replaces it, even if it cannot be stopped.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import monotonic

import anyio

from liftbridge.client._queues import outcomes
from liftbridge.client._queues.intake import Intake
from liftbridge.client._queues.runners import Runner
from liftbridge.client._queues.sigterm import SIGTERM
from liftbridge.client._util.background import Background, protected
from liftbridge.client._util.background import Job as Task

logger = logging.getLogger("liftbridge.client")

# After the time for cleanup, a handler is interrupted a few more times, for nested `finally` blocks.
_FURTHER_INTERRUPTIONS = (0.1, 0.1, 0.1)
_MAX_STUCK = 100  # handlers that could not be stopped, beyond the concurrency


class Supervisor:
    """Keeps `concurrency` runners at work.

    Attributes:
        failure: what has ended the worker, for the caller of `work` to raise. It may be SystemExit, which
            must not pass through a task of the client.
    """

    def __init__(
        self, intake: Intake, start_runner: Callable[[], Runner], concurrency: int, grace: float
    ) -> None:
        self.failure: BaseException | None = None
        self._intake = intake
        self._start_runner = start_runner
        self._concurrency = concurrency
        self._grace = grace
        self._stuck: list[Runner] = []
        self._ending = anyio.Event()
        self._ended = anyio.Event()

    async def run(self, tasks: Background) -> None:
        """Work until SIGTERM, cancellation or a `failure`."""
        try:
            async with Task(tasks, self._run):
                try:
                    await self._ending.wait()
                finally:
                    await self._wait_for_running_jobs()
        finally:
            self._intake.release_started()

    async def _wait_for_running_jobs(self) -> None:
        self._intake.stop()
        with anyio.move_on_after(self._grace, shield=True):
            await self._ended.wait()
        if not self._ended.is_set():
            logger.warning(
                "the worker of stream %r ends, and gives back the jobs that did not finish in %g s (grace)",
                self._intake.opening.stream,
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
        await SIGTERM.wait()
        # This is logged because a program with other tasks does not end with its worker.
        stream = self._intake.opening.stream
        logger.info("SIGTERM: the worker of stream %r ends after its running jobs", stream)
        self._ending.set()

    async def _supervise(self) -> None:
        """Keep one runner at work. Cancellation means that the grace period is over."""
        while not self._ending.is_set():
            runner = self._start_runner()
            try:
                await self._wait_for_end_or_timeout(runner)
            finally:
                with anyio.CancelScope(shield=True):
                    await self._retire(runner)
            if self.failure is not None or self._intake.stopped or SIGTERM.received:
                self.failure = self.failure or self._intake.failure
                self._ending.set()

    async def _wait_for_end_or_timeout(self, runner: Runner) -> None:
        while not runner.ended.is_set() and (seconds := self._time_left(runner)) > 0:
            with anyio.move_on_after(seconds):
                await runner.ended.wait()

    def _time_left(self, runner: Runner) -> float:
        timeout = self._intake.timeout
        return timeout if runner.job is None else runner.job.began + timeout - monotonic()

    async def _retire(self, runner: Runner) -> None:
        """Stop a runner unless it has ended, and fail its job if that has exceeded the timeout."""
        if not runner.ended.is_set():
            job, timed_out = runner.job, self._time_left(runner) <= 0
            await self._interrupt(runner)
            if job is not None and timed_out:
                error = outcomes.timeout_error(self._intake.timeout)
                error.__cause__ = runner.interruption  # its traceback shows where the handler was waiting
                outcomes.log_failure(job, error)
                self._intake.finish(job, error)
        self.failure = self.failure or runner.failure

    async def _interrupt(self, runner: Runner) -> None:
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
