"""Graceful shutdown of all workers of queues on SIGTERM, unless the program handles that signal itself."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType


class SigtermHandler:
    """The SIGTERM handler that all workers of a process share."""

    def __init__(self) -> None:
        self.received = False
        self._users = 0
        self._wakers: list[Callable[[], object]] = []

    @contextmanager
    def caught(self) -> Iterator[None]:
        """Install the handler during a block, if this is the main thread and no other handler is set."""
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
        """Restore the default action of SIGTERM, which terminates the process."""
        self.received = False
        self._users = 0
        if signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self.trigger()

    def trigger(self) -> None:
        """Stop all workers of this process, as the signal does."""
        self.received = True
        for wake in self._wakers.copy():
            with suppress(RuntimeError):  # the waiter's event loop has just closed
                wake()

    @contextmanager
    def waking(self, wake: Callable[[], object]) -> Iterator[None]:
        """Call `wake` when the signal arrives during a block, or at once if it has arrived.

        It may be called several times, in a signal handler or in another thread.
        """
        self._wakers.append(wake)
        try:
            if self.received:
                wake()
            yield
        finally:
            self._wakers.remove(wake)


SIGTERM = SigtermHandler()
if hasattr(os, "register_at_fork"):
    # A forked child must not inherit the signal handler: multiprocessing stops its children with SIGTERM, and
    # would wait forever for them to exit.
    os.register_at_fork(after_in_child=SIGTERM.restore)
