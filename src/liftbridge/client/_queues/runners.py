"""Runners: the tasks and threads that call the handler of `work` for one job after another.

A worker can take a hundred thousand jobs per second, so there is no task, thread or timer per job.

Invariant: a handler's exceptions never escape its runner. Only `sys.exit` and Ctrl-C stop the worker.
"""

from __future__ import annotations

import inspect
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic
from types import CoroutineType

import anyio
import sniffio

from liftbridge.client._queues.fetcher import WorkerJobFetcher
from liftbridge.client._queues.holdings import JobDelivery
from liftbridge.client._queues.interruption import JobHandlerInterrupter
from liftbridge.client._queues.jobs import Job
from liftbridge.client._queues.loans import JobLoan
from liftbridge.client._queues.outcomes import log_failure
from liftbridge.client._sync.loop import BackgroundEventLoop
from liftbridge.client._util.background import DetachedTask, threadsafe_callback
from liftbridge.util.exception_groups import leaves
from liftbridge.util.sigterm import SIGTERM

Handler = Callable[[Job], Awaitable[object]]
"""A function that processes a job. Returning acknowledges the job, and an exception fails it."""

NEEDS_ASYNC = "the handler is `async`, and this client cannot run it: use liftbridge.client.connect"


class JobHandlerRunner(ABC):
    """The supervisor's handle on a task or thread that calls the handler. It is used from the event loop.

    Attributes:
        job: The job whose handler is running.
        interruption: The exception with which an interrupted handler ended.
        failure: An error that must stop the whole worker.
    """

    def __init__(self, fetcher: WorkerJobFetcher) -> None:
        self.job: JobDelivery | None = None
        self.ended = anyio.Event()
        self.interruption: BaseException | None = None
        self.failure: BaseException | None = None
        self._fetcher = fetcher
        self._interrupted = False

    @abstractmethod
    def interrupt(self) -> None:
        """Raise an exception in the handler. The runner then ends without giving its job a result."""

    def _settle(
        self,
        job: JobDelivery,
        error: BaseException | None,
        *,
        gets_ctrl_c: bool,
        seconds: float | None = None,
    ) -> bool:
        """Record the handler's outcome as the job's result.

        Return whether this runner may take another job.
        """
        self.job = None
        errors = [] if error is None else leaves(error)
        if any(isinstance(each, (SystemExit, KeyboardInterrupt)) for each in errors):
            self.failure = error
        if self._interrupted:
            self.interruption = error
            return False
        if error is not None:
            if gets_ctrl_c and any(isinstance(each, KeyboardInterrupt) for each in errors):
                return False
            log_failure(job, error)
        self._fetcher.finish(job, error, seconds)
        # A BaseException may be a cancellation from outside. The task would stay marked as cancelled, so its
        # runner must be replaced.
        return error is None or isinstance(error, Exception)


class AsyncJobRunner(JobHandlerRunner):
    """A task that calls an async handler."""

    def __init__(self, fetcher: WorkerJobFetcher, handler: Handler) -> None:
        super().__init__(fetcher)
        self._handler = handler
        self._task = DetachedTask(self._run, self.ended.set)

    def interrupt(self) -> None:
        self._interrupted = True
        self._task.cancel()

    async def _run(self) -> None:
        fetcher = self._fetcher
        # On Trio, Ctrl-C never raises KeyboardInterrupt here, because this is a system task.
        gets_ctrl_c = _in_main_thread() and sniffio.current_async_library() != "trio"
        try:
            while not SIGTERM.received and (job := await fetcher.take()) is not None:
                self.job = job
                failure = None
                try:
                    running = self._handler(Job(fetcher, job))
                    if type(running) is CoroutineType or inspect.isawaitable(running):
                        await running
                except BaseException as error:
                    failure = error
                if failure is None and not self._interrupted:  # fast path for a successful job
                    self.job = None
                    fetcher.finish(job, None)
                elif not self._settle(job, failure, gets_ctrl_c=gets_ctrl_c):
                    return
        except Exception as error:  # re-raised by `work`
            self.failure = error


class ThreadJobRunner(JobHandlerRunner):
    """A runner that calls a synchronous handler in the thread that calls `run`."""

    def __init__(
        self, loop: BackgroundEventLoop, fetcher: WorkerJobFetcher, handler: Callable[[JobDelivery], object]
    ) -> None:
        super().__init__(fetcher)
        self._loop = loop
        self._handler = handler
        self._interrupter = JobHandlerInterrupter()
        self._loan: JobLoan | None = None
        self._cancel_timer: Callable[[], None]
        # Unlike `loop.call`, this callback still works while the client is closing.
        self._report_end = threadsafe_callback(self.ended.set)

    def interrupt(self) -> None:
        self._interrupted = True
        self._interrupter.interrupt()

    def run(self) -> None:
        """Process jobs until the worker stops or this runner is interrupted."""
        gets_ctrl_c = _in_main_thread()
        try:
            with self._interrupter:
                job = self._loop.run(self._take)
                while job is not None:
                    began = monotonic()
                    returned, failure = self._interrupter.call(self._handler, job)
                    if type(returned) is CoroutineType:
                        returned.close()
                        # The coroutine never ran, so do not ack the job.
                        self.failure = TypeError(NEEDS_ASYNC)
                        return
                    may_go_on = failure is None and not SIGTERM.received
                    lent = self._loan.take() if may_go_on and self._loan is not None else None
                    job = lent or self._loop.run(
                        self._settle_and_take, job, failure, gets_ctrl_c, monotonic() - began
                    )
        except Exception as error:  # re-raised by `work`
            self.failure = error
        finally:
            with suppress(RuntimeError):  # the event loop is closed
                self._report_end()

    async def _settle_and_take(
        self, job: JobDelivery, failure: BaseException | None, gets_ctrl_c: bool, seconds: float
    ) -> JobDelivery | None:
        """Finish a job and take the next one, in a single round trip to the event loop."""
        if self._loan is not None:
            self._cancel_timer()
            self._loan.recall()
        may_go_on = self._settle(job, failure, gets_ctrl_c=gets_ctrl_c, seconds=seconds)
        return await self._take() if may_go_on else None

    async def _take(self) -> JobDelivery | None:
        self.job = None if SIGTERM.received else await self._fetcher.take()
        self._loan = None if self.job is None else self._fetcher.lend(self.job, self._set_job)
        if self._loan is not None:
            self._cancel_timer = self._loop.call_later(self._loan.until - monotonic(), self._loan.recall)
        return self.job

    def _set_job(self, job: JobDelivery) -> None:
        self.job = job


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
