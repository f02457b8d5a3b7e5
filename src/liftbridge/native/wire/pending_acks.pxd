cdef class PendingAcks:
    cdef PendingRecords records
    cdef AckEncoder encoder
    cdef readonly AckQueue leader  # the acks that wait until the leader has stored their messages
    cdef readonly AckQueue commit  # those that wait for the commit
    cdef AckQueue conflicts  # negative acks that wait until the message that caused them is committed
    cdef PendingParts parts
    cdef public bint commits_before_acks
    cdef LocalAckSink router
    cdef const uint8_t* local_data  # its `inboxes`
    cdef size_t local_length

    cdef inline int add_stored(self, const IncomingMessage* message) except -1 nogil
    cdef int add_duplicate(self, const IncomingMessage* message, int64_t first, bint by_id) except -1 nogil
    cdef int add_number_refusal(self, const IncomingMessage* message, const Refusal* refusal) except -1 nogil
    cdef int add_conflict(self, const IncomingMessage* message, int64_t newest) except -1 nogil
    cdef inline size_t count(self) noexcept
    cpdef bytes release(self, int64_t leader, int64_t committed, int64_t now)
    cdef int refuse_batch(self, const Refusal* refusal, int64_t now) except -1
    cdef int refuse_uncommitted(self, const Refusal* refusal, int64_t now) except -1
    cdef void shrink(self) noexcept

    # Internal to this part:
    cdef int push(
        self, AckQueue queue, const IncomingMessage* message, int64_t offset, bint duplicate, const Refusal* refusal,
    ) except -1 nogil
