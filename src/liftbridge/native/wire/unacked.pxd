cdef struct SentMessage:
    size_t correlation  # position of its correlation id, counted from the first byte ever stored
    uint32_t length
    bint waits
    bint by_key  # whether the server chose the partition
    void* part  # its `Part`, which the call keeps alive
    void* batch  # its `PendingBatch`, which the call keeps alive, or NULL
    uint32_t index  # in the batch


cdef class UnackedMessages:
    cdef SentMessage* messages
    cdef size_t head
    cdef size_t count
    cdef size_t capacity
    cdef uint64_t first  # number of messages[head]
    cdef ByteBuffer correlations
    cdef size_t base  # the position of correlations.data[0]
    cdef size_t waiting

    cdef uint64_t next_number(self) noexcept
    cdef int add(self, const DecodedRequest* request, void* part, PendingBatch batch) except -1
    # Return a message that waits for its ack, or NULL.
    cdef SentMessage* find(self, uint64_t number) noexcept nogil
    # Remove a message because it was answered. Returns whether it was still waiting.
    cdef bint take(self, uint64_t number) noexcept nogil
    cdef void forget(self) noexcept nogil
    cdef const uint8_t* correlation(self, SentMessage* message) noexcept nogil
