cdef enum:
    MAX_BATCH_MESSAGES = 10000  # as in api.proto

# Decode the `PublishBatchRequest` of `begin_request`: what its messages have in common, and into `messages` a
# `DecodedMessage` for each of the first MAX_BATCH_MESSAGES. Returns their number, or -1 if the request is invalid.
cdef Py_ssize_t decode_batch(DecodedRequest* common, ByteBuffer* messages) except -2
cdef bint decode_batch_message(DecodedMessage* message, ByteBuffer* headers) except -1
# Make the request that would publish a message of a batch alone.
cdef void take_message(
    const DecodedRequest* common, const ByteBuffer* messages, uint32_t index, DecodedRequest* request,
) noexcept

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
    cdef inline int acknowledge(
        self, uint32_t index, const uint8_t* ack, size_t length, const OutcomeRange* outcome,
    ) except -1
    cdef int refuse(self, uint32_t index, bytes error) except -1
    # Append the `PublishBatchResponse` with its gRPC prefix.
    cdef int put_response(self, ByteBuffer* b) except -1

    # Internal to this part:
    cdef void put_results(self, ByteBuffer* b) noexcept
