# The parts that a leader has accepted, until their results are due. This is to parts what ack_queue.pxi is to the
# messages from NATS.
#
# Invariants:
# - Each part gets exactly one result.
# - After a message has failed for a temporary reason, no successor of its part is stored.
#
# Uses: reasons, parts

cdef bytes LEADERSHIP_UNCONFIRMED = temporary_error("the leader cannot confirm that it still leads the partition")


@cython.final
cdef class ReceivedPart:
    """A part on its leader, with the outcomes of its messages so far."""

    def __dealloc__(self):
        free(self.outcomes)

    cdef int refuse(self, uint32_t index, bytes error) except -1:
        if self.errors is None:
            self.errors = {}
        self.outcomes[index].error = self.errors.setdefault(error, len(self.errors) + 1)
        return 0

    cdef int fail(self, uint32_t status, bytes error) except -1:
        cdef FrameWriter results = self.results
        self.results = None
        return results.add_failure(self.header.attempt_id, status, error)

    cdef int answer(self) except -1:
        cdef FrameWriter results = self.results
        cdef object errors = () if self.errors is None else list(self.errors)
        self.results = None
        return results.add_result(
            ResultHeader(self.header.attempt_id, self.commit_time, PART_ANSWERED, self.header.count, len(errors)),
            self.outcomes, errors,
        )

    def on_confirmation(self, bint is_leader) -> None:
        if is_leader:
            self.answer()
        else:
            self.fail(PART_INTERRUPTED, LEADERSHIP_UNCONFIRMED)


cdef ReceivedPart receive_part(const PartHeader* header, FrameWriter results):
    cdef ReceivedPart part = ReceivedPart.__new__(ReceivedPart)
    cdef uint32_t index
    part.header = header[0]
    part.results = results
    part.end = -1
    part.outcomes = <MessageOutcome*> malloc(header.count * sizeof(MessageOutcome) + 1)
    if part.outcomes == NULL:
        raise MemoryError
    for index in range(header.count):
        part.outcomes[index] = MessageOutcome(-1, 0, 0, False)
    return part


@cython.final
cdef class PendingParts:
    """The unanswered parts of one leadership.

    `confirm` is given a callback, which it calls with whether this server still leads the partition.
    """

    def __cinit__(self):
        self.awaiting_sync = []
        self.awaiting_commit = []
        self.awaiting_nats = []
        self.last_attempt_ids = {}

    cdef inline size_t memory(self) noexcept:
        cdef size_t parts = len(self.awaiting_sync) + len(self.awaiting_commit)
        return parts * RECEIVED_PART_BYTES + self.waiting * sizeof(MessageOutcome)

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
        cdef uint32_t index
        for queue in (self.awaiting_sync, self.awaiting_commit):
            while queue and (<ReceivedPart> queue[len(queue) - 1]).end > offset:
                affected.append(queue.pop())
        for part in affected:
            self.waiting -= part.header.count
        affected.reverse()
        if self.current is not None:
            affected.append(self.current)
        for part in affected:
            part.end = -1
            for index in range(part.header.count):
                if 0 <= part.outcomes[index].offset < offset:
                    part.end = offset
                elif part.outcomes[index].offset >= offset or not part.outcomes[index].error:
                    part.refuse(index, error)
            self.current = part
            self.complete_current()
        return self.break_chains(PART_RETRYABLE_ERROR, error)

    cdef int interrupt(self, bytes error) except -1:
        cdef ReceivedPart part
        cdef list parts = self.awaiting_sync + self.awaiting_commit
        if self.current is not None:
            parts.append(self.current)
        self.current = None
        self.awaiting_sync = []
        self.awaiting_commit = []
        self.waiting = 0
        self.break_chains(PART_RETRYABLE_ERROR, error)
        for part in parts:
            part.fail(PART_INTERRUPTED, error)
        return 0

    cdef int break_chains(self, uint32_t status, bytes error) except -1:
        cdef ReceivedPart part
        cdef list parts = self.awaiting_nats
        self.awaiting_nats = []
        self.last_attempt_ids.clear()
        for part in parts:
            part.fail(status, error)
        return 0
