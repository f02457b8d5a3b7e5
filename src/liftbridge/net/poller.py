"""One task that waits for all sockets of the server, and calls their readers and writers.

A task that waits for its own socket costs each read a pass of Trio's run loop and two system calls to ask for
the next event. That is more than handling a single message. So readers park in `read_ready`, and the poller
calls them one after another when their sockets are readable (`native/wire/poll.pxi`). Their output is sent
after the last of them, so many clients that each send one message cost one write to NATS.

On systems without epoll, each socket is waited for by a task. Nothing else differs.

Invariants:
* A socket leaves the poller before `read_ready` returns or raises, and so before it is closed.
* Readers run one at a time and wait for nothing. What one raises is raised by its own `read_ready`.
* The poller keeps the thread only while Trio has nothing else to run.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import outcome
import trio

from liftbridge.native._wire import POLLER_POSSIBLE, EpollLoop, Turn
from liftbridge.util.processors import usable_processors

# The variable lets tests run without epoll on Linux.
POSSIBLE = POLLER_POSSIBLE and not os.environ.get("LIFTBRIDGE_NO_POLLER")


def _idle_seconds(runnable: int = 0) -> float:
    """Return the time until Trio's next deadline; 0 if a thread has called it or other tasks can run."""
    now = trio.lowlevel.current_statistics()
    busy = now.tasks_runnable != runnable or now.run_sync_soon_queue_size
    return 0.0 if busy else now.seconds_to_next_deadline


class _LoneTask(trio.abc.Instrument):
    """Notes whether this pass of Trio's loop runs only one task. The statistics omit the tasks of a pass."""

    is_alone = False

    def after_io_wait(self, timeout: float) -> None:
        self.is_alone = timeout > 0 and _idle_seconds(runnable=1) > 0


class Poller(EpollLoop):
    """The sockets and pipes of one event loop."""

    async def serve(self) -> None:
        """Call readers and writers until cancelled."""
        task = _LoneTask()
        trio.lowlevel.add_instrument(task)
        try:
            while True:
                await trio.lowlevel.wait_readable(self.fileno())
                self.run(_idle_seconds if task.is_alone else None)
        finally:
            self.close()


_poller: trio.lowlevel.RunVar[Poller | None] = trio.lowlevel.RunVar("liftbridge poller")


def current_poller() -> Poller | None:
    """Return the poller of this event loop, which the first call starts; None on systems without epoll."""
    try:
        return _poller.get()
    except LookupError:
        poller = Poller() if POSSIBLE else None
        _poller.set(poller)
        if poller is not None:
            trio.lowlevel.spawn_system_task(poller.serve)
        return poller


def allow_spinning() -> None:
    """Let the poller of this event loop spin, if others have a processor left meanwhile."""
    poller = current_poller()
    if poller is not None:
        poller.may_spin = usable_processors() >= 2


async def read_ready(fd: int, on_readable: Callable[[], bool], turn: Turn) -> None:
    """Have `on_readable` called whenever a socket has something to read, until it returns False.

    `turn` is open meanwhile. Raises what `on_readable` raises.
    """
    poller = current_poller()
    if poller is None:
        more = True
        while more:
            await trio.lowlevel.wait_readable(fd)
            with turn:
                more = on_readable()
        return
    task = trio.lowlevel.current_task()

    def on_end(error: Exception | None) -> None:
        trio.lowlevel.reschedule(task, outcome.Value(None) if error is None else outcome.Error(error))

    def abort(_: Any) -> trio.lowlevel.Abort:
        poller.remove(fd)
        return trio.lowlevel.Abort.SUCCEEDED

    poller.add(fd, on_readable, turn, on_end)
    await trio.lowlevel.wait_task_rescheduled(abort)


def when_writable(fd: int, on_writable: Callable[[], None]) -> Callable[[], object]:
    """Have `on_writable` called once when a socket has room. Returns a function that cancels this."""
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

    trio.lowlevel.spawn_system_task(wait)
    return scope.cancel
