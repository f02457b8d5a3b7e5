cdef enum:
    RECEIVED_PART_BYTES = 256  # an estimate of its memory


cdef class ReceivedPart:
    cdef PartHeader header
    cdef FrameWriter results  # None once the result is sent
    cdef ByteBuffer outcomes  # `OutcomeRange`s
    cdef uint32_t decided  # how many messages they cover
    cdef dict errors  # their positions in the result; None without any
    cdef int64_t end  # its result waits for the offsets below this one; -1 if it waits for nothing
    cdef bint needs_commit
    cdef bint needs_confirmation  # whether a deposed leader could be wrong about one of its refusals
    cdef int64_t commit_time

    # Add the outcome of the next messages, whose `error` is set here.
    cdef int add(self, OutcomeRange outcome, bytes error) except -1
    cdef int fail(self, uint32_t status, bytes error) except -1
    cdef int answer(self) except -1

    # Internal to this part:
    cdef int refuse_from(self, int64_t offset, bytes error) except -1

cdef ReceivedPart receive_part(const PartHeader* header, FrameWriter results)


cdef class PendingParts:
    cdef list awaiting_sync, awaiting_commit
    cdef ReceivedPart current  # the part whose messages are being added to the sink
    cdef dict last_attempt_ids  # by sender; clearing this makes the successors of all earlier parts retry
    cdef size_t waiting  # the number of messages that wait for a sync or commit
    cdef public object confirm

    # Queue the result of `current`.
    cdef int complete_current(self) except -1
    cdef int release(self, int64_t leader, int64_t committed, int64_t now) except -1
    # Refuse the messages from an offset on, because their batch was not appended.
    cdef int refuse_from(self, int64_t offset, bytes error) except -1
    # Make the senders resend everything, because the outcome is unknown.
    cdef int interrupt(self, bytes error) except -1
    cdef inline size_t memory(self) noexcept

    # Internal to this part:
    cdef int release_below(self, list queue, int64_t limit, int64_t now) except -1
    cdef int answer(self, ReceivedPart part) except -1
