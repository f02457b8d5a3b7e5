"""An event loop in a background thread, on which `liftbridge.client.sync` runs the client.

The thread is a daemon, because the interpreter would wait for any other thread at its end, and a notebook
rarely closes its client.

Invariants:

- The thread ends when `stop` is called, when nobody refers to the `EventLoop` any more, and at the end of the
  interpreter. Blocks that are still open are left first, the newest first.
- A call returns, whatever happens: a loop that ends cancels all calls.
- An exception in the caller's thread, such as KeyboardInterrupt, cancels the call and waits for its end. So
  no call continues unnoticed.
- A forked process has no such thread. Calls there raise an error, and leaving a block does nothing.

Under gevent and eventlet, threads are greenlets of one thread, which can run one event loop. So the clients
of a thread share a loop there, and it ends with the last of them.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from functools import partial
from typing import Any, Generic, ParamSpec, TypeAlias, TypeVar

from liftbridge.client._tracing.tracing import in_callers_trace
from liftbridge.client.errors import ClientClosedError

P = ParamSpec("P")
T = TypeVar("T")


class EventLoop:
    """An event loop in a thread of its own. Any number of threads may use it."""

    def __init__(self) -> None:
        self._worker = _shared_worker() if _threads_are_greenlets() else _Worker()
        self._kept: _Kept = {}
        self._end = weakref.finalize(self, self._worker.leave, self._kept)
        self._worker.start(self._kept)

    @property
    def forked(self) -> bool:
        """Whether this process is a fork of the one that has the thread."""
        return self._worker.process != os.getpid()

    def run(self, function: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a coroutine function and wait for its result.

        Raises:
            ClientClosedError: the loop has ended, or belongs to the parent process.
            RuntimeError: this is the thread of the loop, which cannot wait for itself.
        """
        worker = self._worker
        if self.forked:
            text = (
                "this process was forked from the one that has connected, and cannot use its client: connect "
                "again in each process, after the fork"
            )
            raise ClientClosedError(text)
        if threading.get_ident() == worker.thread.ident:
            raise RuntimeError("functions that the client calls, such as partitioners, cannot use it")
        call = _Call(partial(in_callers_trace(function), *args, **kwargs))
        try:
            worker.begin(call)
            # Importing Polars makes the system restart a wait without a time-out after Ctrl-C.
            while not call.answer.done():
                with contextlib.suppress(FutureTimeoutError):
                    call.answer.exception(1.0)
            return call.answer.result()
        except CancelledError:
            raise ClientClosedError("the client was closed during the call") from None
        except ClientClosedError as error:
            raise ClientClosedError(str(error).replace("async with", "with")) from None
        except BaseException:
            if not call.answer.done():
                worker.cancel(call)
                with contextlib.suppress(CancelledError):
                    call.answer.exception()
            raise
        finally:
            worker.calls.discard(call)

    def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a plain function in the thread of the loop, where objects of the client may be used."""

        async def calling() -> T:
            return function(*args, **kwargs)

        return self.run(calling)

    def stop(self) -> None:
        """End the thread and wait for its end, unless other clients use it.

        Does nothing if it has ended, or in a forked process.
        """
        self._end()
        if self._worker.ends:
            self._worker.wait()

    def keep(self, task: asyncio.Task[None]) -> None:
        """Cancel this task when the loop ends, after those that were kept later."""
        kept = self._kept
        kept[task] = None
        task.add_done_callback(lambda ended: kept.pop(ended, None))


class Held(Generic[T]):
    """An async context manager that a task of the loop holds open.

    One task has to enter and leave it, because it may have a task group.
    """

    def __init__(self, loop: EventLoop, manager: AbstractAsyncContextManager[T, bool | None]) -> None:
        self._loop = loop
        self._holder = _Holder(manager)

    def open(self) -> T:
        """Enter it; returns what it gives."""
        return self._loop.run(self._open)

    def close(self, *, failed: bool) -> None:
        """Leave it, with an exception if the caller's block has failed. Leaving it twice does nothing."""
        if not self._loop.forked:
            self._loop.run(self._holder.close, failed)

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
            await task  # raises why
        return entered.result()


class _Holder(Generic[T]):
    """The task of a `Held`. It does not refer to the `EventLoop`, as it lives as long as the loop."""

    def __init__(self, manager: AbstractAsyncContextManager[T, bool | None]) -> None:
        self._manager = manager
        self._task: asyncio.Task[None] | None = None
        self._left = asyncio.Event()
        self._failed = False

    def start(self, entered: asyncio.Future[T]) -> asyncio.Task[None]:
        if self._task is not None:
            raise RuntimeError("this object was entered before: make another one")
        self._task = asyncio.create_task(self._hold(entered))
        return self._task

    async def _hold(self, entered: asyncio.Future[T]) -> None:
        with contextlib.suppress(_FailedBlockError):
            async with self._manager as value:
                entered.set_result(value)
                await self._left.wait()
                if self._failed:
                    raise _FailedBlockError

    async def close(self, failed: bool) -> None:
        if self._task is not None and not self._left.is_set():
            self._failed = failed
            self._left.set()
            await self._task


class _FailedBlockError(Exception):
    """Stands for the exception that has left the caller's block. That one may be a KeyboardInterrupt, which
    would end the event loop."""


class _Call(Generic[T]):
    """A coroutine on its way through the loop, and its answer for the thread that waits."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self.answer: Future[T] = Future()
        self._function = function
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> None:
        """Start it. Called in the thread of the loop, as the methods below."""
        self._task = asyncio.get_running_loop().create_task(self._run())
        self._task.add_done_callback(self._end)

    async def _run(self) -> T:
        return await self._function()  # within the task, as wrong arguments raise here

    def cancel(self) -> None:
        """Cancel it; its answer comes when it has ended."""
        if self._task is None:  # the caller was interrupted before it began
            self.answer.cancel()
        else:
            self._task.cancel()

    def _end(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self.answer.cancel()
        elif (error := task.exception()) is not None:
            self.answer.set_exception(error)
        else:
            self.answer.set_result(task.result())


_Kept: TypeAlias = "dict[asyncio.Task[None], None]"
"""The tasks that an `EventLoop` keeps, the oldest first."""


class _Worker:
    """The thread and its loop. It does not refer to the `EventLoop`, so that this one can be collected."""

    def __init__(self) -> None:
        self.process = os.getpid()
        self.calls: set[_Call[Any]] = set()
        self._users: list[_Kept] = []
        # Not `new_event_loop`: trio-asyncio has that make loops that run in Trio only.
        self._loop = asyncio.SelectorEventLoop()
        self._ended = False
        self.ends = False
        """Whether the thread is to end. Nobody may begin to use it."""
        self._stopped = asyncio.Event()
        self._ending: set[asyncio.Task[None]] = set()
        self.thread = threading.Thread(target=self._run, name="liftbridge client", daemon=True)
        self._started = False

    def start(self, kept: _Kept) -> None:
        """An `EventLoop` uses the thread from now on. The first one starts it, and other greenlets run."""
        self._users.append(kept)
        if not self._started:
            self._started = True
            _workers.add(self)
            self.thread.start()

    def begin(self, call: _Call[Any]) -> None:
        """Start a call. It is answered even if the loop ends before it begins."""
        self.calls.add(call)
        if self._ended:  # some loops take calls after that
            self.calls.discard(call)
            raise ClientClosedError("the client is closed")
        try:
            # A context of its own: that of the caller may say that Trio runs here.
            self._loop.call_soon_threadsafe(self._begin, call, context=Context())
        except RuntimeError:  # the loop is closed
            self.calls.discard(call)
            raise ClientClosedError("the client is closed") from None

    def _begin(self, call: _Call[Any]) -> None:
        if self._stopped.is_set():
            call.answer.cancel()
        else:
            call.begin()

    def cancel(self, call: _Call[Any]) -> None:
        """Cancel a call, which may have ended."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call.cancel)

    def leave(self, kept: _Kept) -> None:
        """An `EventLoop` does not use the thread any more. The last one has it end.

        Does not wait: the garbage collector calls this in any thread.
        """
        others = [user for user in self._users if user is not kept]
        if not others:
            self.stop()
            return
        self._users = others
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._cancel_kept, kept)

    def _cancel_kept(self, kept: _Kept) -> None:
        ending = self._loop.create_task(_cancel_newest_first(kept))
        self._ending.add(ending)  # asyncio keeps only weak references to tasks
        ending.add_done_callback(self._ending.discard)

    def stop(self) -> None:
        """Have the thread end, without waiting for that."""
        self.ends = True
        if self.process == os.getpid():
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._stopped.set)

    def wait(self) -> None:
        """Have the thread end, and wait for that."""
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
                call.answer.cancel()
            _workers.discard(self)

    async def _serve(self) -> None:
        await self._stopped.wait()
        for kept in reversed(self._users):
            await _cancel_newest_first(kept)
        await _cancel(*(asyncio.all_tasks() - {asyncio.current_task()}))
        await self._loop.shutdown_asyncgens()


async def _cancel_newest_first(kept: _Kept) -> None:
    while kept:
        task, _ = kept.popitem()
        await _cancel(task)


async def _cancel(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and wait for their end; nobody asks for their results."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


_workers: set[_Worker] = set()


@atexit.register
def _join_all() -> None:
    for worker in list(_workers):
        worker.wait()


def _threads_are_greenlets() -> bool:
    """Whether gevent or eventlet has replaced threads."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    return bool(
        (gevent is not None and gevent.is_module_patched("threading"))
        or (eventlet is not None and eventlet.is_monkey_patched("thread"))
    )


def _shared_worker() -> _Worker:
    """The worker of this thread, which all greenlets share."""
    thread = threading.get_native_id()
    while (worker := _shared.get(thread)) is not None and worker.process == os.getpid():
        if not worker.ends:
            return worker
        worker.wait()  # two loops cannot run at the same time
        if _shared.get(thread) is worker:
            del _shared[thread]
    worker = _shared[thread] = _Worker()
    return worker


_shared: dict[int, _Worker] = {}
"""Workers by the id of the thread in which they and their clients are greenlets."""
