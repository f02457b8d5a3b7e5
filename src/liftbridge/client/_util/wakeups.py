"""Wakes tasks that wait for a condition, again and again.

An event of anyio is set once. Whoever replaces it must not leave those behind who wait for the old one.
"""

from __future__ import annotations

import anyio


class Wakeup:
    """`while not condition: await wakeup.wait()`, and `wake` when the condition may have changed."""

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event = anyio.Event()

    def wake(self) -> None:
        """Wake all tasks that wait now."""
        if not self._event.is_set():
            self._event.set()

    async def wait(self) -> None:
        """Wait for the next `wake`."""
        if self._event.is_set():
            self._event = anyio.Event()
        await self._event.wait()
