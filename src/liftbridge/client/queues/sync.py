"""Jobs, queues and `work` for `liftbridge.client.sync`.

The client's thread keeps the leases, so a handler may block as it likes. With a concurrency of 1 the handler
runs in the thread of the caller, where connections to databases and signals work as in any script.

Tests: tests/client/test_client_queues.py, tests/client/test_client_queue_programs.py.
"""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from datetime import timedelta
from typing import Any

import anyio

from liftbridge.client.background import Background
from liftbridge.client.background import Job as Task
from liftbridge.client.errors import ClientClosedError
from liftbridge.client.queues import jobs, methods
from liftbridge.client.queues.holdings import Delivery
from liftbridge.client.queues.intake import Intake
from liftbridge.client.queues.working import SIGTERM, GraceOver, note_failure, note_grace_over
from liftbridge.client.sync_loop import EventLoop, Held

_LOOK = 0.1  # seconds in which the caller notices that the threads have to end
_NEEDS_ASYNC = "the handler is `async`, and this client cannot run it: use liftbridge.client.connect"


class Job(jobs.JobFields):
    """A message that this worker has to handle, as `liftbridge.client.Job` tells. Any thread may use it."""

    __slots__ = ("_loop", "_original")

    def __init__(self, loop: EventLoop, intake: Intake, delivery: Delivery) -> None:
        self._loop = loop
        self._delivery = delivery
        self._original = jobs.Job(intake, delivery)

    def done(self) -> None:
        """Confirm the job. When this returns, no worker of the group gets it again."""
        self._loop.run(self._original.done)

    def retry(self, reason: str = "", *, after: float | timedelta | None = None) -> None:
        """Let the job come again later: `after` so many seconds, or after a delay that doubles each time."""
        self._loop.run(self._original.retry, reason, after=after)

    def reject(self, reason: str = "") -> None:
        """Make a dead letter of the job at once, because it can never succeed."""
        self._loop.run(self._original.reject, reason)


Handler = Callable[[Job], object]
"""Does a job. Returning confirms it, and after an exception it comes again."""


class Queue:
    """The jobs that this worker gets; made by `Client.queue`. Any number of threads may iterate it.

    Use it as `with client.queue(...) as jobs: for job in jobs: ...`.
    """

    _intake: Intake

    def __init__(self, loop: EventLoop, block: AbstractAsyncContextManager[methods.Queue, Any]) -> None:
        self._loop = loop
        self._held = Held(loop, block)

    def __enter__(self) -> Queue:
        self._intake = self._held.open()._intake
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self._loop.forked:
            with suppress(ClientClosedError):  # then it has ended, too
                self._loop.call(self._intake.abandon, error)
                self._held.close(failed=False)
        if self._intake.spans is not None:
            self._intake.spans.leave()

    def __iter__(self) -> Iterator[Job]:
        return self

    def __next__(self) -> Job:
        if self._intake.spans is not None:
            self._intake.spans.leave()
        delivery = self._loop.run(self._intake.take)
        if delivery is None:
            raise StopIteration
        return Job(self._loop, self._intake, delivery)

    def stop(self) -> None:
        """End the iteration. Jobs that are started can still be finished inside the block."""
        self._loop.call(self._intake.stop)


class Working:
    """The threads that call a handler."""

    def __init__(self, queue: Queue, handler: Handler, concurrency: int, grace: float) -> None:
        methods.check_handler(handler, concurrency, grace)
        if inspect.iscoroutinefunction(handler):
            raise TypeError(_NEEDS_ASYNC)
        self._queue = queue
        self._loop = queue._loop
        self._handler = handler
        self._concurrency = concurrency
        self._grace = grace
        self._failure: BaseException | None = None

    def run(self, tasks: Background) -> None:
        """Work until SIGTERM or Ctrl-C. Raises the error that has ended the worker."""
        concurrency = self._concurrency
        in_main = concurrency == 1 and threading.current_thread() is threading.main_thread()
        with SIGTERM.caught(), self._queue, ExitStack() as stack, suppress(GraceOver):
            stack.callback(self._give_back)
            watching = Held(self._loop, self._loop.call(Task, tasks, lambda: self._watch(in_main)))
            watching.open()
            try:
                if concurrency == 1:
                    self._handle_jobs()
                else:
                    self._handle_in_threads(concurrency)
            finally:
                with suppress(ClientClosedError):
                    watching.close(failed=False)

    def _give_back(self) -> None:
        """Whatever ends the worker is no failure of the jobs that still run."""
        with suppress(ClientClosedError):
            self._loop.call(self._queue._intake.abandon, None)

    async def _watch(self, in_main: bool) -> None:
        await SIGTERM.wait(self._queue._intake)
        self._queue._intake.stop()
        if in_main:
            await anyio.sleep(self._grace)
            note_grace_over(self._queue._intake, self._grace)
            SIGTERM.interrupt_main()

    def _handle_in_threads(self, count: int) -> None:
        # Daemons, because nothing can end a thread whose job takes longer than the grace.
        threads = [threading.Thread(target=self._in_thread, name="job", daemon=True) for _ in range(count)]
        try:
            for thread in threads:
                thread.start()
            while not self._queue._intake.stopped and self._failure is None:
                time.sleep(_LOOK)
        finally:
            with suppress(ClientClosedError):
                self._queue.stop()
            end = time.monotonic() + self._grace
            for thread in threads:
                if thread.is_alive():
                    thread.join(min(max(end - time.monotonic(), 0), threading.TIMEOUT_MAX))
            if any(thread.is_alive() for thread in threads):
                note_grace_over(self._queue._intake, self._grace)
        if self._failure is not None:
            raise self._failure

    def _in_thread(self) -> None:
        try:
            self._handle_jobs()
        except BaseException as error:  # raised again in the thread of the caller
            self._failure = self._failure or error

    def _handle_jobs(self) -> None:
        intake = self._queue._intake
        job = self._loop.run(intake.take)
        while job is not None:
            failure: BaseException | None = None
            try:
                returned = self._handler(Job(self._loop, intake, job))
            except (Exception, SystemExit) as error:
                note_failure(job, error)
                failure = error
            if isinstance(failure, SystemExit):
                self._loop.call(intake.finish, job, failure)
                raise failure
            if failure is None and inspect.iscoroutine(returned):
                returned.close()
                raise TypeError(_NEEDS_ASYNC)  # to confirm the job would lose it
            job = self._loop.run(self._next, job, failure)

    async def _next(self, job: Delivery, failure: BaseException | None) -> Delivery | None:
        """One visit to the event loop for each job."""
        intake = self._queue._intake
        intake.finish(job, failure)
        if SIGTERM.received:
            intake.stop()
        return await intake.take()
