# The parts that a leader has accepted, until their results are due. This is to parts what ack_queue.pxi is to the
# messages from NATS.
#
# Invariants:
# - Each part gets exactly one result.
# - After a message has failed for a temporary reason, no successor of its part is stored.
#
# Uses: bytes, reasons, parts

cdef bytes LEADERSHIP_UNCONFIRMED = temporary_error("the leader cannot confirm that it still leads the partition")


@cython.final
cdef class ReceivedPart:
    """A part on its leader, with the outcomes of its messages so far."""

    def __dealloc__(self):
        bytes_free(&self.outcomes)

    cdef int add(self, OutcomeRange outcome, bytes error) except -1:
        cdef OutcomeRange* last = NULL
        if self.outcomes.length:
            last = <OutcomeRange*> (self.outcomes.data + self.outcomes.length) - 1
        if error is not None:
            self.errors = self.errors or {}
            outcome.error = self.errors.setdefault(error, len(self.errors) + 1)
        self.decided += outcome.count
        if (
            last != NULL and outcome.offset == (last.offset + last.count if last.offset >= 0 else -1)
            and outcome.timestamp == last.timestamp and outcome.error == last.error
            and outcome.is_duplicate == last.is_duplicate
        ):
            last.count += outcome.count
        elif outcome.count:
            add_bytes(&self.outcomes, &outcome, sizeof(OutcomeRange))
        return 0

    cdef int refuse_from(self, int64_t offset, bytes error) except -1:
        """Refuse the messages whose outcomes rest on the offsets from `offset` on, and those that have none yet."""
        cdef bytes before = bytes_take(&self.outcomes)
        cdef OutcomeRange outcome
        cdef uint32_t kept, count
        cdef size_t index
        self.end = -1
        self.decided = 0
        for index in range(len(before) // sizeof(OutcomeRange)):
            outcome = (<const OutcomeRange*> PyBytes_AS_STRING(before))[index]
            kept = count = outcome.count
            if outcome.offset >= 0:
                outcome.count = kept = min(max(offset - outcome.offset, 0), count)
                self.end = offset if kept else self.end
            self.add(outcome, None)
            self.add(OutcomeRange(-1, 0, count - kept, 0, False), error if kept < count else None)
        count = self.header.count - self.decided
        return self.add(OutcomeRange(-1, 0, count, 0, False), error) if count else 0

    cdef int fail(self, uint32_t status, bytes error) except -1:
        cdef FrameWriter results = self.results
        self.results = None
        return results.add_failure(self.header.attempt_id, status, error)

    cdef int answer(self) except -1:
        cdef FrameWriter results = self.results
        cdef object errors = () if self.errors is None else list(self.errors)
        cdef uint32_t ranges = self.outcomes.length // sizeof(OutcomeRange)
        self.results = None
        return results.add_result(
            ResultHeader(self.header.attempt_id, self.commit_time, PART_ANSWERED, ranges, len(errors)),
            <const OutcomeRange*> self.outcomes.data, errors,
        )

    def on_confirmation(self, bint is_leader) -> None:
        if is_leader:
            self.answer()
        else:
            self.fail(PART_INTERRUPTED, LEADERSHIP_UNCONFIRMED)


cdef ReceivedPart receive_part(const PartHeader* header, FrameWriter results):
    cdef ReceivedPart part = ReceivedPart.__new__(ReceivedPart)
    part.header = header[0]
    part.results = results
    part.end = -1
    return part


@cython.final
cdef class PendingParts:
    """The unanswered parts of one leadership.

    `confirm` is given a callback, which it calls with whether this server still leads the partition.
    """

    def __cinit__(self):
        self.awaiting_sync = []
        self.awaiting_commit = []
        self.last_attempt_ids = {}

    cdef inline size_t memory(self) noexcept:
        cdef size_t parts = len(self.awaiting_sync) + len(self.awaiting_commit)
        return parts * RECEIVED_PART_BYTES + self.waiting * sizeof(OutcomeRange)  # at most

    cdef int complete_current(self) except -1:
        cdef ReceivedPart part = self.current
        self.current = None
        if part.end < 0:
            return self.answer(part)
        (self.awaiting_commit if part.needs_commit else self.awaiting_sync).append(part)
        self.waiting += part.header.count
        return 0

    cdef int release(self, int64_t leader, int64_t committed, int64_t now) except -1:
        self.release_below(self.awaiting_sync, leader, now)
        return self.release_below(self.awaiting_commit, committed, now)

    cdef int release_below(self, list queue, int64_t limit, int64_t now) except -1:
        cdef ReceivedPart part
        cdef Py_ssize_t count = 0
        while count < len(queue) and (<ReceivedPart> queue[count]).end <= limit:
            count += 1
        if count:
            released = queue[:count]
            del queue[:count]
            for part in released:
                self.waiting -= part.header.count
                part.commit_time = now
                self.answer(part)
        return 0

    cdef int answer(self, ReceivedPart part) except -1:
        if not part.needs_confirmation:
            return part.answer()
        self.confirm(part.on_confirmation)
        return 0

    cdef int refuse_from(self, int64_t offset, bytes error) except -1:
        cdef ReceivedPart part = self.current
        cdef list queue, affected = []
        for queue in (self.awaiting_sync, self.awaiting_commit):
            while queue and (<ReceivedPart> queue[len(queue) - 1]).end > offset:
                affected.append(queue.pop())
        for part in affected:
            self.waiting -= part.header.count
        affected.reverse()
        if self.current is not None:
            affected.append(self.current)
        for part in affected:
            part.refuse_from(offset, error)
            self.current = part
            self.complete_current()
        self.last_attempt_ids.clear()
        return 0

    cdef int interrupt(self, bytes error) except -1:
        cdef ReceivedPart part
        cdef list parts = self.awaiting_sync + self.awaiting_commit
        if self.current is not None:
            parts.append(self.current)
        self.current = None
        self.awaiting_sync = []
        self.awaiting_commit = []
        self.waiting = 0
        self.last_attempt_ids.clear()
        for part in parts:
            part.fail(PART_INTERRUPTED, error)
        return 0
