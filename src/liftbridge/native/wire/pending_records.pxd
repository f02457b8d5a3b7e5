cdef class PendingRecords:
    cdef readonly BatchBuilder builder
    cdef DeduplicationState deduplication
    cdef ReceiveCounters counts
    cdef int64_t first_offset  # of the batch
    cdef int64_t last_timestamp
    cdef uint32_t max_messages
    cdef bint keyed
    cdef readonly bint has_no_ack  # whether the batch has a no-ack message (standby.pxi)
    cdef public object on_no_ack  # is called once, for the next no-ack message that is added

    cdef inline int64_t next_offset(self) noexcept nogil
    cdef inline bint is_full(self) noexcept nogil
    cdef inline bint would_be_full(self, uint32_t count, size_t length) noexcept nogil
    cdef inline void place(self, IncomingMessage* message) noexcept nogil
    cdef inline size_t id_key_length(self, const IncomingMessage* message) noexcept nogil
    cdef inline int64_t find_original(self, const IncomingMessage* message, const ByteBuffer* headers) noexcept nogil
    cdef inline int add(
        self, IncomingMessage* message, const ByteBuffer* headers, const record_fields* fields,
    ) except -1 nogil
    cdef inline int add_records(self, const uint8_t* first, size_t size, uint32_t count, bint has_ids) except -1 nogil
    cdef inline void pass_number(self, const IncomingMessage* message) noexcept nogil
    cdef int appended(self, int64_t next_offset) except -1
    cdef int discard(self) except -1

    # Internal to this part:
    cdef inline int add_fields(self, const record_fields* fields, bint is_no_ack, bint has_id) except -1 nogil
    cdef inline int64_t find_id(
        self, const IncomingMessage* message, const ByteBuffer* headers, size_t key_length,
    ) noexcept nogil
