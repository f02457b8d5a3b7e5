"""The synchronous `Job`, `Queue` and `work`.

The client's background thread extends the leases, so a handler may block freely. With a concurrency of 1, the
handler runs in the caller's thread, where database connections and signals work as in any script.
"""

from __future__ import annotations

import inspect
import math
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from datetime import timedelta
from typing import Any

from liftbridge.client._queues import jobs, methods
from liftbridge.client._queues.fetcher import WorkerJobFetcher
from liftbridge.client._queues.holdings import JobDelivery
from liftbridge.client._queues.outcomes import is_shutdown
from liftbridge.client._queues.runners import NEEDS_ASYNC, ThreadJobRunner
from liftbridge.client._queues.supervisor import JobHandlerSupervisor
from liftbridge.client._sync.loop import BackgroundEventLoop, BlockingContextAdapter
from liftbridge.client._util.background import BackgroundTaskGroup
from liftbridge.client.errors import ClientClosedError
from liftbridge.util.sigterm import SIGTERM
from liftbridge.util.thread_stopping import stoppable_by


class Job(jobs.JobPropertiesMixin):
    """The synchronous form of `liftbridge.client.Job`. Any thread may use it."""

    __slots__ = ("_loop", "_original")

    def __init__(self, loop: BackgroundEventLoop, intake: WorkerJobFetcher, delivery: JobDelivery) -> None:
        self._loop = loop
        self._delivery = delivery
        self._original = jobs.Job(intake, delivery)

    def done(self) -> None:
        """Acknowledge the job. Once this returns, no worker of the group receives it again."""
        self._loop.run(self._original.done)

    def retry(self, reason: str = "", *, after: float | timedelta | None = None) -> None:
        """Fail the job. It is redelivered in `after` seconds, or by default with exponential backoff."""
        self._loop.run(self._original.retry, reason, after=after)

    def reject(self, reason: str = "") -> None:
        """Turn the job into a dead letter immediately, because it can never succeed."""
        self._loop.run(self._original.reject, reason)


Handler = Callable[[Job], object]
"""A function that processes a job. Returning acknowledges the job, and an exception fails it."""


class Queue:
    """An iterator over this worker's jobs, created by `Client.queue`. Many threads may iterate it.

    Use it as `with client.queue(...) as jobs`, and iterate with `for`.
    """

    _fetcher: WorkerJobFetcher

    def __init__(
        self, loop: BackgroundEventLoop, block: AbstractAsyncContextManager[methods.Queue, Any]
    ) -> None:
        self._loop = loop
        self._held = BlockingContextAdapter(loop, block)
        self._closes_client = False  # a handler of `work` has asked for that

    def __enter__(self) -> Queue:
        self._fetcher = self._held.open()._fetcher
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self._loop.forked:
            with suppress(ClientClosedError):  # closing the client has already stopped the worker
                self._loop.call(
                    self._fetcher.abandon, error, is_shutdown=error is not None and is_shutdown(error)
                )
                self._held.close(error)
        if self._fetcher.spans is not None:
            self._fetcher.spans.leave()

    def __iter__(self) -> Iterator[Job]:
        return self

    def __next__(self) -> Job:
        if self._fetcher.spans is not None:
            self._fetcher.spans.leave()
        delivery = self._loop.run(self._fetcher.take)
        if delivery is None:
            raise StopIteration
        return Job(self._loop, self._fetcher, delivery)

    def stop(self) -> None:
        """End the iteration. Started jobs can still be finished inside the block; the rest are released."""
        self._loop.call(self._fetcher.stop)


_handling = threading.local()  # `jobs` is the queue whose handler is running in this thread


def postpone_close(loop: BackgroundEventLoop) -> bool:
    """If the caller is a handler of this client, stop its worker, which then closes it, and return True.

    Closing at once would wait for the running jobs, and so for the caller.
    """
    jobs: Queue | None = getattr(_handling, "jobs", None)
    if jobs is None or jobs._loop is not loop:
        return False
    jobs._closes_client = True
    with suppress(ClientClosedError):  # another thread has closed it already
        jobs.stop()
    return True


def work(
    jobs: Queue,
    handler: Handler,
    tasks: BackgroundTaskGroup,
    *,
    concurrency: int,
    grace: float,
    timeout: float | None,
) -> None:
    """Call a handler for each job until SIGTERM or Ctrl-C. Raises the error that stopped the worker."""
    methods.check_handler(handler, concurrency, grace, timeout)
    if inspect.iscoroutinefunction(handler):
        raise TypeError(NEEDS_ASYNC)
    with SIGTERM.caught(), stoppable_by(None), jobs:
        loop = jobs._loop
        fetcher = jobs._fetcher
        fetcher.timeout = timeout or math.inf
        for_caller = _CallerThreadExecutor(loop, fetcher)

        def handle(job: JobDelivery) -> object:
            _handling.jobs = jobs
            try:
                return handler(Job(loop, fetcher, job))
            finally:
                _handling.jobs = None

        def start_runner() -> ThreadJobRunner:
            runner = ThreadJobRunner(loop, fetcher, handle)
            if concurrency == 1:
                for_caller.submit(runner)
            else:  # a daemon, because a handler that cannot be stopped must not keep the process alive
                threading.Thread(target=runner.run, name="job", daemon=True).start()
            return runner

        supervisor = loop.call(JobHandlerSupervisor, fetcher, start_runner, concurrency, grace)
        if concurrency == 1:
            for_caller.run(supervisor, tasks)
        else:
            loop.run(supervisor.run, tasks)
        if supervisor.failure is not None:
            raise supervisor.failure


class _CallerThreadExecutor:
    """Runs job handlers in the thread that called `work`, while the event loop supervises them."""

    def __init__(self, loop: BackgroundEventLoop, fetcher: WorkerJobFetcher) -> None:
        self._loop = loop
        self._fetcher = fetcher
        self._submitted: queue.Queue[ThreadJobRunner | None] = queue.Queue()
        self._newest: ThreadJobRunner | None = None

    def submit(self, runner: ThreadJobRunner) -> None:
        self._newest = runner
        self._submitted.put(runner)

    def run(self, supervisor: JobHandlerSupervisor, tasks: BackgroundTaskGroup) -> None:
        finished = threading.Event()

        async def supervise() -> None:
            try:
                await supervisor.run(tasks)
            finally:
                finished.set()
                self._submitted.put(None)

        self._loop.call(tasks.start_soon, supervise)
        try:
            while (runner := self._submitted.get()) is not None:
                runner.run()
        finally:
            with suppress(ClientClosedError):
                self._loop.call(self._stop)
                finished.wait()

    def _stop(self) -> None:
        """Stop the worker, and mark the newest runner as ended.

        After Ctrl-C that runner may never have started, and the supervisor would wait for it forever.
        """
        self._fetcher.stop()
        if self._newest is not None:
            self._newest.ended.set()
