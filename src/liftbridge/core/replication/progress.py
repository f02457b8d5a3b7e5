"""What a leader knows about one follower in one leader epoch.

Invariants:
- Everything that is known about the follower's log was reported in this leader epoch, and compared with the
  leader's log.
- The position is that of the latest fetch position, even if it is lower than before: a log that has lost its
  end counts with what remains.
- `last_caught_up` is a time at which the follower had everything that the leader had, or has received it
  since.
"""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge.core.replication.messages import NEVER, FetchPosition


@dataclass(slots=True)
class Progress:
    """The known state of one follower.

    Attributes:
        broker_epoch, session: those of its newest fetch position.
        verified: whether its position was compared with the leader's log and matches.
        next_offset, synced_offset, log_start: as in its last fetch position.
        sent_offset, sent_epoch: the end of the follower's log when all sent data has arrived: its next
            offset, and the epoch of its last batch.
        last_fetch: time of its last fetch position.
        followed_at: the time at which the leader sent the newest message that the follower has confirmed. So
            it followed this leader then or later. The arrival of a fetch position proves nothing, because it
            may have been delayed.
        last_caught_up: see above; NEVER if it never was.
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
        """Return the end of its replicated records: the written or the synced ones."""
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

    def doubted(self, fetch: FetchPosition, now: float) -> None:
        """Its log diverges from the leader's. No part of it counts until it matches."""
        self.broker_epoch, self.session = fetch.broker_epoch, fetch.session
        self.verified = False
        self.last_fetch = now
        self.followed_at = max(self.followed_at, fetch.leader_time)
        self._mark_offset = None

    def stated(self, fetch: FetchPosition, end: int, durable: bool, now: float) -> None:
        """Its log matches the leader's, which ends at `end`."""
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
        """It has confirmed that it followed its leader, whose log ends at `end`, at `since` or later."""
        self.followed_at = max(self.followed_at, since)
        if self.position(durable) >= end:
            self.last_caught_up = max(self.last_caught_up, since)

    def _note_caught_up(self, end: int, position: int, now: float) -> None:
        """Under load, the leader's log grows constantly, so a follower never reports its current end, even if
        it keeps up. Therefore the follower is compared with an earlier end, and counts as caught up at that
        time when it has reached it (KAFKA-4485).

        This mark stays until it is reached. If each fetch position moved it, frequent ones would move it away
        before the data arrives.
        """
        if position >= end:
            self.last_caught_up = now
            self._mark_offset = None
        elif self._mark_offset is not None and position >= self._mark_offset:
            self.last_caught_up = max(self.last_caught_up, self._mark_time)
            self._mark_offset = None
        if self._mark_offset is None:
            self._mark_offset, self._mark_time = end, now
