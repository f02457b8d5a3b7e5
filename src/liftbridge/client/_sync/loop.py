"""An event loop in a background thread, on which `liftbridge.client.sync` runs the async client.

The thread is a daemon, because the interpreter would otherwise wait for it at exit, and notebooks rarely
close their clients.

Invariants:
- The thread stops when `stop` is called, when the `BackgroundEventLoop` is garbage collected, and at
  interpreter exit. The work of open blocks is finished first, and they are then exited, newest first.
- Every call returns, because a stopping loop cancels all calls.
- An exception in the caller's thread, such as KeyboardInterrupt, cancels the call and waits for it to finish,
  so no call continues unnoticed.
- A forked process does not have the thread. Calls raise an error there, and exiting a block does nothing.

Under gevent and eventlet, threads are greenlets of one OS thread, which can run only one event loop. The
clients of that thread therefore share a loop, which stops with the last of them.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import socket
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic, ParamSpec, TypeVar

from liftbridge.client._tracing.tracing import in_callers_trace
from liftbridge.client._util.endings import Finisher, OrderlyExitError, is_orderly
from liftbridge.client._util.exit_status import call_at_end_of_forked_child, fail_at_exit
from liftbridge.client.errors import ClientClosedError
from liftbridge.util.thread_stopping import raise_if_stopped

P = ParamSpec("P")
T = TypeVar("T")


class BackgroundEventLoop:
    """An asyncio event loop in a background thread, which any number of threads may use."""

    def __init__(self) -> None:
        self._worker = _shared_worker() if _threads_are_greenlets() else _LoopThread()
        self._user = _LoopUser()
        self._end = weakref.finalize(self, self._worker.leave, self._user)
        self._worker.start(self._user)
        self.has_finished_work = False
        """Whether the client was closed in order, so that nothing is left to do for its open blocks."""
        self.is_inherited = False
        """A cheap form of `forked`, which misses forks that bypass Python, such as those of uWSGI."""
        _loops.add(self)

    @property
    def thread_id(self) -> int | None:
        return self._worker.thread.ident

    @property
    def forked(self) -> bool:
        """Whether this process was forked from the one that started the thread."""
        return self._worker.process != os.getpid()

    def run(self, function: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a coroutine function in the loop and wait for its result.

        Raises:
            ClientClosedError: The loop has stopped, or belongs to the parent process.
            RuntimeError: The caller is the loop's own thread, which would deadlock.
        """
        worker = self._worker
        self.check_caller()
        call = _SubmittedCall(partial(in_callers_trace(function), *args, **kwargs))
        try:
            worker.begin(call)
            while not call.wait():
                raise_if_stopped(is_waiting=True)
            return call.result()
        except ClientClosedError as error:
            raise ClientClosedError(str(error).replace("async with", "with")) from None
        except BaseException:
            if not call.is_done:
                worker.cancel(call)
                while not call.wait():
                    pass
            raise
        finally:
            worker.calls.discard(call)

    def check_caller(self) -> None:
        """Raise the errors of `run` that depend on the calling thread."""
        worker = self._worker
        if worker.process != os.getpid():
            text = (
                "this process was forked from the one that has connected, and cannot use its client: connect "
                "again in each process, after the fork"
            )
            raise ClientClosedError(text)
        if threading.get_ident() == worker.thread.ident:
            raise RuntimeError("callbacks, such as partitioners, cannot call the client that runs them")
        raise_if_stopped(is_waiting=False)

    def call_soon(self, function: Callable[[], None]) -> None:
        """Let the loop's thread call a function, without waiting for that. Raises ClientClosedError."""
        self._worker.call_soon(function)

    def call_later(self, seconds: float, function: Callable[[], None]) -> Callable[[], None]:
        """Start a timer in the loop's thread, and return the function that cancels it."""
        return asyncio.get_running_loop().call_later(seconds, function).cancel

    def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a plain function in the loop's thread, where it may use the async client's objects."""

        async def calling() -> T:
            return function(*args, **kwargs)

        return self.run(calling)

    def stop(self) -> None:
        """Stop and join the thread, unless other clients share it. Does nothing in a forked process."""
        self._end()
        if self._worker.ends:
            self._worker.wait()

    def finish_before_stop(self, finish: Finisher) -> None:
        """Call `finish` when the loop stops. If it fails, so does the process, since no caller is left."""
        self._user.finish = finish

    def keep(self, task: asyncio.Task[None]) -> None:
        """Register a task to be cancelled when the loop stops. Tasks are cancelled newest first."""
        kept = self._user.kept
        kept[task] = None
        task.add_done_callback(lambda ended: kept.pop(ended, None))


class BlockingContextAdapter(Generic[T]):
    """An async context manager that a task in the background loop keeps open for a synchronous caller.

    A single task must enter and exit the context manager, because it may contain a task group.
    """

    def __init__(
        self, loop: BackgroundEventLoop, manager: AbstractAsyncContextManager[T, bool | None]
    ) -> None:
        self._loop = loop
        self._holder = _AsyncContextManagerRunner(manager)

    def open(self) -> T:
        """Enter the context manager and return its value."""
        return self._loop.run(self._open)

    def close(self, error: BaseException | None = None) -> None:
        """Exit the context manager as the caller's block has ended, with `error`. This is idempotent."""
        if self._loop.forked:
            return
        stand_in: type[Exception] | None = None
        if error is not None:
            stand_in = OrderlyExitError if is_orderly(error) else _WithBlockFailedError
        try:
            self._loop.run(self._holder.close, stand_in)
        except KeyboardInterrupt as interruption:
            if is_orderly(interruption):  # the block has continued to finish its work, and may have failed
                self._holder.raise_failure()
            raise

    async def _open(self) -> T:
        entered: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        task = self._holder.start(entered)
        self._loop.keep(task)
        either: set[asyncio.Future[Any]] = {task, entered}
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            await _cancel(task)
            raise
        if not entered.done():
            await task  # re-raises the exception from the context manager's `__aenter__`
        return entered.result()


class _AsyncContextManagerRunner(Generic[T]):
    """The task that enters and exits the async context manager of a `BlockingContextAdapter`.

    It must not refer to the `BackgroundEventLoop`, which could then never be garbage collected.
    """

    def __init__(self, manager: AbstractAsyncContextManager[T, bool | None]) -> None:
        self._manager = manager
        self._task: asyncio.Task[None] | None = None
        self._left = asyncio.Event()
        self._stand_in: type[Exception] | None = None

    def start(self, entered: asyncio.Future[T]) -> asyncio.Task[None]:
        if self._task is not None:
            raise RuntimeError(
                "this context manager was entered before and cannot be reused: create a new one"
            )
        self._task = asyncio.create_task(self._hold(entered))
        return self._task

    async def _hold(self, entered: asyncio.Future[T]) -> None:
        with contextlib.suppress(_WithBlockFailedError, OrderlyExitError):
            async with self._manager as value:
                entered.set_result(value)
                await self._left.wait()
                if self._stand_in is not None:
                    raise self._stand_in

    async def close(self, stand_in: type[Exception] | None) -> None:
        if self._task is not None and not self._left.is_set():
            self._stand_in = stand_in
            self._left.set()
            await self._task

    def raise_failure(self) -> None:
        """Raise the exception of the context manager, if it has exited with one."""
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task.result()


class _WithBlockFailedError(Exception):
    """The exception passed to `__aexit__` when the caller's synchronous `with` block has failed.

    The original exception is not used, because a KeyboardInterrupt would stop the event loop.
    """


class _SubmittedCall(Generic[T]):
    """A coroutine that is submitted to the loop, and its outcome, for which the calling thread waits.

    The wait uses a plain lock. Futures and events use `threading.Condition`, which is written in Python, and
    which turns a KeyboardInterrupt at the wrong moment into a RuntimeError.
    """

    _value: T

    def __init__(self, function: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self.is_done = False
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()
        self._function = function
        self._task: asyncio.Task[T] | None = None

    def wait(self) -> bool:
        """Wait up to a second, and return whether the call has ended."""
        # Once Polars is imported, Ctrl-C no longer interrupts a wait without a timeout.
        return self.is_done or self._running.acquire(timeout=1.0)

    def result(self) -> T:
        if self._error is None:
            return self._value
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this object

    def begin(self) -> None:
        """Start the coroutine. Like the methods below, this runs in the loop's thread."""
        self._task = asyncio.get_running_loop().create_task(self._run())
        self._task.add_done_callback(self._end)

    async def _run(self) -> T:
        return await self._function()  # called inside the task, so that argument errors reach the caller

    def cancel(self) -> None:
        """Cancel the coroutine. The call ends only after the coroutine has finished."""
        if self._task is None:  # the call has not started, or has already ended
            self.abandon()
        else:
            self._task.cancel()

    def abandon(self) -> None:
        """End the call without a result, unless it has ended."""
        self._finish(ClientClosedError("the client was closed during the call"))

    def _end(self, task: asyncio.Task[T]) -> None:
        # Freeing a task runs a weakref callback of anyio. In the caller's thread, Python would discard a
        # KeyboardInterrupt that is raised during that callback.
        self._task = None
        if task.cancelled():
            self.abandon()
            return
        if (error := task.exception()) is None:
            self._value = task.result()
        self._finish(error)

    def _finish(self, error: BaseException | None) -> None:
        if not self.is_done:
            self._error = error
            self.is_done = True
            self._running.release()


@dataclass(eq=False)
class _LoopUser:
    """What the thread has to end for one `BackgroundEventLoop`."""

    kept: dict[asyncio.Task[None], None] = field(default_factory=dict)
    """The tasks registered with `BackgroundEventLoop.keep`, oldest first."""
    finish: Finisher | None = None

    async def end(self) -> None:
        """Finish the work of the open blocks, and then cancel their tasks, newest first."""
        if self.finish is not None:
            try:
                await self.finish()
            except Exception as error:  # there is no caller to raise it to
                fail_at_exit(f"a client that was never closed could not finish its work: {error}")
        while self.kept:
            task, _ = self.kept.popitem()
            await _cancel(task)


class _EventLoop(asyncio.SelectorEventLoop):
    """An event loop that can still resolve host names, and so reconnect, while the interpreter exits."""

    async def getaddrinfo(self, host: Any, port: Any, **arguments: Any) -> Any:
        try:
            return await super().getaddrinfo(host, port, **arguments)
        except RuntimeError:  # executors have shut down before the exit handlers run
            return socket.getaddrinfo(host, port, **arguments)


class _LoopThread:
    """The thread and its event loop.

    It must not refer to a `BackgroundEventLoop`, which could then never be garbage collected.
    """

    def __init__(self) -> None:
        self.process = os.getpid()
        self.calls: set[_SubmittedCall[Any]] = set()
        self._submitted: deque[_SubmittedCall[Any]] = deque()
        self._round = 0  # how often the loop has taken the submitted calls
        self._woken_round = -1
        self._users: list[_LoopUser] = []
        # Avoid `new_event_loop`, which trio-asyncio patches to return loops that run only inside Trio.
        self._loop = _EventLoop()
        self._ended = False
        self.ends = False
        """Whether the thread is stopping, and so no further `BackgroundEventLoop` may share it."""
        self._stopped = asyncio.Event()
        self._ending: set[asyncio.Task[None]] = set()
        self.thread = threading.Thread(target=self._run, name="liftbridge client", daemon=True)
        self._started = False

    def start(self, user: _LoopUser) -> None:
        """Register a `BackgroundEventLoop` as a user of this thread, and start the thread if necessary.

        Under gevent or eventlet, starting the thread may switch to other greenlets.
        """
        self._users.append(user)
        if not self._started:
            self._started = True
            _workers.add(self)
            call_at_end_of_forked_child(_join_all)
            self.thread.start()

    def begin(self, call: _SubmittedCall[Any]) -> None:
        """Submit a call. It ends even if the loop stops before it starts."""
        self.calls.add(call)
        if self._ended:
            raise ClientClosedError("the client is closed")
        self._submitted.append(call)
        # Waking the loop is a system call, which threads that call at the same time can share.
        if (current := self._round) != self._woken_round:
            self.call_soon(self._begin_submitted)
            self._woken_round = current

    def call_soon(self, function: Callable[..., None], *args: Any) -> None:
        if self._ended:  # some loops still accept callbacks after they are closed
            raise ClientClosedError("the client is closed")
        try:
            # Use an empty context. If the caller runs under Trio, inheriting its context variables would make
            # sniffio report Trio inside this asyncio loop.
            self._loop.call_soon_threadsafe(function, *args, context=Context())
        except RuntimeError:  # the loop is closed
            raise ClientClosedError("the client is closed") from None

    def _begin_submitted(self) -> None:
        self._round += 1
        while self._submitted:
            call = self._submitted.popleft()
            if self._stopped.is_set():
                call.abandon()
            elif not call.is_done:  # Ctrl-C may have cancelled it already
                call.begin()

    def cancel(self, call: _SubmittedCall[Any]) -> None:
        """Cancel a call. This does nothing if the call has already ended."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call.cancel)

    def leave(self, user: _LoopUser) -> None:
        """Unregister a `BackgroundEventLoop`, and stop the thread if no other one uses it.

        This never waits, because the garbage collector may call it in any thread.
        """
        others = [other for other in self._users if other is not user]
        if not others:
            self.stop()
            return
        self._users = others
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._end_user, user)

    def _end_user(self, user: _LoopUser) -> None:
        ending = self._loop.create_task(user.end())
        self._ending.add(ending)  # asyncio keeps only weak references to tasks
        ending.add_done_callback(self._ending.discard)

    def stop(self) -> None:
        """Ask the thread to stop, without waiting."""
        self.ends = True
        if self.process == os.getpid():
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._stopped.set)

    def wait(self) -> None:
        """Stop the thread and join it."""
        self.stop()
        if self.process == os.getpid() and threading.get_ident() != self.thread.ident:
            self.thread.join()

    def _run(self) -> None:
        try:
            self._loop.run_until_complete(self._serve())
        finally:
            self._loop.close()
            self._ended = True
            for call in list(self.calls):
                call.abandon()
            _workers.discard(self)

    async def _serve(self) -> None:
        await self._stopped.wait()
        for user in reversed(self._users):
            await user.end()
        await asyncio.gather(*self._ending)
        await _cancel(*(asyncio.all_tasks() - {asyncio.current_task()}))
        await self._loop.shutdown_asyncgens()


async def _cancel(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and wait for them to finish, discarding their results."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


_workers: set[_LoopThread] = set()
_loops: weakref.WeakSet[BackgroundEventLoop] = weakref.WeakSet()


def _mark_inherited() -> None:
    for loop in _loops:
        loop.is_inherited = True


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_mark_inherited)


@atexit.register
def _join_all() -> None:
    for worker in list(_workers):
        worker.wait()


def _threads_are_greenlets() -> bool:
    """Return whether gevent or eventlet has monkey-patched threading."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    return bool(
        (gevent is not None and gevent.is_module_patched("threading"))
        or (eventlet is not None and eventlet.is_monkey_patched("thread"))
    )


def _shared_worker() -> _LoopThread:
    """Return the loop thread that all greenlets of this OS thread share."""
    thread = threading.get_native_id()
    while (worker := _shared.get(thread)) is not None and worker.process == os.getpid():
        if not worker.ends:
            return worker
        worker.wait()  # let the old loop finish stopping, since an OS thread can run only one
        if _shared.get(thread) is worker:
            del _shared[thread]
    worker = _shared[thread] = _LoopThread()
    return worker


_shared: dict[int, _LoopThread] = {}
"""The shared loop threads under gevent and eventlet, by OS thread id."""
