cdef enum:
    MAX_BATCH_MESSAGES = 10000  # as in api.proto

# Decode what the messages of a `PublishBatchRequest` have in common, and check all of them. Returns their number, or -1
# if the request is invalid.
cdef Py_ssize_t decode_batch(const uint8_t* p, const uint8_t* end, DecodedRequest* common) noexcept nogil
# Decode the first message at or after `p` as the request that would publish it alone. Returns its end, or NULL if there
# is none. `decode_batch` must have accepted the batch.
cdef const uint8_t* next_message(
    const DecodedRequest* common, const uint8_t* p, uint32_t index, DecodedRequest* request,
) noexcept nogil
# Decode one message of a call of this kind. Returns -1 if it is invalid.
cdef int decode_alone(PublishCallKind kind, const uint8_t* p, size_t length, DecodedRequest* request) noexcept nogil

cdef struct MessageResult:
    int64_t offset
    int64_t timestamp
    uint32_t partition
    bint duplicate


cdef class PendingBatch:
    cdef bytes correlation
    cdef uint32_t count
    cdef uint32_t submitted  # how many messages have been published or refused
    cdef uint32_t unanswered
    cdef MessageResult* results
    cdef bint by_key  # whether the server has chosen the partition of any message
    cdef bint silent  # whether the batch is answered only if it has refusals
    cdef bint is_numbered_per_stream
    cdef bint is_abandoned  # whether it gets no response, so that the client resends it
    cdef ByteBuffer last_ack
    cdef size_t error_bytes
    cdef dict refusals  # the indexes of refused messages, by their serialized error
    cdef dict failures  # the reason and the text for each partition that the batch has waited for in vain

    # Return whether the next call of `acknowledge` needs the serialized Ack.
    cdef inline bint needs_ack(self) noexcept
    cdef int acknowledge(self, uint32_t index, const uint8_t* ack, size_t length, MessageOutcome* outcome) except -1
    cdef int refuse(self, uint32_t index, bytes error) except -1
    # Append the `PublishBatchResponse` with its gRPC prefix.
    cdef int put_response(self, ByteBuffer* b) except -1

    # Internal to this part:
    cdef void put_results(self, ByteBuffer* b) noexcept
