"""Lets tasks sleep until another task, or a callback, has changed something.

The events of Trio and anyio can be set only once, and replacing one carelessly would strand the tasks that
wait for it. The server and the client share this module, so it imports only the library that is running.

Invariant: `wake` and `set` wake every task that is waiting.

Tests: tests/util/test_wakeup.py.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING

import sniffio

if TYPE_CHECKING:
    import asyncio

    import trio


class Wakeup:
    """A reusable event.

    Use `wake` if the tasks check their condition immediately before each wait. Use `set` for a task that
    must also learn of changes that happen while it is working.

    Attributes:
        is_set: whether `set` was called since `wait` last returned.
    """

    __slots__ = ("_event", "_task", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        # The first Trio task that waits needs no event, which would add 1 KiB to each idle replica.
        self._task: trio.lowlevel.Task | None = None
        self._event: trio.Event | asyncio.Event | None = None  # for all other tasks

    def wake(self) -> None:
        """Wake the tasks that are waiting. If there are none, this has no effect."""
        if (task := self._task) is not None:
            import trio

            self._task = None
            trio.lowlevel.reschedule(task)
        if (event := self._event) is not None:
            self._event = None
            event.set()

    def set(self) -> None:
        """Wake the tasks that are waiting, or let the next `wait` return at once.

        Several calls before `wait` returns cause only one wakeup.
        """
        self.is_set = True
        self.wake()

    async def wait(self) -> None:
        """Wait for `wake` or `set`."""
        await (_checkpoint() if self.is_set else self.wait_next())
        self.is_set = False

    def wait_next(self) -> Awaitable[object]:
        """Wait for the next `wake`, without the memory of a coroutine. Await the result immediately."""
        if sniffio.current_async_library() == "trio":
            import trio

            if self._task is None:
                self._task = trio.lowlevel.current_task()
                return trio.lowlevel.wait_task_rescheduled(self._abort)  # noqa: ASYNC105
            if self._event is None:
                self._event = trio.Event()
        elif self._event is None:
            import asyncio

            self._event = asyncio.Event()
        return self._event.wait()

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        import trio

        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


def _checkpoint() -> Awaitable[None]:
    if sniffio.current_async_library() == "trio":
        import trio

        return trio.lowlevel.checkpoint()  # noqa: ASYNC105
    import asyncio

    return asyncio.sleep(0)
