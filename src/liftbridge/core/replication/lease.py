"""The lease of a leader: how long it may act without contact to the controller.

A disconnected leader does not learn that another one was elected. Anything that needs the other replicas,
such as advancing the high watermark, stops by itself. Acks with policy LEADER and reads from the leader need
no other replica, so they stop when the lease expires.

The controller declares a server dead when no heartbeat has arrived for the session timeout. The lease is
shorter than that timeout and counts from the moment at which the confirmed heartbeat was sent. A silent
leader is therefore not replaced before its lease expires; the difference between the two durations is the
tolerance for clock drift. The controller responds only after a majority has confirmed, since the heartbeat
arrived, that it is still the controller. The server counts a response only once it has applied as much
metadata as the controller had, so a server that was fenced knows which leaderships it has lost.

While a controller is being elected, a leader continues as long as all other in-sync and eligible replicas
confirm within the lease duration that they follow it. The next leader is one of those replicas, unless the
election is unclean, and stops following first, so the old one commits nothing more. However, a confirmation
may come just before an election, so two leaders may act for at most the duration of the lease. Only a stream
with the durability `standard` then acks messages that can be lost. Components that cannot tolerate the
overlap first wait for the latest metadata, as `broker/cursors/store.py` does. A leader that proposes its own
successor may learn of the result seconds later, so it gives up the lease of that partition first
(`LeaderStateMachine.expect_replacement`).

Invariant: a response extends the lease from the time of its request, never from its arrival. Likewise, a
fetch position counts from the time at which the leader sent the last message that the follower had received.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.replication.messages import NEVER


class PartitionLeaderLease:
    """The lease of a server for all partitions that it leads.

    Arguments:
        duration: in the same unit as `now`; shorter than the session timeout.

    Attributes:
        until: the end of the lease without further confirmations; read only.
    """

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self.until = NEVER
        self._broker_epoch = 0

    def set_broker_epoch(self, broker_epoch: int) -> None:
        """Record the broker epoch of the current registration. A new epoch voids earlier confirmations."""
        if broker_epoch != self._broker_epoch:
            self._broker_epoch = broker_epoch
            self.until = NEVER

    def renew(self, broker_epoch: int, sent_at: float) -> None:
        """Extend the lease, because the controller has confirmed the heartbeat sent at the time `sent_at`."""
        if broker_epoch == self._broker_epoch:
            self.until = max(self.until, sent_at + self._duration)

    def is_valid(self, now: float, followed_at: Iterable[float] = ()) -> bool:
        """Whether a leader may act at `now`.

        `followed_at` has, for each possible next leader (`IsrTracker.successors`), the latest time at which
        it is known to have followed this leader. An empty list does not extend the lease.
        """
        return now < self.until or now < min(followed_at, default=NEVER) + self._duration
