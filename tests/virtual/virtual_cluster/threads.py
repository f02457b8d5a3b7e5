"""Worker threads that take virtual time and cannot race.

Work for a thread usually runs in one piece in the event loop, between two short delays. While the disk of its
server is slow or hangs, the work has to stop in the middle of a function and keep its locks. It then gets a
real thread, which takes turns with the event loop. So does a thread that the product starts itself.

Invariant: only one thread runs at any time, and the seed decides which.
"""

from __future__ import annotations

import _thread
import contextvars
import inspect
import math
import threading
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import outcome
import trio

from virtual_cluster.world import CURRENT, Changes, Process, describe, world

_local = threading.local()
_after_turn: list[Callable[[], None]] = []  # what the running thread has left to the event loop
_lock_released = Changes()


class _SteppedThread:
    """A real thread that runs only while the event loop waits for it."""

    def __init__(self, work: Callable[[], Any]) -> None:
        self._work = work
        self._own_turn, self._loop_turn = _thread.allocate_lock(), _thread.allocate_lock()
        self._own_turn.acquire()
        self._loop_turn.acquire()
        self._awaited: Callable[[], Awaitable[None]] | None = None
        self._result: outcome.Outcome | None = None

    async def run(self) -> outcome.Outcome:
        _thread.start_new_thread(contextvars.copy_context().run, (self._main,))
        while True:
            self._loop_turn.acquire()
            while _after_turn:
                _after_turn.pop()()
            if self._result is not None:
                return self._result
            await self._awaited()
            self._own_turn.release()

    def _main(self) -> None:
        _local.thread = self
        self._result = outcome.capture(self._work)
        self._loop_turn.release()

    def block_on(self, awaited: Callable[[], Awaitable[None]]) -> None:
        self._awaited = awaited
        self._loop_turn.release()
        self._own_turn.acquire()


def is_in_thread() -> bool:
    return hasattr(_local, "thread")


def block_on(awaited: Callable[[], Awaitable[None]], what: str) -> None:
    """Block the calling worker thread until `awaited` has returned in the event loop.

    The event loop itself cannot block here. A real server would freeze, so that fails the run.
    """
    if (thread := getattr(_local, "thread", None)) is None:
        stack = "".join(traceback.format_stack(limit=12))
        world.faults.append(text := f"{stack}the event loop of {CURRENT.get().name} waits for {what}")
        raise AssertionError(text)
    thread.block_on(awaited)


def run_in_event_loop(function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
    """Replace `trio.from_thread.run`, and `anyio.run` and `trio.run` in a thread."""
    results = []

    async def run() -> None:
        results.append(await outcome.acapture(function, *args))

    block_on(run, "another event loop")
    return results.pop().unwrap()


def _call_in_event_loop(function: Callable[[], None]) -> None:
    if is_in_thread():
        _after_turn.append(function)
    else:
        function()


class SteppedEvent:
    """Replaces `threading.Event` in the product. Work that runs in one piece does not wait for it."""

    def __init__(self) -> None:
        self._is_set, self._changes = False, Changes()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        _call_in_event_loop(self._changes.announce)

    def wait(self, timeout: float | None = None) -> bool:
        async def wait() -> None:
            with trio.move_on_after(math.inf if timeout is None else timeout):
                await self._changes.wait()

        if not self._is_set and is_in_thread():
            block_on(wait, "an event")
        return self._is_set


class SteppedLock:
    """Replaces `threading.Lock` in the product, so that a thread that waits for it gives up its turn."""

    def __init__(self) -> None:
        self._locked = self._contended = False

    def acquire(self, blocking: bool = True) -> bool:
        while self._locked:
            if not blocking:
                return False
            self._contended = True
            block_on(_lock_released.wait, "a lock that is held during a sync")
        self._locked = True
        return True

    def release(self, *_: object) -> None:
        if self._contended:
            _call_in_event_loop(_lock_released.announce)
        self._locked = self._contended = False

    def locked(self) -> bool:
        return self._locked

    __enter__, __exit__ = acquire, release


async def _switch_threads() -> None:
    """Let a moment pass, which cannot be cancelled."""
    world.call_soon(partial(trio.lowlevel.reschedule, trio.lowlevel.current_task()))
    await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)


async def _perform(work: Callable[[], Any], *, may_block: bool = False) -> outcome.Outcome:
    process: Process = CURRENT.get()
    await _switch_threads()
    if may_block or process.unfinished_threads or (process.machine and process.machine.disk.delays_syncs):
        process.unfinished_threads += 1
        with trio.CancelScope(shield=True):
            result = await _SteppedThread(work).run()
        process.unfinished_threads -= 1
    else:
        result = outcome.capture(work)
    await _switch_threads()
    return result


async def run_blocking(work: Callable[[], Any]) -> Any:
    """Run work that may wait for an event loop of its own, such as a command."""
    return (await _perform(work, may_block=True)).unwrap()


async def run_sync(
    function: Callable[..., Any],
    *args: Any,
    abandon_on_cancel: bool = False,
    limiter: trio.CapacityLimiter | None = None,
    thread_name: str | None = None,
) -> Any:
    """Replace `trio.to_thread.run_sync`. The work cannot be cancelled once it has begun."""
    limiter = limiter or CURRENT.get().limiter
    finished, results = trio.Event(), []
    await limiter.acquire_on_behalf_of(finished)

    def deliver(result: outcome.Outcome) -> None:
        limiter.release_on_behalf_of(finished)
        results.append(result)
        finished.set()

    if abandon_on_cancel:
        start_thread_soon(lambda: function(*args), deliver)
        await finished.wait()
    else:
        # Work that is given a coroutine function runs an event loop, which calls back into Trio.
        calls_back = any(map(inspect.iscoroutinefunction, args))
        deliver(await _perform(lambda: function(*args), may_block=calls_back))
    return results.pop().unwrap()


def start_thread_soon(
    function: Callable[[], Any], deliver: Callable[[outcome.Outcome], None], name: str | None = None
) -> None:
    """Replace `trio.lowlevel.start_thread_soon`."""

    async def work() -> None:
        deliver(await _perform(function))

    trio.lowlevel.spawn_system_task(work)


def start_thread(thread: threading.Thread) -> None:
    """Replace `threading.Thread.start`."""

    async def run() -> None:
        result = await _SteppedThread(thread.run).run()
        if isinstance(result, outcome.Error):
            world.faults.append(f"the thread {thread.name!r} has crashed:\n{describe(result.error)}")

    trio.lowlevel.spawn_system_task(run)
