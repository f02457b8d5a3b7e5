"""The tasks that wait for a partition to change, such as those of subscriptions.

Waking a task for each message would cost more than the message itself: it takes a pass of the event loop to
read it, and another one to send it. So a subscription that has sent all committed messages registers a
callback, and its task sleeps. The commit calls the callback, which sends the next messages. The task is woken
for everything else: a change of the partition's state, a client that does not read, or data that is not in
memory.

Invariants:
- A waiting task is woken once, by a change.
- The task sleeps while its callback runs, so they never send at the same time.
- One commit calls a limited number of callbacks, because they delay the event loop. It wakes the other tasks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import trio

SUBSCRIBERS_AT_ONCE = 16

OnCommit = Callable[[], bool]
"""Sends the messages that were just committed. Returns False if the waiting task has to do it. It does not
raise, and it does not wake or cancel tasks that wait for the partition."""


class CommitWaiters:
    """The tasks that wait for one partition. `waiting` always is the same object, so C can check it."""

    __slots__ = ("waiting",)

    def __init__(self) -> None:
        self.waiting: dict[trio.lowlevel.Task, OnCommit | None] = {}

    async def wait(self, on_commit: OnCommit | None = None) -> None:
        """Wait for a change. A commit only wakes the task if `on_commit` returns False or is None."""
        task = trio.lowlevel.current_task()
        self.waiting[task] = on_commit

        def abort(_: Any) -> trio.lowlevel.Abort:
            del self.waiting[task]
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def committed(self) -> None:
        """Notify the waiting tasks that the high watermark has moved."""
        for number, (task, on_commit) in enumerate(list(self.waiting.items())):
            if number >= SUBSCRIBERS_AT_ONCE or on_commit is None or not on_commit():
                del self.waiting[task]
                trio.lowlevel.reschedule(task)

    def wake(self) -> None:
        """Wake all waiting tasks, because something else has changed."""
        for task in self.waiting:
            trio.lowlevel.reschedule(task)
        self.waiting.clear()
