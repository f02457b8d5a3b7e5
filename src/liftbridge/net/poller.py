"""One task that waits for all sockets of the server, and calls their readers and writers.

If each socket had its own task, every read would cost an iteration of Trio's run loop and two
system calls to register for the next event, which is more than it costs to handle a message.
Instead, reader tasks park in `read_ready`, and the poller runs their callbacks when their sockets
are readable (`native/wire/poll.pxi`). Output is flushed after the last callback, so many clients
that each send one message cause a single write to NATS.

On systems without epoll, one task per socket does the waiting and runs the same callbacks, and worker threads
do the syncs.

Invariants:
* A socket is removed from the poller before `read_ready` returns or raises, and therefore before
  it is closed.
* Read callbacks run one at a time and never block. An exception from a callback is raised by the `read_ready`
  call that registered it.
* The poller returns to Trio's run loop whenever another task is ready to run, and after 25 ms at most.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import outcome
import trio

from liftbridge.native._wire import POLLER_POSSIBLE, ReadCycle, SocketPollerBase
from liftbridge.util.cgroups import usable_processors
from liftbridge.util.containment import run_contained

# The environment variable lets tests cover the fallback without epoll on Linux.
POSSIBLE = POLLER_POSSIBLE and not os.environ.get("LIFTBRIDGE_NO_POLLER")

T = TypeVar("T")


class MonotonicClock(trio.abc.Clock):
    """The clock of a server's event loop. Unlike Trio's default one, it is read without running bytecode."""

    current_time = staticmethod(time.perf_counter)

    def start_clock(self) -> None:
        pass

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - time.perf_counter()


def _idle_seconds() -> float:
    """Return the time until Trio's next deadline, or 0 if a task or a call from a thread is ready to run."""
    now = trio.lowlevel.current_statistics()
    return 0.0 if now.tasks_runnable or now.run_sync_soon_queue_size else now.seconds_to_next_deadline


class SocketPoller(SocketPollerBase, trio.abc.Instrument):
    """The epoll set that watches all sockets and pipes of one event loop.

    The base class (`native/wire/poll.pxi`) polls and calls the callbacks, and this class has the Trio task.
    """

    async def serve(self) -> None:
        """Call readers and writers until cancelled."""
        self.task = trio.lowlevel.current_task()
        trio.lowlevel.add_instrument(self)
        try:
            while True:
                await trio.lowlevel.wait_readable(self.fileno())
                self.run(_idle_seconds)
        finally:
            self.close()


_poller: trio.lowlevel.RunVar[SocketPoller | None] = trio.lowlevel.RunVar("liftbridge poller")


def current_poller() -> SocketPoller | None:
    """Return the poller of this event loop, starting it on first use. Return None on systems
    without epoll."""
    try:
        return _poller.get()
    except LookupError:
        poller = SocketPoller() if POSSIBLE else None
        _poller.set(poller)
        if poller is not None:
            trio.lowlevel.spawn_system_task(poller.serve)
        return poller


def allow_spinning() -> None:
    """Allow the poller to busy-wait, provided that this leaves a CPU core for other processes."""
    poller = current_poller()
    if poller is not None:
        poller.may_spin = usable_processors() >= 2


def recheck_deadlines() -> None:
    """Make the poller respect a deadline that a read callback has set, if it must be met within 25 ms."""
    if (poller := current_poller()) is not None:
        poller.must_ask_trio = True


async def run_in_thread(work: Callable[[], T], limiter: trio.CapacityLimiter | None = None) -> T:
    """Like `trio.to_thread.run_sync`, for work that a client waits for. The poller notices its end sooner."""
    if (poller := current_poller()) is None:
        return await trio.to_thread.run_sync(work, limiter=limiter)
    poller.awaited_threads += 1
    try:
        return await trio.to_thread.run_sync(work, limiter=limiter)
    finally:
        poller.awaited_threads -= 1


async def read_ready(fd: int, on_readable: Callable[[], bool], read_cycle: ReadCycle) -> None:
    """Call `on_readable` whenever a socket is readable, until the callback returns False.

    Each call happens within a read cycle. Exceptions from the callback propagate to the caller.
    """
    poller = current_poller()
    if poller is None:
        more = True
        while more:
            await trio.lowlevel.wait_readable(fd)
            with read_cycle:
                more = on_readable()
        return
    task = trio.lowlevel.current_task()

    def on_end(error: Exception | None) -> None:
        trio.lowlevel.reschedule(task, outcome.Value(None) if error is None else outcome.Error(error))

    def abort(_: Any) -> trio.lowlevel.Abort:
        poller.remove(fd)
        return trio.lowlevel.Abort.SUCCEEDED

    poller.add(fd, on_readable, read_cycle, on_end)
    await trio.lowlevel.wait_task_rescheduled(abort)


def when_writable(fd: int, on_writable: Callable[[], None]) -> Callable[[], object]:
    """Call `on_writable` once when a socket becomes writable. Return a function that cancels the call."""
    poller = current_poller()
    if poller is not None:
        poller.set_writer(fd, on_writable)
        return lambda: poller.set_writer(fd, None)
    scope = trio.CancelScope()

    async def wait() -> None:
        with scope, suppress(trio.ClosedResourceError):
            await trio.lowlevel.checkpoint_if_cancelled()  # the descriptor may be closed already
            await trio.lowlevel.wait_writable(fd)
            if not scope.cancel_called:
                on_writable()

    trio.lowlevel.spawn_system_task(run_contained, "callback", wait)
    return scope.cancel
