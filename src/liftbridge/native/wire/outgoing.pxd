cdef enum:
    # Space for a PUB command without subject, and for tags and lengths of the fields in an envelope.
    PUB_OVERHEAD = 160

cdef struct EnvelopeLayout:
    const uint8_t* subject
    size_t subject_length
    const uint8_t* inbox
    size_t inbox_length
    uint64_t number  # is appended to the inbox, unless it is NO_NUMBER
    size_t size
    Py_ssize_t plain_size  # the size of its largest plain copy; 0 without one, -1 if the headers are invalid

# Restore a request of a part for `subject` as it was admitted. Returns False if it is invalid.
cdef bint decode_entry(
    StreamRoute route, bytes subject, const PartHeader* header, const uint8_t* body, const PartEntry* entry,
    DecodedRequest* request, EnvelopeLayout* layout,
) except -1
# Compute the sizes in `layout`, whose subject and inbox are set.
cdef int measure_envelope(const DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1
# Like `measure_envelope` for a copy, which leaves out its inbox and numbers if it exceeds `limit`. Returns its size.
cdef size_t measure_copy(DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout, size_t limit) except? 0
cdef void put_inbox(ByteBuffer* b, uint8_t field, const uint8_t* inbox, size_t length, uint64_t number) noexcept
# Append the NATS commands that take a message to its leader and to subscribers.
cdef int put_commands(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout,
) except -1
# Append the NATS commands that take it only to subscribers, and return their number.
cdef int put_copies(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout, const CopyMark* mark,
) except -1
cdef int store_directly(
    PartitionSink sink, const DecodedRequest* request, const EnvelopeLayout* layout, int64_t now,
    DirectOutcome* outcome,
) except -1
