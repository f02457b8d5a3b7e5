"""Turns SIGTERM into an orderly shutdown of all workers of a process, unless the program handles it
itself."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

import anyio

from liftbridge.client._util.background import for_signals


class Sigterm:
    """The handler of the signal, shared by all workers."""

    def __init__(self) -> None:
        self.received = False
        self._users = 0
        self._wakers: list[Callable[[], object]] = []

    @contextmanager
    def caught(self) -> Iterator[None]:
        """Let SIGTERM set `received` during a block. Only the main thread can do that."""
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
        """Let SIGTERM end the process again."""
        self.received, self._users = False, 0
        if signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self.trigger()

    def trigger(self) -> None:
        """Stop all workers of this process, as the signal does."""
        self.received = True
        for wake in self._wakers.copy():
            with suppress(RuntimeError):  # its event loop has just ended
                wake()

    async def wait(self) -> None:
        """Wait for the signal."""
        woken = anyio.Event()
        wake = for_signals(woken.set)
        self._wakers.append(wake)
        try:
            if not self.received:
                await woken.wait()
        finally:
            self._wakers.remove(wake)


SIGTERM = Sigterm()
if hasattr(os, "register_at_fork"):
    # multiprocessing ends the children of a handler with SIGTERM, and waits for that.
    os.register_at_fork(after_in_child=SIGTERM.restore)
