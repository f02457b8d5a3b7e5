cdef enum:
    # Space for a PUB command without subject, and for tags and lengths of the fields in an envelope.
    PUB_OVERHEAD = 160

cdef struct EnvelopeLayout:
    size_t stream  # the number of the stream in the call
    bint waits  # whether the message expects an ack
    uint64_t call, number  # as in `IncomingMessage`
    bint direct  # whether it bypasses NATS
    const uint8_t* subject  # this and the inbox are in `PublishCall.address`
    const uint8_t* inbox
    size_t subject_length
    size_t inbox_length
    size_t size
    Py_ssize_t plain_size  # the size of its largest plain copy; 0 without one, -1 if the headers are invalid

# Compute the sizes in `layout`, whose subject and inbox are set.
cdef int measure_envelope(const DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1
# Append the NATS commands for a message, marked as a copy unless `stored_in` is None. Returns how many a copy has.
cdef int put_commands(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout,
    PartitionSink stored_in,
) except -1
# Pass a message to its sink. Returns whether the batch is full.
cdef int store_directly(
    PartitionSink sink, const DecodedRequest* request, const EnvelopeLayout* layout, int64_t now,
) except -1
