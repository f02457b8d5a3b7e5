"""The tasks and threads that call the handler of `work`, one job after another. `working.py` supervises them.

A worker can take a hundred thousand jobs per second, so there is no task, thread or timer for each job.

Invariant: no exception of a handler leaves its runner. Only `sys.exit` and Ctrl-C end the worker.
"""

from __future__ import annotations

import inspect
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import CoroutineType

import anyio
import sniffio

from liftbridge.client._queues.holdings import Delivery
from liftbridge.client._queues.intake import Intake
from liftbridge.client._queues.interruption import Interrupter
from liftbridge.client._queues.jobs import Job
from liftbridge.client._queues.outcomes import leaves_of, log_failure
from liftbridge.client._queues.sigterm import SIGTERM
from liftbridge.client._sync.loop import EventLoop
from liftbridge.client._util.background import DetachedTask, for_signals

Handler = Callable[[Job], Awaitable[object]]
"""Does a job. Returning confirms it, and after an exception it comes again."""

NEEDS_ASYNC = "the handler is `async`, and this client cannot run it: use liftbridge.client.connect"


class Runner(ABC):
    """What the supervisor sees of a task or thread. It is created and used in the event loop.

    Attributes:
        job: the one whose handler is running.
        interruption: the exception with which an interrupted handler has ended.
        failure: why the whole worker has to end.
    """

    def __init__(self, intake: Intake) -> None:
        self.job: Delivery | None = None
        self.ended = anyio.Event()
        self.interruption: BaseException | None = None
        self.failure: BaseException | None = None
        self._intake = intake
        self._interrupted = False

    @abstractmethod
    def interrupt(self) -> None:
        """Raise an exception in the handler. The runner then ends without giving its job a result."""

    def _settle(self, job: Delivery, error: BaseException | None, *, gets_ctrl_c: bool) -> bool:
        """Give a job the result of its handler. Returns whether the runner may take another one."""
        self.job = None
        leaves = [] if error is None else leaves_of(error)
        if any(isinstance(each, (SystemExit, KeyboardInterrupt)) for each in leaves):
            self.failure = error
        if self._interrupted:
            self.interruption = error
            return False
        if error is not None:
            if gets_ctrl_c and any(isinstance(each, KeyboardInterrupt) for each in leaves):
                return False
            log_failure(job, error)
        self._intake.finish(job, error)
        # A task that was cancelled by someone else stays marked as such, so a new one replaces it.
        return error is None or isinstance(error, Exception)


class TaskRunner(Runner):
    """A task that calls an async handler."""

    def __init__(self, intake: Intake, handler: Handler) -> None:
        super().__init__(intake)
        self._handler = handler
        self._task = DetachedTask(self._run, self.ended.set)

    def interrupt(self) -> None:
        self._interrupted = True
        self._task.cancel()

    async def _run(self) -> None:
        intake = self._intake
        # Trio raises KeyboardInterrupt only in the tasks of the program.
        gets_ctrl_c = _in_main_thread() and sniffio.current_async_library() != "trio"
        try:
            while not SIGTERM.received and (job := await intake.take()) is not None:
                self.job = job
                failure = None
                try:
                    running = self._handler(Job(intake, job))
                    if type(running) is CoroutineType or inspect.isawaitable(running):
                        await running
                except BaseException as error:
                    failure = error
                if failure is None and not self._interrupted:  # the usual case, without further calls
                    self.job = None
                    intake.finish(job, None)
                elif not self._settle(job, failure, gets_ctrl_c=gets_ctrl_c):
                    return
        except Exception as error:  # raised again by `work`
            self.failure = error


class ThreadRunner(Runner):
    """Calls a synchronous handler in the thread that calls `run`."""

    def __init__(self, loop: EventLoop, intake: Intake, handler: Callable[[Delivery], object]) -> None:
        super().__init__(intake)
        self._loop = loop
        self._handler = handler
        self._interrupter = Interrupter()
        self._report_end = for_signals(self.ended.set)  # unlike `loop.call`, also while the client closes

    def interrupt(self) -> None:
        self._interrupted = True
        self._interrupter.interrupt()

    def run(self) -> None:
        """Take jobs until the runner has to end."""
        gets_ctrl_c = _in_main_thread()
        try:
            with self._interrupter:
                job = self._loop.run(self._take)
                while job is not None:
                    returned, failure = self._interrupter.call(self._handler, job)
                    if inspect.iscoroutine(returned):
                        returned.close()
                        self.failure = TypeError(NEEDS_ASYNC)  # confirming the job would lose it
                        return
                    job = self._loop.run(self._settle_and_take, job, failure, gets_ctrl_c)
        except Exception as error:  # raised again by `work`
            self.failure = error
        finally:
            with suppress(RuntimeError):  # the event loop is closed
                self._report_end()

    async def _settle_and_take(
        self, job: Delivery, failure: BaseException | None, gets_ctrl_c: bool
    ) -> Delivery | None:
        """One visit to the event loop for each job."""
        return await self._take() if self._settle(job, failure, gets_ctrl_c=gets_ctrl_c) else None

    async def _take(self) -> Delivery | None:
        self.job = None if SIGTERM.received else await self._intake.take()
        return self.job


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
