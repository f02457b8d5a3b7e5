"""The role of a replica: what it does with messages. There are four.

| role | what it owns |
|---|---|
| `LeaderRole` (`leading.py`) | the NATS subscription, the batch and the acks that wait, and the followers |
| `FollowerRole` (`following.py`) | the fetches from the leader |
| `OfflineRole` (`offline.py`) | the problem of the log, and the subscription that refuses messages |
| `Role` itself | nothing but refusals: the log is being opened or closed, or the next role is about to begin
|

A replica stores messages while its role is `LeaderRole`, and only then. `Partition.leading` returns that
role, or None. In a paused partition with several replicas, it has no NATS subscription, and so gets no
messages.

Invariants:
- A partition has one role at a time, and only `Partition.transition` replaces it. What the last one owned
  ends with it, and its tasks are cancelled.
- A role that has ended stores nothing. The next one uses the log after these tasks have ended.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import trio

from liftbridge.broker.partitions.reception import Reception
from liftbridge.broker.time_slices import BurstLogger

role_changes = BurstLogger(logging.getLogger("liftbridge.partition"))


class Role:
    """A replica between two roles. It stores nothing.

    Attributes:
        refusals: a subscription whose messages are refused, until another one replaces it. Otherwise
            publishers would wait for acks in vain.
        nursery: in which the task of the replica runs a leader or follower. None once that is cancelled.
    """

    __slots__ = ("nursery", "refusals")

    def __init__(self, refusals: Reception | None = None) -> None:
        self.refusals = refusals
        self.nursery: trio.Nursery | None = None

    def spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task that is cancelled with the role, unless that has happened already."""
        if self.nursery is not None:
            self.nursery.start_soon(task)

    def cancel(self) -> None:
        """Cancel the tasks of the role."""
        if self.nursery is not None:
            self.nursery.cancel_scope.cancel()
            self.nursery = None

    def take_refusals(self) -> Reception | None:
        """Return the subscription that refuses messages, for the next role."""
        refusals, self.refusals = self.refusals, None
        return refusals

    def end(self) -> None:
        """End everything that the role owns, at once."""
        self.cancel()
        if self.refusals is not None:
            self.refusals.end()
            self.refusals = None

    async def wait_subscribed(self) -> None:
        """Wait until NATS knows the current subjects, if the role stores messages."""

    @property
    def acks_wait(self) -> bool:
        return False

    def synced(self, offset: int) -> None:
        """Everything below `offset` is on disk."""

    def written(self) -> None:
        """Batches of the leader were appended."""

    def advanced(self) -> None:
        """Replication has made progress."""

    def shrink_buffers(self) -> None:
        """Release the memory of buffers that were not used since the last call."""
