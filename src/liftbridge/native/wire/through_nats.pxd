cdef class NatsSender:
    cdef CallResponses responses
    cdef SendBuffer upstream
    cdef ByteBuffer commands
    cdef dict filling  # by lane, the part to which messages are added

    # Choose the subject and the inbox of a message, and compute its size.
    cdef int measure(
        self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited,
        EnvelopeLayout* layout,
    ) except -1
    cdef int send(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ) except -1
    cdef int flush(self) except -1

cdef bint goes_through_nats(const DecodedRequest* request, PublishLane lane) noexcept
