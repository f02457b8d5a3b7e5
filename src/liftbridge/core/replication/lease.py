"""The lease of a leader: how long it may act without contact to the controller.

A disconnected leader does not learn that another one was elected. Whatever needs the other replicas, such as
the high watermark, stops by itself. Whatever does not, such as acks of the policy LEADER and reads from the
leader, ends with the lease.

The controller declares a broker dead when no heartbeat has arrived for the session time. The answer to a
heartbeat proves that it arrived at the time of sending or later. The lease is shorter than the session and
counts from the time of sending. So no other leader is elected for silence before the lease ends, as long as
the clocks run at nearly the same speed. The difference between the two durations is the tolerance.
The controller answers only after a majority has confirmed, since the heartbeat arrived, that it still leads.
And an answer counts here only when as much metadata is applied as the controller had then. So a broker that
was fenced and is active again knows what it has lost.

If there is no controller, because one is being elected, a leader continues while all other in-sync and
eligible replicas confirm within the lease that they follow it. The next leader is one of them and stops
following, unless the election is unclean. In an unclean election, and when an operator moves leadership, two
leaders may act for at most the duration of the lease. Components that cannot tolerate this first wait for the
latest metadata, as `broker/internal_streams/cursors.py` does.

Invariant: an answer counts from the time of its request, never from its arrival. A fetch position counts from
the time at which the leader sent the message that the follower had received.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.replication.messages import NEVER


class Lease:
    """The lease of a broker for all partitions that it leads.

    Arguments:
        duration: in the unit of all times here; shorter than the session timeout.

    Attributes:
        until: the end of the lease without further confirmations; read only.
    """

    def __init__(self, duration: float) -> None:
        self._duration = duration
        self.until = NEVER
        self._broker_epoch = 0

    def registered(self, broker_epoch: int) -> None:
        """The broker has registered with this broker epoch. Earlier confirmations are void."""
        if broker_epoch != self._broker_epoch:
            self._broker_epoch = broker_epoch
            self.until = NEVER

    def confirmed(self, broker_epoch: int, sent: float) -> None:
        """The controller has confirmed the heartbeat that was sent at `sent` with that broker epoch."""
        if broker_epoch == self._broker_epoch:
            self.until = max(self.until, sent + self._duration)

    def valid(self, now: float, followed_at: Iterable[float] = ()) -> bool:
        """Whether a leader may act at `now`.

        `followed_at`: for each possible next leader (`InSync.successors`), the time at which it has certainly
            followed this leader (`Progress.followed_at`). Empty if there is none, which does not extend the
            lease.
        """
        if now < self.until:
            return True
        return now < min(followed_at, default=NEVER) + self._duration
