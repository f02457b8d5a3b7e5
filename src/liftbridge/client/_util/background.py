"""Tasks that do not belong to the task that has started them.

A task group must be entered and left by the same task. Fixtures of tests and lifespans of web applications
enter a block in one task and leave it in another. So the tasks of a client run in a group that has a task of
its own.

Invariants:
- When `Background` or a `Job` is left, its tasks have ended. The owner of a `DetachedTask` has to end it.
- An unexpected exception of a task is raised where its block is left. It never ends other programs' tasks.
- Only the event loop that has opened the client can use it. Another one would wait for ever.
- Ctrl-C is for the tasks of the program. With Trio it would otherwise be raised in whatever runs just then.

This is the only module of the client that knows the event loops: anyio cannot start a task without a group.
"""

from __future__ import annotations

import contextvars
import socket
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import anyio.abc
import sniffio

from liftbridge.client.errors import ClientClosedError


class Background:
    """A group of tasks that any task may open and close: `async with Background() as tasks`.

    Attributes:
        now: the `current_clock` of its event loop.
    """

    def __init__(self) -> None:
        self._group: anyio.abc.TaskGroup | None = None
        self._opened = anyio.Event()
        self._closed = anyio.Event()
        self._failure: Exception | None = None
        self._task: object = None  # asyncio keeps only weak references to tasks
        self._loop: object = None
        self.now = current_clock()

    async def __aenter__(self) -> Background:
        self._loop = _running_loop()
        self._task = _start(self._run)
        with anyio.CancelScope(shield=True):
            await self._opened.wait()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._group is not None
        if self._closed.is_set():  # with its event loop, and this may be another one
            return
        self.check_loop()
        self._group.cancel_scope.cancel()
        with anyio.CancelScope(shield=True):
            await self._closed.wait()
        if self._failure is not None:
            raise self._failure

    def check_loop(self) -> None:
        """Raise ClientClosedError in another event loop than that of the block."""
        if _running_loop() is not self._loop:
            raise ClientClosedError(
                "this client belongs to another event loop, which may be in another thread or have ended: "
                "connect in this one as well, or share a client of liftbridge.client.sync"
            )

    def start_soon(self, work: Callable[..., Coroutine[Any, Any, Any]], *args: object) -> None:
        """Start a task that ends with the block. Raises ClientClosedError behind it."""
        if self._group is None or self._group.cancel_scope.cancel_called:
            raise ClientClosedError("the client is closed: use it inside of its `async with` block")
        self._group.start_soon(protected(work), *args)

    async def _run(self) -> None:
        try:
            async with anyio.create_task_group() as self._group:
                self._opened.set()
                await anyio.sleep_forever()
        except Exception as error:  # raised again where the block is left
            self._failure = error
        finally:
            self._closed.set()


class Job:
    """One task of a `Background` that ends earlier: `async with Job(tasks, work)`."""

    def __init__(self, tasks: Background, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._tasks = tasks
        self._work = work
        self._scope = anyio.CancelScope()
        self._ended = anyio.Event()
        self._failure: Exception | None = None

    async def __aenter__(self) -> Job:
        self._tasks.start_soon(self._run)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._scope.cancel()
        with anyio.CancelScope(shield=True):
            await self._ended.wait()
        if self._failure is not None:
            raise self._failure

    async def _run(self) -> None:
        try:
            with self._scope:
                await self._work()
        except Exception as error:  # raised again where the block is left
            self._failure = error
        finally:
            self._ended.set()


class DetachedTask:
    """A task outside of all cancel scopes, which is cancelled as is usual in its event loop.

    A cancel scope of anyio cancels every `await` within it, also those in `finally` blocks. Code that is
    written for asyncio expects a single CancelledError. `work` may raise nothing but that cancellation.
    """

    def __init__(self, work: Callable[[], Coroutine[Any, Any, None]], on_end: Callable[[], None]) -> None:
        self.cancel: Callable[[], object]
        if sniffio.current_async_library() == "trio":
            scope = anyio.CancelScope()

            async def run() -> None:
                try:
                    with scope:
                        await work()
                finally:
                    on_end()

            _start(run)
            self.cancel = scope.cancel
        else:
            task: Any = _start(work)
            task.add_done_callback(lambda _: on_end())
            self.cancel = task.cancel


def cancels_current_task(error: BaseException) -> bool:
    """Whether an exception is a cancellation of the running task.

    On asyncio, a task that awaits another, cancelled task also gets CancelledError. Python 3.10 cannot tell
    these apart.
    """
    trio, asyncio = sys.modules.get("trio"), sys.modules.get("asyncio")
    if asyncio is None or not isinstance(error, asyncio.CancelledError):
        return trio is not None and isinstance(error, trio.Cancelled)
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop runs in this thread
        return False
    return not hasattr(task, "cancelling") or task.cancelling() > 0


def protected(work: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return a function for a task in which Ctrl-C raises nothing.

    Each task of the client needs it, because a task does not inherit it.
    """
    if sniffio.current_async_library() != "trio":
        return work  # there it is raised in the event loop
    import trio

    @trio.lowlevel.enable_ki_protection
    async def run(*args: object) -> None:
        await work(*args)

    return run


def for_signals(function: Callable[[], object]) -> Callable[[], object]:
    """Return a function for signal handlers. It has the running event loop call this one."""
    loop: Any = _running_loop()
    is_trio = sniffio.current_async_library() == "trio"
    return partial(loop.run_sync_soon if is_trio else loop.call_soon_threadsafe, function)


def current_clock() -> Callable[[], float]:
    """Return `anyio.current_time` for the running event loop. It is faster, and works outside of tasks."""
    if sniffio.current_async_library() == "trio":
        import trio

        return trio.lowlevel.current_clock().current_time
    import asyncio

    return asyncio.get_running_loop().time


async def call_when_readable(watched: socket.socket, callback: Callable[[], None]) -> None:
    """Call a function whenever a socket is readable, until cancelled. It may run outside of a task.

    On asyncio, each wait of anyio registers the socket anew and wakes a task, which a callback saves. The
    default loop of Windows has no such callbacks, and those of trio-asyncio cannot use their loop.
    """
    loop: Any = _running_loop()
    if type(loop).__module__.partition(".")[0] in ("asyncio", "uvloop"):
        with suppress(NotImplementedError):
            loop.add_reader(watched.fileno(), callback)
            try:
                await anyio.sleep_forever()
            finally:
                loop.remove_reader(watched.fileno())
    while True:
        await anyio.wait_readable(watched)
        callback()


def _running_loop() -> object:
    """What is the same object as long as the same event loop runs."""
    if sniffio.current_async_library() == "trio":
        import trio

        return trio.lowlevel.current_trio_token()
    import asyncio

    return asyncio.get_running_loop()


def _start(work: Callable[[], Coroutine[Any, Any, None]]) -> object:
    """Start a task that belongs to the event loop. Only the library that runs it is imported."""
    if sniffio.current_async_library() == "trio":
        import trio

        return trio.lowlevel.spawn_system_task(work, context=contextvars.copy_context())
    import asyncio

    return asyncio.ensure_future(work())


__all__ = [
    "Background",
    "DetachedTask",
    "Job",
    "call_when_readable",
    "cancels_current_task",
    "current_clock",
    "for_signals",
    "protected",
]
