# The rules that a follower applies for each batch: which data it appends, its high watermark, and its reports.
#
# `FollowerStateMachine` (core/replication/follower.py) documents the attributes and the invariants. It adds the start
# of sessions, the leader's answers, and batches that do not simply continue the log.

cdef enum:
    NO_SESSION = -1


@cython.final
@cython.dataclasses.dataclass
cdef class AppendBatchesAction:
    """Action: append the last `count` received batches unchanged, then call `FollowerStateMachine.on_appended`."""

    count: int64_t


@dataclass(frozen=True)
class NoAction:
    """The message requires no action from the follower."""


NOTHING = NoAction()


cdef class FollowerStateMachineBase:
    """The base of `FollowerStateMachine`: the steady state."""

    cdef public str _broker
    cdef public int64_t epoch, leader_start, _broker_epoch, _high_watermark, _leader_committed
    cdef public LogView _log
    cdef public bint damaged, _answered
    cdef int64_t session
    cdef int64_t copied  # the leader's last `ReplicationDataMessage.copied`, or -1 before its first message
    cdef FetchPosition reported
    cdef double leader_time

    def __cinit__(self):
        self.session = NO_SESSION
        self.copied = -1
        self.leader_time = -INFINITY

    @property
    def _session(self):
        """The number of the current session, or None."""
        return None if self.session == NO_SESSION else self.session

    @_session.setter
    def _session(self, session):
        self.session = NO_SESSION if session is None else session

    # -- fetch positions

    cpdef FetchPosition changed_position(self):
        """Return a fetch position if the log has grown or was synced since the last one; otherwise None."""
        cdef FetchPosition before = self.reported, fetch = self.position()
        if fetch is None or before is None:
            return fetch
        is_same = fetch.next_offset == before.next_offset and fetch.last_epoch == before.last_epoch
        return None if is_same and fetch.synced_offset == before.synced_offset else fetch

    cpdef FetchPosition position(self):
        """Return the current fetch position even if it is unchanged, or None if no fetch session is open."""
        return None if self.session == NO_SESSION else self._report()

    cpdef FetchPosition _report(self):
        cdef LogView log = self._log
        self.reported = FetchPosition(
            self._broker, self._broker_epoch, self.epoch, self.session, log.next_offset, log.last_epoch,
            min(log.next_offset, log.synced_offset), log.start_offset, self.leader_time,
        )
        return self.reported

    # -- messages from the leader

    cpdef receive(self, LeaderMessage message):
        """Return what to do with a message of the leader."""
        if self.damaged:
            return NOTHING
        if type(message) is FetchFencedResponse:
            return self._handle_fenced(message)
        if message.leader_epoch != self.epoch or self.session == NO_SESSION or message.session != self.session:
            return NOTHING  # the session has ended
        if self._log.last_epoch > self.epoch:
            return self._handle_deposed_leader()
        self._answered = True
        if isinstance(message, ReplicationDataMessage):
            return self.handle_data(message)
        return self._handle_answer(message)

    cdef object handle_data(self, ReplicationDataMessage data):
        cdef int64_t end = self._log.next_offset, epoch = self._log.last_epoch, count = 0
        cdef BatchInfo batch
        self.leader_time = max(self.leader_time, data.sent)
        self.leader_start = data.log_start
        self.copied = data.copied if data.copied >= 0 else data.high_watermark + 1
        for batch in data.batches:
            # A nonempty batch of this epoch that continues the log needs no further checks.
            if not (batch.first == end < batch.next_offset and epoch <= batch.epoch == self.epoch):
                action = self._check_batch(batch, end, epoch, may_repeat=count == 0)
                if action is NOTHING:
                    continue
                if action is not None:
                    return action
            end = batch.next_offset
            epoch = batch.epoch
            count += 1
        self._leader_committed = max(self._leader_committed, data.high_watermark)
        if count:
            return AppendBatchesAction(count)
        self.advance_high_watermark()
        return NOTHING

    cpdef int64_t on_appended(self) except? -2:
        """Advance the high watermark after the caller has carried out an `AppendBatchesAction`, and return it."""
        self.advance_high_watermark()
        return self._high_watermark

    cpdef advance_high_watermark(self):
        """Raise the high watermark to the leader's, as far as the log reaches."""
        cdef int64_t last = self._log.next_offset - 1
        self._high_watermark = max(self._high_watermark, min(last, self._leader_committed))

    # -- for the subclass to define

    def _handle_fenced(self, message):
        """Return the action for a `FetchFencedResponse` of any session."""
        raise NotImplementedError

    def _handle_deposed_leader(self):
        """Return the action for a message of a leader whose epoch is older than the end of this log."""
        raise NotImplementedError

    def _handle_answer(self, message):
        """Return the action for any other response to a fetch position of the current session."""
        raise NotImplementedError

    def _check_batch(self, batch, end, epoch, *, may_repeat):
        """Return None if a batch may follow a log that ends at `end` in `epoch`, NOTHING to skip it, or an action."""
        raise NotImplementedError
