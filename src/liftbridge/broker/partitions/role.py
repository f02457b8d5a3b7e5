"""The role of a replica: what it does with messages. There are four.

| role | what it owns |
|---|---|
| `Leading` (`leading.py`) | the NATS subscription, the batch and the acks that wait, and the followers |
| `Following` (`following.py`) | the fetches from the leader |
| `Offline` (`offline.py`) | the problem of the log, and the subscription that refuses messages |
| `Role` itself | nothing but refusals: the log is being opened or closed |

A replica stores messages while its role is `Leading`, and only then. `Partition.leading` returns that role,
or None. In a paused partition with several replicas, it has no NATS subscription, and so gets no messages.

Invariants:
- A partition has one role at a time, and only `Partition._transition` replaces it. What the last one owned
  ends with it.
- A role that has ended stores nothing. The next one uses the log after `idle`.

Tests: tests/broker/test_partition_health.py.
"""

from __future__ import annotations

import logging

from liftbridge.broker.partitions.reception import Reception
from liftbridge.broker.time_slices import BurstLogger

role_changes = BurstLogger(logging.getLogger("liftbridge.partition"))


class Role:
    """A replica whose log is being opened or closed. It stores nothing.

    Arguments:
        before: a role that has ended, and may still use the log.

    Attributes:
        refusals: a subscription whose messages are refused, until another one replaces it. Otherwise
            publishers would wait for acks in vain.
    """

    __slots__ = ("_before", "refusals")

    def __init__(self, refusals: Reception | None = None, before: Role | None = None) -> None:
        self.refusals = refusals
        self._before = before

    def take_refusals(self) -> Reception | None:
        """Return the subscription that refuses messages, for the next role."""
        refusals, self.refusals = self.refusals, None
        return refusals

    def end(self) -> None:
        """End everything that the role owns, at once."""
        if self.refusals is not None:
            self.refusals.end()
            self.refusals = None

    async def idle(self) -> None:
        """Wait until a role that has ended no longer uses the log."""
        if self._before is not None:
            await self._before.idle()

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
