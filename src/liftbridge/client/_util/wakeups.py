"""A reusable event for tasks that wait for a condition.

An anyio event can be set only once, and replacing it carelessly would strand the tasks that wait on it.
"""

from __future__ import annotations

import anyio

from liftbridge.client._util.background import current_event_class


class ReusableEvent:
    """A reusable event. Waiters loop over `wait` until their condition holds; others call `wake`."""

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event: anyio.Event | None = None  # exists only while a task may be waiting

    def wake(self) -> None:
        """Wake all tasks that are currently waiting."""
        if self._event is not None:
            event = self._event
            self._event = None
            event.set()

    async def wait(self) -> None:
        """Wait for the next `wake`."""
        if self._event is None:
            self._event = current_event_class()()
        await self._event.wait()
