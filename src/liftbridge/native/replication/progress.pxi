# The leader's record of one follower's replication progress in one leader epoch.
#
# Invariants:
# - Everything known about the follower's log was reported in this leader epoch and compared with the leader's.
# - The latest fetch position counts, even if it is lower than before, because a log can lose its tail.
# - The follower has everything that the leader had at the time `last_caught_up`.

cdef enum:
    NO_MARK = -1


cdef class FollowerProgress:
    """The replication progress of one follower, as its leader knows it.

    Attributes:
        broker_epoch, session: from its latest fetch position.
        verified: whether its position was compared with the leader's log and matches.
        next_offset, synced_offset, log_start: as in its last fetch position.
        sent_offset, sent_epoch: the end of the follower's log when all sent data has arrived: its next offset, and the
            epoch of its last batch.
        last_fetch: time of its last fetch position.
        followed_at: when the leader sent the latest message that the follower has confirmed. The arrival time of a
            fetch position would prove nothing, because it may have been delayed.
        last_caught_up: it has all records that the leader had at this time; NEVER if it never caught up.
        left_isr_at: when the leader learned that it had left the ISR; NEVER if it has not.
    """

    cdef public int64_t broker_epoch, session, next_offset, synced_offset, log_start, sent_offset, sent_epoch
    cdef public bint verified
    cdef public double last_fetch, followed_at, last_caught_up, left_isr_at
    cdef int64_t mark_offset
    cdef double mark_time

    def __init__(self, double last_caught_up=-INFINITY):
        self.last_caught_up = last_caught_up
        self.last_fetch = self.followed_at = self.left_isr_at = -INFINITY
        self.mark_offset = NO_MARK

    cpdef int64_t position(self, bint durable) except? -1:
        """Return the follower's synced offset if `durable`, and otherwise the end of its log."""
        return self.synced_offset if durable else self.next_offset

    cpdef bint renewed(self, FetchPosition fetch) except -1:
        """Whether the fetch position starts a session."""
        if fetch.broker_epoch != self.broker_epoch:
            return fetch.broker_epoch > self.broker_epoch
        return fetch.session > self.session

    cpdef bint outdated(self, FetchPosition fetch) except -1:
        """Whether the fetch position is older than a known one."""
        if fetch.broker_epoch != self.broker_epoch or fetch.session != self.session:
            return not self.renewed(fetch)
        return self.verified and fetch.next_offset < self.next_offset

    cdef void record_contact(self, FetchPosition fetch, double now) noexcept:
        self.broker_epoch = fetch.broker_epoch
        self.session = fetch.session
        self.last_fetch = now
        self.followed_at = max(self.followed_at, fetch.leader_time)

    cdef void record_divergence(self, FetchPosition fetch, double now) noexcept:
        """Record that the follower's log diverges from the leader's, and mark its position as unverified."""
        self.record_contact(fetch, now)
        self.verified = False
        self.mark_offset = NO_MARK

    cpdef record_fetch(self, FetchPosition fetch, int64_t end, bint durable, double now):
        """Record a fetch position that matches the leader's log, which ends at `end`."""
        if not self.verified or self.renewed(fetch):
            self.sent_offset = fetch.next_offset
            self.sent_epoch = fetch.last_epoch
            self.mark_offset = NO_MARK
        self.record_contact(fetch, now)
        self.verified = True
        self.next_offset = fetch.next_offset
        self.synced_offset = min(fetch.synced_offset, fetch.next_offset)
        self.log_start = fetch.log_start
        self.update_caught_up(end, self.position(durable), now)

    def followed(self, double since, int64_t end, bint durable) -> None:
        """Record that the replica still followed this leader, whose log ends at `end`, at time `since`."""
        self.followed_at = max(self.followed_at, since)
        if self.position(durable) >= end:
            self.last_caught_up = max(self.last_caught_up, since)

    cdef void update_caught_up(self, int64_t end, int64_t position, double now) noexcept:
        """Update `last_caught_up`.

        Under load the leader's log grows constantly, so even a follower that keeps up never reports its current end.
        The leader therefore marks an earlier end, and once the follower reaches the mark, it counts as caught up at the
        time of the mark (KAFKA-4485). The mark stays until it is reached, because frequent fetch positions would
        otherwise move it ahead before the data arrives.
        """
        if position >= end:
            self.last_caught_up = now
        elif self.mark_offset != NO_MARK:
            if position < self.mark_offset:
                return
            self.last_caught_up = max(self.last_caught_up, self.mark_time)
        self.mark_offset = end
        self.mark_time = now
