cdef class NatsSender:
    cdef CallResponses responses
    cdef NatsRepublishQueueBase copies
    cdef SendBuffer upstream
    cdef ByteBuffer commands
    cdef dict filling  # by lane, the part to which messages are added

    cdef int send(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ) except -1
    cdef int flush(self) except -1

cdef bint goes_through_nats(const DecodedRequest* request, PublishLane lane) noexcept
