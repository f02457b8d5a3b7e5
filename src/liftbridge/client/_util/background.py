"""Background tasks whose lifetime is independent of the task that started them.

A task group must be entered and exited by the same task, but test fixtures and the lifespan handlers of
web applications enter a block in one task and exit it in another. The client's task group therefore
runs in a dedicated task.

Invariants:
- When a `BackgroundTaskGroup` or `ScopedTask` block exits, its tasks have finished. A `DetachedTask` must be
  cancelled by its owner.
- An unexpected exception in a task is raised when its block exits. It never cancels the application's tasks.
- Only the event loop that opened the client can use it. Another loop would wait forever.
- KeyboardInterrupt goes to the application's tasks. Trio would otherwise raise it in whichever
  task is running.

This module calls Trio and asyncio directly, because anyio cannot start a task outside a task group.
"""

from __future__ import annotations

import contextvars
import socket
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, cast

import anyio
import anyio.abc
import sniffio

from liftbridge.client.errors import ClientClosedError


class BackgroundTaskGroup:
    """A task group that one task may enter and another may exit.

    Attributes:
        now: Returns the current time of the group's event loop.
        loop_has_ended: Whether the event loop's shutdown cancelled the tasks while the block was open.
    """

    def __init__(self) -> None:
        self._group: anyio.abc.TaskGroup | None = None
        self._opened = anyio.Event()
        self._closed = anyio.Event()
        self._failure: Exception | None = None
        self._task: object = None  # asyncio keeps only weak references to tasks
        self._loop: object = None
        self.now = current_clock()
        self.loop_has_ended = False

    async def __aenter__(self) -> BackgroundTaskGroup:
        self._loop = _running_loop()
        self._task = _start(self._run)
        with anyio.CancelScope(shield=True):
            await self._opened.wait()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._group is not None
        if self._closed.is_set():  # the task group already ended when its event loop shut down
            return
        self.check_loop()
        self._group.cancel_scope.cancel()
        with anyio.CancelScope(shield=True):
            await self._closed.wait()
        if self._failure is not None:
            raise self._failure

    def check_loop(self) -> None:
        """Raise ClientClosedError if called from another event loop than the one that entered the block."""
        if _running_loop() is not self._loop:
            raise ClientClosedError(
                "this client belongs to another event loop, which may be in another thread or have ended: "
                "connect in this one as well, or share a client of liftbridge.client.sync"
            )

    def start_soon(self, work: Callable[..., Coroutine[Any, Any, Any]], *args: object) -> None:
        """Start a task that is cancelled when the block exits. Raises ClientClosedError after the exit."""
        if self._group is None or self._group.cancel_scope.cancel_called:
            raise ClientClosedError("the client is closed: use it inside its `async with` block")
        self._group.start_soon(protected(work), *args)

    async def _run(self) -> None:
        try:
            async with anyio.create_task_group() as self._group:
                self._opened.set()
                try:
                    await anyio.sleep_forever()
                finally:
                    self.loop_has_ended = not self._group.cancel_scope.cancel_called
        except Exception as error:  # re-raised when the block exits
            self._failure = error
        finally:
            self._closed.set()


class ScopedTask:
    """A task in a `BackgroundTaskGroup` that runs only for the duration of an `async with` block."""

    def __init__(self, tasks: BackgroundTaskGroup, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._tasks = tasks
        self._work = work
        self._scope = anyio.CancelScope()
        self._ended = anyio.Event()
        self._failure: Exception | None = None

    async def __aenter__(self) -> ScopedTask:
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
        except Exception as error:  # re-raised when the block exits
            self._failure = error
        finally:
            self._ended.set()


class DetachedTask:
    """A task that runs outside all cancel scopes. On asyncio, it is cancelled with `Task.cancel`.

    An anyio cancel scope cancels every `await` inside it, even in `finally` blocks, whereas code written for
    asyncio expects a single CancelledError. The function `work` must not raise any other exception.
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
    """Return whether an exception is a cancellation of the running task.

    On asyncio, a task also gets CancelledError when it awaits another task that was cancelled. Python 3.10
    cannot distinguish the two cases.
    """
    trio = sys.modules.get("trio")
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or not isinstance(error, asyncio.CancelledError):
        return trio is not None and isinstance(error, trio.Cancelled)
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop runs in this thread
        return False
    return not hasattr(task, "cancelling") or task.cancelling() > 0


def protected(work: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Wrap a task's function so that Trio does not raise KeyboardInterrupt in it.

    Every task of the client needs this, because tasks do not inherit the protection.
    """
    if sniffio.current_async_library() != "trio":
        return work  # only Trio needs this protection
    import trio

    @trio.lowlevel.enable_ki_protection
    async def run(*args: object) -> None:
        await work(*args)

    return run


def threadsafe_callback(function: Callable[[], object]) -> Callable[[], object]:
    """Return a callback, safe in signal handlers and threads, that runs `function` in this event loop."""
    loop: Any = _running_loop()
    is_trio = sniffio.current_async_library() == "trio"
    return partial(loop.run_sync_soon if is_trio else loop.call_soon_threadsafe, function)


def current_clock() -> Callable[[], float]:
    """Return a faster equivalent of `anyio.current_time` that also works outside tasks."""
    if sniffio.current_async_library() == "trio":
        import trio

        return trio.lowlevel.current_clock().current_time
    import asyncio

    return asyncio.get_running_loop().time


def current_event_class() -> Callable[[], anyio.Event]:
    """Return a faster equivalent of `anyio.Event`, for events that are awaited only before they are set."""
    library: Any = sys.modules[sniffio.current_async_library()]
    return cast("Callable[[], anyio.Event]", library.Event)


async def call_when_readable(watched: socket.socket, callback: Callable[[], None]) -> None:
    """Call `callback`, possibly outside any task, whenever a socket is readable, until cancelled.

    On asyncio this uses `loop.add_reader`, which is cheaper than anyio's `wait_readable`: that registers the
    socket and wakes a task for each wait. Other loops use anyio, because the default loop on Windows has no
    `add_reader`, and under trio-asyncio a callback cannot access the event loop.
    """
    loop: Any = _running_loop()
    # The synchronous client's loop is a subclass of asyncio's.
    if type(loop).__module__.partition(".")[0] in ("asyncio", "uvloop", "liftbridge"):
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
    """Return an object that identifies the running event loop."""
    if sniffio.current_async_library() == "trio":
        import trio

        return trio.lowlevel.current_trio_token()
    import asyncio

    return asyncio.get_running_loop()


def _start(work: Callable[[], Coroutine[Any, Any, None]]) -> object:
    """Start a task that belongs to the event loop, importing only the async library in use."""
    if sniffio.current_async_library() == "trio":
        import trio

        return trio.lowlevel.spawn_system_task(work, context=contextvars.copy_context())
    import asyncio

    return asyncio.ensure_future(work())
