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

# Compute the sizes in `layout`, whose subject and inbox are set.
cdef int measure_envelope(const DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1
# Compute the sizes in `layout` for the smallest copy that NATS could get once the message is stored.
cdef int measure_copy(
    const DecodedRequest* request, StreamRoute route, size_t subject_length, EnvelopeLayout* layout,
) except -1
cdef void put_inbox(ByteBuffer* b, uint8_t field, const uint8_t* inbox, size_t length, uint64_t number) noexcept
# Append the NATS commands that take a message to its leader and to subscribers.
cdef int put_commands(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout,
) except -1
