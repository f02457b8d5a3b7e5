"""One task that waits for all sockets of clients and NATS, and calls their readers.

A task that waits for its own socket costs each read a pass of Trio's run loop and two system calls to ask for
the next event. That is more than handling a message that comes alone. So readers park in `read_ready`, and
the poller calls them one after another when their sockets have something (`native/wire_poll.pxi`).

Whatever the readers of a round cause is sent when the round ends (`liftbridge.sockets`), so many clients that
each send one message cost one send to NATS.

In a server, the poller also does the waiting for a while after each message (`Poller.may_stay`).

Invariants:
* A socket leaves the poller before `read_ready` returns or raises, and so before it is closed.
* Readers run one at a time and wait for nothing. What one raises is raised by its own `read_ready`.
* Other tasks wait for the readers of one round at most. Their timers may be two milliseconds late.

Tests: tests/rpc/test_poller.py.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sized
from typing import Any

import outcome
import trio

from liftbridge._wire import POLLER_POSSIBLE, Rounds
from liftbridge.processors import usable_processors
from liftbridge.sockets import Turn

# Without a poller each reader waits for its own socket. The variable is for tests of that.
POSSIBLE = POLLER_POSSIBLE and not os.environ.get("LIFTBRIDGE_NO_POLLER")

# A longer time would cost an idle server a step of the poller in each pass of Trio's loop.
STAY_SECONDS = 0.1

OnReadable = Callable[[], bool]
"""Reads what a socket has without waiting; returns whether to go on."""


class TrioLoop:
    """Tells whether Trio has something to do, without a pass of its run loop.

    This is private to Trio. Its public statistics take too long, and do not have its epoll set. Raises
    ImportError, AttributeError or KeyError if this version of Trio has it elsewhere.

    Attributes:
        ready: the tasks that can run in the next pass.
        fileno: a descriptor that is readable when Trio has events: of sockets, threads or signals.
    """

    def __init__(self) -> None:
        from trio._core._run import GLOBAL_RUN_CONTEXT

        runner: Any = GLOBAL_RUN_CONTEXT.runner
        self.ready: Sized = runner.runq
        self.fileno: int = runner.io_manager._epoll.fileno()
        self._next_deadline: Callable[[], float] = runner.deadlines.next_deadline
        self._now = trio.lowlevel.current_clock().current_time
        self._pass: Any = sys._getframe()
        while self._pass.f_code.co_name != "unrolled_run":
            self._pass = self._pass.f_back
        self.is_last_task()  # raises if it cannot tell

    def is_last_task(self) -> bool:
        """Whether no other task runs in this pass of the loop. Such tasks are not `ready` any more."""
        return not self._pass.f_locals["batch"]

    def until_timer(self) -> float:
        """Return the seconds until the next deadline of a cancel scope."""
        return self._next_deadline() - self._now()

    def timer_is_due(self) -> bool:
        """Whether the deadline of a cancel scope has passed."""
        return self.until_timer() <= 0


def trio_loop() -> TrioLoop | None:
    """Return the running loop, or None. Then the server works, but single messages cost more."""
    try:
        return TrioLoop()
    except (ImportError, AttributeError, KeyError):
        return None


class Poller(Rounds):
    """The sockets and pipes of one event loop.

    Attributes:
        may_stay: whether it may wait for data in the place of Trio's loop. Trio never sees all tasks blocked
            then, which mock clocks need.
    """

    may_stay = False

    async def run_rounds(self) -> None:
        """Call readers until cancelled."""
        loop = trio_loop()
        try:
            while True:
                await trio.lowlevel.wait_readable(self.fileno())
                self.run(loop if loop is not None and loop.is_last_task() else None)
                if self.may_stay and loop is not None:
                    await self._stay(loop)
        finally:
            self.close()

    async def _stay(self, loop: TrioLoop) -> None:
        """Do the waiting while messages keep coming, so that none is delayed by a pass of Trio's loop."""
        until = time.monotonic() + STAY_SECONDS
        while (left := until - time.monotonic()) > 0:
            await trio.lowlevel.checkpoint()
            if not loop.is_last_task():
                had_data = self.run(None)
            else:
                had_data = self.run(loop, 0 if len(loop.ready) else min(left, loop.until_timer()))
            if had_data:
                until = time.monotonic() + STAY_SECONDS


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


def allow_staying() -> None:
    """Let the poller of this event loop wait in the place of Trio's loop."""
    poller = current_poller()
    if poller is not None:
        poller.may_stay = True


def allow_spinning() -> None:
    """Let the poller of this event loop spin, if others have a processor left meanwhile."""
    poller = current_poller()
    if poller is not None:
        poller.may_spin = usable_processors() >= 2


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
