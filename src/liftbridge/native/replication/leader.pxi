# The rules that a leader applies for each batch: to fetch positions, sending, commits and acks.
#
# `LeaderStateMachine` (core/replication/leader.py) documents the attributes and the invariants. It adds the comparison
# of logs, the ISR and changes of the metadata.


cdef class LeaderStateMachineBase:
    """The base of `LeaderStateMachine`: the steady state."""

    cdef public str broker
    cdef public int64_t epoch, epoch_start, high_watermark
    cdef public bint retired, under_min_isr, may_be_replaced
    cdef public int _handovers
    cdef public IsrTracker isr
    cdef public Mapping broker_epochs
    cdef public dict followers
    cdef public LogView _log
    cdef public object _replicas
    cdef public bint _durable
    cdef public AckLimitTracker _acks

    # -- fetch positions

    cpdef handle_fetch(self, FetchPosition fetch, double now):
        """Handle a fetch position and return the answer. May move the high watermark.

        Within a session, only answers other than `FetchAcceptedResponse` have to be sent.
        """
        cdef FollowerProgress progress
        if (fence := self.fence(fetch)) is not None:
            return FetchFencedResponse(self.epoch, fetch.session, fence)
        if (progress := self.followers.get(fetch.broker)) is None:
            progress = self._add_follower(fetch.broker)
        if progress.outdated(fetch):
            return FetchFencedResponse(self.epoch, fetch.session, FenceReason.OLD_SESSION)
        if not self.ends_in_this_epoch(fetch) and (refusal := self._refusal(fetch, progress)) is not None:
            progress.record_divergence(fetch, now)
            return refusal
        progress.record_fetch(fetch, self._end(), self._durable, now)
        return FetchAcceptedResponse(self.epoch, fetch.session, self.commit())

    cdef object fence(self, FetchPosition fetch):
        if fetch.leader_epoch > self.epoch or fetch.last_epoch > self.epoch:
            # Checked before `retired`, because this server may have been re-elected without knowing it yet.
            return FenceReason.UNKNOWN_LEADER_EPOCH
        if self.retired:
            return FenceReason.NOT_LEADING
        if fetch.leader_epoch < self.epoch:
            return FenceReason.OLD_LEADER_EPOCH
        if fetch.broker == self.broker or fetch.broker not in self._replicas:
            return FenceReason.NOT_A_REPLICA
        if fetch.broker_epoch < self.broker_epochs.get(fetch.broker, 0):
            return FenceReason.OLD_BROKER_EPOCH
        return None

    cdef bint ends_in_this_epoch(self, FetchPosition fetch) except -1:
        """Whether a follower's log ends with a batch that this leader has appended and still has."""
        cdef int64_t start = self._log.start_offset, end = self._log.next_offset
        return fetch.last_epoch == self.epoch and max(start, self.epoch_start) <= fetch.next_offset <= end

    # -- sending

    cpdef FollowerProgress _verified(self, str broker):
        """Return the progress of a follower to which this leader may send, or None."""
        cdef FollowerProgress progress = self.followers.get(broker)
        return progress if progress is not None and progress.verified and not self.retired else None

    cpdef bint has_more(self, str broker) except -1:
        """Whether the log has records that have yet to be sent to a follower."""
        cdef FollowerProgress progress = self._verified(broker)
        return progress is not None and progress.sent_offset < self._log.next_offset

    cpdef ReplicationDataMessage data(self, str broker, int64_t session, batches=(), double now=-INFINITY):
        """Build the data message for a follower's next batches, and record them as sent.

        The batches must start at the position returned by `send_from`. Without batches, the message is a heartbeat.
        `now` is a timestamp that the follower echoes, which extends the leader's lease. Returns None if the fetch
        session has ended.
        """
        cdef FollowerProgress progress = self._verified(broker)
        cdef BatchInfo first, last
        cdef tuple sent = tuple(batches)
        if progress is None or progress.session != session:
            return None
        if sent:
            first = sent[0]
            last = sent[-1]
            assert first.first == progress.sent_offset, (first, progress.sent_offset)
            progress.sent_offset = last.next_offset
            progress.sent_epoch = last.epoch
        return ReplicationDataMessage(self.epoch, session, sent, self.high_watermark, self._log.start_offset, now)

    # -- committing

    cpdef int64_t _end(self) except? -1:
        """Return the offset after the records that this log has as durably as the stream requires."""
        return self._log.synced_offset if self._durable else self._log.next_offset

    cpdef int64_t commit(self) except? -2:
        """Advance the high watermark as far as possible and return it. Call after each append or sync."""
        cdef FollowerProgress progress
        cdef int64_t least
        if self.retired or self.under_min_isr:
            return self.high_watermark
        least = self._end()
        for broker in self.isr.maximal:
            if broker != self.broker:
                progress = self.followers.get(broker)
                if progress is None or not progress.verified:
                    return self.high_watermark
                least = min(least, progress.position(self._durable))
        self.high_watermark = max(self.high_watermark, least - 1)
        return self.high_watermark

    cpdef HighestAckableOffsets acks(self, PartitionLeaderLease lease, double now):
        """Return the offsets up to which acks may be sent."""
        cdef bint acks_ahead = not self._handovers and self.has_lease(lease, now)
        return self._acks.limits(self._end(), self.high_watermark, acks_ahead, now < lease.until)

    cpdef bint has_lease(self, PartitionLeaderLease lease, double now) except -1:
        """Whether the lease is valid, so that the leader may send acks without consulting other servers."""
        if self.retired or self.may_be_replaced:
            return False
        return now < lease.until or lease.is_valid(now, self.followed_at(self.isr.successors))

    # -- for the subclass to define

    def _add_follower(self, broker):
        """Return the new `FollowerProgress` of a replica that fetches for the first time."""
        raise NotImplementedError

    def _refusal(self, fetch, progress):
        """Compare a follower's log with this one. Return None if it may continue, and otherwise the response."""
        raise NotImplementedError

    def followed_at(self, brokers):
        """Return the latest time at which each server is known to have followed this leader."""
        raise NotImplementedError
