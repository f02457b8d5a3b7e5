ctypedef object SinkOwner


cdef class SubscriptionSink:
    cdef readonly SinkOwner owner
    cdef bint touched
    cdef bint filters  # whether this is a `SubjectFilterSink`
    cdef bint routes  # whether this is a `KeyRouterSink`
    cdef bint is_queueing  # whether each message is offered to `enqueue` before `add`
    cdef const uint8_t* mark  # messages that begin with it go to `drop_copy`; NULL for none
    # The current message:
    cdef int64_t ttl  # ns, or TTL_NONE or TTL_BAD
    cdef size_t header_size  # of the NATS header block before the payload, or 0

    # Add a message. Returns 1 if the owner must empty the sink first, otherwise 0.
    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil
    cpdef on_messages(self)

    # Internal to this part:
    cdef int enqueue(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* data, size_t header_size, size_t size,
    ) except -1 nogil
    cdef void reject(self) noexcept nogil
    cdef void drop_copy(self) noexcept nogil
