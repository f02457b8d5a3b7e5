"""Lets tasks wait for commits and other changes of a partition.

Waking a task for each message would cost more than the message itself. So a task can leave a callback that
handles each commit while it sleeps, as that of a work queue does. Subscriptions sleep in `readers` instead
(`reading/live.py`).

Invariant: each wait ends with exactly one wakeup.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import outcome
import trio

from liftbridge.native._replication import CommitWaitersBase

OnCommit = Callable[[], bool]
"""A callback that sends newly committed messages, or returns False to leave that to the waiting task. It must
not wake or cancel any task that waits for the partition. Its exceptions are raised in the waiting task, so
they affect neither the commit nor the other readers."""


class CommitWaiters(CommitWaitersBase):
    """The tasks that wait for commits on one partition. A commit calls `committed` of the base class."""

    __slots__ = ()

    waiting: dict[trio.lowlevel.Task, OnCommit | None]

    async def wait(self, on_commit: OnCommit | None = None) -> None:
        """Wait for a change. A commit only wakes the task if `on_commit` returns False or is None."""
        task = trio.lowlevel.current_task()
        self.waiting[task] = on_commit

        def abort(_: Any) -> trio.lowlevel.Abort:
            del self.waiting[task]
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def _wake_task(self, task: trio.lowlevel.Task, result: outcome.Outcome[None]) -> None:
        del self.waiting[task]
        trio.lowlevel.reschedule(task, result)

    def wake(self) -> None:
        """Wake all waiting tasks after a change other than a commit."""
        for task in self.waiting:
            trio.lowlevel.reschedule(task)
        self.waiting.clear()
        if self.readers is not None:
            self.readers.wake_all()
