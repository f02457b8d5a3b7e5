"""The lease of a leader: how long it may act without contact to the controller.

A disconnected leader does not learn that another one was elected. Anything that needs the other replicas,
such as advancing the high watermark, stops by itself. Acks with policy LEADER and reads from the leader need
no other replica, so they stop when the lease expires.

The controller declares a broker dead when no heartbeat has arrived for the session timeout. The lease is
shorter than that timeout and counts from the moment at which the confirmed heartbeat was sent. A silent
leader is therefore not replaced before its lease expires; the difference between the two durations is the
tolerance for clock drift. The controller responds only after a majority has confirmed, since the heartbeat
arrived, that it is still the controller. The broker counts a response only once it has applied as much
metadata as the controller had, so a broker that was fenced knows which leaderships it has lost.

While a controller is being elected, a leader continues as long as all other in-sync and eligible replicas
confirm within the lease duration that they follow it. Unless the election is unclean, the next leader is one
of those replicas and stops following first. After an unclean election, and when an operator transfers
leadership, two leaders may act for at most the duration of the lease. Components that cannot tolerate this
first wait for the latest metadata, as `broker/internal_streams/cursors.py` does.

An impaired broker has its partitions taken over without a transfer, and may learn of that seconds later. It
therefore suspends its lease before it asks for that.

Invariant: a response extends the lease from the time of its request, never from its arrival. Likewise, a
fetch position counts from the time at which the leader sent the last message that the follower had received.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.replication.messages import NEVER


class PartitionLeaderLease:
    """The lease of a broker for all partitions that it leads.

    Arguments:
        duration: in the same unit as `now`; shorter than the session timeout.

    Attributes:
        confirmed_until: the end of the lease without further confirmations; read only.
        until: the same, or NEVER while the lease is suspended; read only.
    """

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self.until = self.confirmed_until = NEVER
        self._broker_epoch = 0
        self._is_suspended = False

    def set_broker_epoch(self, broker_epoch: int) -> None:
        """Record the broker epoch of the current registration. A new epoch voids earlier confirmations."""
        if broker_epoch != self._broker_epoch:
            self._broker_epoch = broker_epoch
            self.until = self.confirmed_until = NEVER

    def renew(self, broker_epoch: int, sent_at: float) -> None:
        """Extend the lease, because the controller has confirmed the heartbeat sent at the time `sent_at`."""
        if broker_epoch == self._broker_epoch:
            self.confirmed_until = max(self.confirmed_until, sent_at + self._duration)
            self.set_suspended(is_suspended=self._is_suspended)

    def set_suspended(self, *, is_suspended: bool) -> None:
        """While the lease is suspended, it is invalid whatever has been confirmed."""
        self._is_suspended = is_suspended
        self.until = NEVER if is_suspended else self.confirmed_until

    def is_valid(self, now: float, followed_at: Iterable[float] = ()) -> bool:
        """Whether a leader may act at `now`.

        `followed_at` has, for each possible next leader (`IsrTracker.successors`), the latest time at which
        it is known to have followed this leader. An empty list does not extend the lease.
        """
        if now < self.until:
            return True
        return not self._is_suspended and now < min(followed_at, default=NEVER) + self._duration
