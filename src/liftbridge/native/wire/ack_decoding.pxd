cdef struct DecodedAck:
    const uint8_t* data  # the serialized Ack
    size_t length
    ProtoField stream, correlation, reason, text
    uint64_t error
    int64_t offset, reception
    bint duplicate

# Returns -1 unless a client could decode the ack too.
cdef int decode_ack(const uint8_t* p, size_t length, DecodedAck* ack) noexcept nogil
# Return the serialized PublishAsyncError for a negative ack.
cdef bytes error_in(const DecodedAck* ack)
