# Decides when a leader appends a small batch, so that concurrent messages share one commit.
#
# Every batch costs each replica a write, a report and at least part of a sync, however few messages it has. A
# batch therefore waits
# - for the acks of the previous one, and then
# - for the publishers that have received these acks. Without this, publishers that wait for each ack fall into two
#   groups, and each group waits for the commit of the other.
#
# The second wait would only delay other publishers, such as one with a steady rate. Their messages either come too late
# or continue to arrive during the commit, and the leader then skips that wait more and more often.
#
# A partition that gets only a small share of the server's batches does not wait for publishers, because those that use
# many partitions send their next message elsewhere. It has one batch in flight instead, while the other partitions keep
# the disks and the network busy. Its batches thus grow with the load, although keys spread each request over all.
#
# With a distant follower, waiting for the previous commit would cost a round trip, during which nothing is busy. A
# batch then waits no longer than it would if that follower were near, and any number of batches are in flight.
#
# Invariant: each wait of `delay` has a deadline, so a stuck commit delays a later batch by milliseconds at most.
#
# Uses: nothing

cdef enum:
    MAX_PUBLISHERS = 64  # with more messages in flight, batches are large anyway, and commits should overlap
    MAX_SKIPPED_COMMITS = 255
    MAX_INTERVAL = 8  # a partition waits only if it gets at least one in this many of the server's batches
    MANY_INTERVAL = 2  # with a smaller share than this, other partitions have batches in flight

cdef double PUBLISHER_SECONDS = 50e-6  # about the time that a client needs to handle an ack and send again
cdef double MAX_COMMIT_SECONDS = 0.01


@cython.final
cdef class BatchGatherer:
    """The number of messages that a partition's next batch waits for, and for how long. Times are in seconds."""

    cpdef void measured(self, double seconds) noexcept:
        """Note how long a batch has needed from its arrival to its acks."""
        self.commit_seconds = min(max(seconds - self.distance, 0), MAX_COMMIT_SECONDS)

    cpdef void set_round_trip(self, double seconds) noexcept:
        """Note the round trip to the farthest in-sync follower. That of the empty link does not grow with the load."""
        self.distance = seconds if seconds > MAX_COMMIT_SECONDS else 0

    cpdef void record_batch_number(self, uint64_t number) noexcept:
        """Note the number of this partition's latest batch among all batches of the server."""
        self.interval += (<double> (number - self.number) - self.interval) / 4
        self.number = number

    cpdef void appended(self, size_t count, size_t unacked, double now) noexcept:
        """Note that a batch of `count` messages was appended, and that `unacked` messages now wait for acks."""
        if self.waits:
            self.gathered = True
            if count < self.expected:
                self.back_off()
        self.waits = self.after_acks = False
        self.expected = MAX_PUBLISHERS - unacked if 0 < unacked < MAX_PUBLISHERS else 0
        self.deadline = now + 2 * self.commit_seconds

    cpdef void acked(self, size_t publishers, double now) noexcept:
        """Note that acks were sent. `publishers` counts these acks and those that are still pending."""
        if self.gathered:
            self.gathered = False
            self.backoff //= 2
        self.after_acks = True
        self.expected = publishers if publishers <= MAX_PUBLISHERS and not self.skipped else 0
        self.deadline = now + self.commit_seconds + publishers * PUBLISHER_SECONDS
        self.skipped = max(self.skipped - 1, 0)

    cpdef bint keeps_one_in_flight(self) noexcept:
        """Return whether a batch should wait for the commit of the previous one, however long that takes."""
        return self.interval > MANY_INTERVAL and not self.distance

    cpdef double delay(self, size_t count, double now) noexcept:
        """Return for how long a batch of `count` messages should still wait, or 0 if it should be appended now."""
        if self.gathered and count:
            self.back_off()
        if 0 < count < self.expected and now < self.deadline and self.interval <= MAX_INTERVAL:
            self.waits = self.after_acks
            return self.deadline - now
        return 0

    cdef void back_off(self) noexcept:
        self.gathered = False
        self.skipped = self.backoff
        self.backoff = min(2 * self.backoff + 1, MAX_SKIPPED_COMMITS)
