cdef enum:
    # Reasons for refusing a message, in addition to the ACK_ errors.
    WRONG_STREAM = 100
    WRONG_SEQUENCE = 101
    WRONG_ID = 102
    UNSUPPORTED_HEADER = 103
    UNREADABLE_HEADERS = 104
    WRONG_SUBJECT_SEQUENCE = 105

cdef struct PublishConditions:
    int status  # ACK_OK, UNREADABLE_HEADERS or WRONG_STREAM
    # A header with an empty value counts as absent.
    NatsHeader stream
    NatsHeader sequence
    NatsHeader subject_sequence
    NatsHeader message_id
    NatsHeader unsupported
    # The text that the error reply quotes: the unsupported header, or the id of the last message.
    const uint8_t* named
    size_t named_length

# Append the headers like `add_nats_headers`, and collect JetStream's `Nats-Expected-` headers in `conditions`.
cdef int add_conditional_headers(
    const uint8_t* block, size_t length, ByteBuffer* headers, PublishConditions* conditions,
) noexcept nogil
# Return the value of a header as a number, or -1 if it is not one.
cdef int64_t header_number(const NatsHeader* header) noexcept nogil
# Append a JetStream-style ack or error. Returns -1 if out of memory. `stream` is the JSON-encoded stream name.
# `sequence` is the message's sequence number, or that of the last stored message (of its subject, for
# WRONG_SUBJECT_SEQUENCE) if it was refused. `reason` is the error text for ACK_UNKNOWN, the header name for
# UNSUPPORTED_HEADER, and the id of the last stored message for WRONG_ID.
cdef int put_jetstream_ack(
    ByteBuffer* b, const uint8_t* stream, size_t stream_length, int error, uint64_t sequence, bint duplicate,
    const uint8_t* reason, size_t reason_length,
) noexcept nogil
