"""The leader's record of one follower's replication progress in one leader epoch.

Invariants:
- Everything known about the follower's log was reported in this leader epoch and compared with the leader's.
- The latest fetch position counts, even if it is lower than before, because a log can lose its tail.
- The follower has everything that the leader had at the time `last_caught_up`.
"""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge.core.replication.messages import NEVER, FetchPosition


@dataclass(slots=True)
class FollowerProgress:
    """The replication progress of one follower, as its leader knows it.

    Attributes:
        broker_epoch, session: from its latest fetch position.
        verified: whether its position was compared with the leader's log and matches.
        next_offset, synced_offset, log_start: as in its last fetch position.
        sent_offset, sent_epoch: the end of the follower's log when all sent data has arrived: its next
            offset, and the epoch of its last batch.
        last_fetch: time of its last fetch position.
        followed_at: when the leader sent the latest message that the follower has confirmed. The arrival
            time of a fetch position would prove nothing, because it may have been delayed.
        last_caught_up: it has all records that the leader had at this time; NEVER if it never caught up.
        left_isr_at: when the leader learned that it had left the ISR; NEVER if it has not.
    """

    broker_epoch: int = 0
    session: int = 0
    verified: bool = False
    next_offset: int = 0
    synced_offset: int = 0
    log_start: int = 0
    sent_offset: int = 0
    sent_epoch: int = 0
    last_fetch: float = NEVER
    followed_at: float = NEVER
    last_caught_up: float = NEVER
    left_isr_at: float = NEVER
    _mark_offset: int | None = None
    _mark_time: float = NEVER

    def position(self, durable: bool) -> int:
        """Return the follower's synced offset if `durable`, and otherwise the end of its log."""
        return self.synced_offset if durable else self.next_offset

    def renewed(self, fetch: FetchPosition) -> bool:
        """Whether the fetch position starts a session."""
        return (fetch.broker_epoch, fetch.session) > (self.broker_epoch, self.session)

    def outdated(self, fetch: FetchPosition) -> bool:
        """Whether the fetch position is older than a known one."""
        if fetch.broker_epoch != self.broker_epoch:
            return fetch.broker_epoch < self.broker_epoch
        if fetch.session != self.session:
            return fetch.session < self.session
        return self.verified and fetch.next_offset < self.next_offset

    def record_divergence(self, fetch: FetchPosition, now: float) -> None:
        """Record that the follower's log diverges from the leader's, and mark its position as unverified."""
        self.broker_epoch, self.session = fetch.broker_epoch, fetch.session
        self.verified = False
        self.last_fetch = now
        self.followed_at = max(self.followed_at, fetch.leader_time)
        self._mark_offset = None

    def stated(self, fetch: FetchPosition, end: int, durable: bool, now: float) -> None:
        """Record a fetch position that matches the leader's log, which ends at `end`."""
        if not self.verified or self.renewed(fetch):
            self.sent_offset, self.sent_epoch = fetch.next_offset, fetch.last_epoch
            self._mark_offset = None
        self.broker_epoch, self.session = fetch.broker_epoch, fetch.session
        self.verified = True
        self.next_offset = self.synced_offset = fetch.next_offset
        if fetch.synced_offset < self.next_offset:
            self.synced_offset = fetch.synced_offset
        self.log_start = fetch.log_start
        self.last_fetch = now
        if fetch.leader_time > self.followed_at:
            self.followed_at = fetch.leader_time
        self._note_caught_up(end, self.position(durable), now)

    def followed(self, since: float, end: int, durable: bool) -> None:
        """Record that the replica still followed this leader, whose log ends at `end`, at time `since`."""
        self.followed_at = max(self.followed_at, since)
        if self.position(durable) >= end:
            self.last_caught_up = max(self.last_caught_up, since)

    def _note_caught_up(self, end: int, position: int, now: float) -> None:
        """Update `last_caught_up`.

        Under load the leader's log grows constantly, so even a follower that keeps up never reports its
        current end. The leader therefore marks an earlier end, and once the follower reaches the mark, it
        counts as caught up at the time of the mark (KAFKA-4485). The mark stays until it is reached, because
        frequent fetch positions would otherwise move it ahead before the data arrives.
        """
        if position >= end:
            self.last_caught_up = now
            self._mark_offset = None
        elif self._mark_offset is not None and position >= self._mark_offset:
            self.last_caught_up = max(self.last_caught_up, self._mark_time)
            self._mark_offset = None
        if self._mark_offset is None:
            self._mark_offset, self._mark_time = end, now
