"""One task that waits for all sockets of clients and NATS, and calls their readers.

A task that waits for its own socket costs each read a pass of Trio's run loop and two system calls to ask for
the next event. That is more than handling a message that comes alone. So readers park in `read_ready`, and
the poller calls them one after another when their sockets have something (`native/wire_poll.pxi`).

Whatever the readers of a round cause is sent when the round ends (`liftbridge.sockets`), so many clients that
each send one message cost one send to NATS.

Invariants:
* A socket leaves the poller before `read_ready` returns or raises, and so before it is closed.
* Readers run one at a time and wait for nothing. What one raises is raised by its own `read_ready`.
* Other tasks wait for two milliseconds, and for the readers of one round, at most.

Tests: tests/rpc/test_poller.py.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sized
from typing import Any

import outcome
import trio

from liftbridge._wire import POLLER_POSSIBLE, Rounds
from liftbridge.sockets import Turn

# Without a poller each reader waits for its own socket. The variable is for tests of that.
POSSIBLE = POLLER_POSSIBLE and not os.environ.get("LIFTBRIDGE_NO_POLLER")

OnReadable = Callable[[], bool]
"""Reads what a socket has without waiting; returns whether to go on."""


def ready_tasks() -> Sized | None:
    """Return Trio's queue of tasks that can run. None if this version of Trio has it elsewhere.

    It is private to Trio, and the public statistics take 3 µs, too long for each round. Without it, the
    server works but does not linger for the next message. Tests notice if it is missing.
    """
    try:
        from trio._core._run import GLOBAL_RUN_CONTEXT

        queue: Sized = GLOBAL_RUN_CONTEXT.runner.runq
    except (ImportError, AttributeError):
        return None
    return queue


class Poller(Rounds):
    """The sockets and pipes of one event loop."""

    async def run_rounds(self) -> None:
        """Call readers until cancelled."""
        ready = ready_tasks()
        self.may_spin = len(os.sched_getaffinity(0)) > 1
        try:
            while True:
                await trio.lowlevel.wait_readable(self.fileno())
                self.run(ready)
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
            trio.lowlevel.spawn_system_task(poller.run_rounds)
        return poller


async def read_ready(fd: int, on_readable: OnReadable, turn: Turn) -> None:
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
