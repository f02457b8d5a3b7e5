"""Runs the handler of `Client.work`, and lets running jobs finish when the worker has to end.

The handlers run in tasks of the client. So cancelling `work` does not reach them before their grace is over.

Tests: tests/client/test_client_queues.py, tests/client/test_client_queue_programs.py.
"""

from __future__ import annotations

import inspect
import logging
import math
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from types import CoroutineType, FrameType

import anyio

from liftbridge.client.background import Background, for_signals, protected
from liftbridge.client.background import Job as Task
from liftbridge.client.errors import JobLostError, LiftbridgeError
from liftbridge.client.queues.holdings import Delivery
from liftbridge.client.queues.intake import Intake
from liftbridge.client.queues.jobs import Job

logger = logging.getLogger("liftbridge.client")

Handler = Callable[[Job], Awaitable[object]]
"""Does a job. Returning confirms it, and after an exception it comes again."""


class GraceOver(BaseException):
    """Ends a handler that runs in the main thread."""


class Sigterm:
    """SIGTERM for all workers of a process, unless the program handles it itself."""

    def __init__(self) -> None:
        self.received = False
        self._users = 0
        self._wakers: list[Callable[[], object]] = []
        self._interrupts = False

    @contextmanager
    def caught(self) -> Iterator[None]:
        """Let SIGTERM set `received` during a block. Only the main thread can do that."""
        if threading.current_thread() is not threading.main_thread() or (
            not self._users and signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        ):
            yield
            return
        if not self._users:
            signal.signal(signal.SIGTERM, self._handle)
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            if self._users <= 0:
                self.restore()

    def restore(self) -> None:
        """Let SIGTERM end the process again."""
        self.received, self._interrupts, self._users = False, False, 0
        if signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def interrupt_main(self) -> None:
        """Raise GraceOver in the main thread, which is in `caught`."""
        self._interrupts = True
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self.received = True
        for wake in self._wakers.copy():
            with suppress(RuntimeError):  # its event loop has just ended
                wake()
        if self._interrupts:
            self._interrupts = False
            raise GraceOver

    async def wait(self, intake: Intake) -> None:
        """Wait for the signal, and say so: a program with other tasks does not end with its worker."""
        woken = anyio.Event()
        wake = for_signals(woken.set)
        self._wakers.append(wake)
        try:
            if not self.received:
                await woken.wait()
        finally:
            self._wakers.remove(wake)
        logger.info("SIGTERM: the worker of stream %r ends after its running jobs", intake.opening.stream)


SIGTERM = Sigterm()
if hasattr(os, "register_at_fork"):
    # multiprocessing ends the children of a handler with SIGTERM, and waits for that.
    os.register_at_fork(after_in_child=SIGTERM.restore)


def note_failure(job: Delivery, error: BaseException) -> None:
    """Log the exception of a handler."""
    if not (job.lost and isinstance(error, JobLostError)):  # the intake has told that
        logger.error("%s has failed in delivery %d", job, job.number, exc_info=error)


class Working:
    """The tasks that call a handler."""

    def __init__(self, intake: Intake, handler: Handler, concurrency: int) -> None:
        self._intake = intake
        self._handler = handler
        self._concurrency = concurrency
        self._ending = anyio.Event()
        self._ended = anyio.Event()
        self._failure: BaseException | None = None

    async def run(self, tasks: Background, grace: float) -> None:
        """Work until SIGTERM or cancellation. Raises the error that has ended the worker."""
        async with Task(tasks, self._run):
            try:
                await self._ending.wait()
            finally:
                self._intake.stop()
                with anyio.move_on_after(grace, shield=True):
                    await self._ended.wait()
                if not self._ended.is_set():
                    note_grace_over(self._intake, grace)
        self._intake.abandon(None)
        if self._failure is not None:
            raise self._failure

    async def _run(self) -> None:
        try:
            async with anyio.create_task_group() as watching:
                watching.start_soon(protected(self._end_on_sigterm))
                async with anyio.create_task_group() as handling:
                    for _ in range(self._concurrency):
                        handling.start_soon(protected(self._handle_jobs))
                watching.cancel_scope.cancel()
        finally:
            self._ending.set()
            self._ended.set()

    async def _end_on_sigterm(self) -> None:
        await SIGTERM.wait(self._intake)
        self._ending.set()

    async def _handle_jobs(self) -> None:
        try:
            while not SIGTERM.received and (job := await self._intake.take()) is not None:
                try:
                    running = self._handler(Job(self._intake, job))
                    if type(running) is CoroutineType or inspect.isawaitable(running):
                        await running
                except BaseException as error:
                    self._fail(job, error)
                else:
                    self._intake.finish(job, None)
        except (LiftbridgeError, SystemExit) as error:
            self._failure = self._failure or error
            self._ending.set()

    def _fail(self, job: Delivery, error: BaseException) -> None:
        # On asyncio, a handler that awaits a cancelled task gets a cancellation that is not ours.
        cancelled = isinstance(error, anyio.get_cancelled_exc_class())
        foreign = cancelled and anyio.current_effective_deadline() != -math.inf
        if not (isinstance(error, (Exception, SystemExit)) or foreign):
            raise error
        note_failure(job, error)
        self._intake.finish(job, error)
        if isinstance(error, SystemExit):
            raise error


def note_grace_over(intake: Intake, grace: float) -> None:
    logger.warning(
        "the worker of stream %r ends, and gives back the jobs that have not finished in %g s (grace)",
        intake.opening.stream,
        grace,
    )
