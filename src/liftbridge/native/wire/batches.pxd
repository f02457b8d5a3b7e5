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
    cdef ByteBuffer last_ack
    cdef dict refusals  # the indexes of refused messages, by their serialized error
    cdef dict failures  # the reason and the text for each partition that the batch has waited for in vain

    cdef int acknowledge(self, uint32_t index, const DecodedAck* ack, int64_t offset) except -1 nogil
    cdef int refuse(self, uint32_t index, bytes error) except -1
    # Append the `PublishBatchResponse` with its gRPC prefix.
    cdef int put_response(self, ByteBuffer* b) except -1

    # Internal to this part:
    cdef void put_results(self, ByteBuffer* b) noexcept
