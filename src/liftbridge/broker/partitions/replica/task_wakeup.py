"""Lets the task of an idle replica sleep until something changes.

This uses Trio's low-level API, because a `trio.Event` and a coroutine would add 1 KiB to each idle replica.

Invariant: at most one task waits, and a wakeup without a waiting task is forgotten.
"""

from __future__ import annotations

from collections.abc import Awaitable

import trio


class TaskWakeup:
    """The place where one task sleeps."""

    __slots__ = ("_sleeping",)

    def __init__(self) -> None:
        self._sleeping: trio.lowlevel.Task | None = None

    def wait(self) -> Awaitable[None]:
        """Sleep until `wake` is called. The result must be awaited immediately."""
        self._sleeping = trio.lowlevel.current_task()
        return trio.lowlevel.wait_task_rescheduled(self._abort)  # noqa: ASYNC105

    def wake(self) -> None:
        task = self._sleeping
        self._sleeping = None
        if task is not None:
            trio.lowlevel.reschedule(task)

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        self._sleeping = None
        return trio.lowlevel.Abort.SUCCEEDED
