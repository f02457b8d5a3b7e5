# Decides which acks may be sent.
#
# LEADER: once the message is written (synced, if the stream requires it), the leader's lease is valid and it is not
#         handing over the partition, or once the message is committed.
# ALL:    once the message is committed. If the stream allows unclean elections, the lease must be valid too.
#
# A leader that is the only in-sync replica commits alone. Normally no other replica can be elected then, however long
# the leader is disconnected. With unclean elections one can, and everything that the old leader committed meanwhile
# would be lost. For such streams, an ALL ack therefore also requires a valid lease.
#
# Invariants:
# - An ack limit never decreases, so an ack that was allowed stays allowed.
# - Once the leader has stepped down, no further acks are allowed.


@cython.final
@cython.dataclasses.dataclass
cdef class HighestAckableOffsets:
    """The offsets up to which acks may be sent, by ack policy; -1 for none."""

    leader: int64_t = -1
    all: int64_t = -1


@cython.final
cdef class AckLimitTracker:
    """Tracks up to which offsets a leader may send acks during one leader epoch.

    `unclean` says whether an unclean election may replace this leader.
    """

    cdef bint unclean, is_closed
    cdef readonly int64_t leader  # the last offset that may have been acked ahead of its commit
    cdef int64_t committed

    def __init__(self, bint unclean):
        self.unclean = unclean
        self.leader = self.committed = -1

    cpdef HighestAckableOffsets limits(self, int64_t end, int64_t high_watermark, bint acks_ahead, bint confirmed):
        """Return the current limits.

        Arguments:
            end: the offset after the records that the leader has stored as durably as the stream requires.
            high_watermark: the last committed offset.
            acks_ahead: whether LEADER acks need not wait for the commit.
            confirmed: whether the controller itself has confirmed the lease.
        """
        if self.is_closed:
            return HighestAckableOffsets()
        if confirmed or not self.unclean:
            self.committed = max(self.committed, high_watermark)
        if acks_ahead:
            self.leader = max(self.leader, end - 1)
        return HighestAckableOffsets(max(self.committed, self.leader), self.committed)

    def close(self) -> None:
        """Allow no further acks, because the leader is stepping down."""
        self.is_closed = True
