cdef class NatsSender:
    cdef CallResponses responses
    cdef NatsRepublishQueueBase copies
    cdef SendBuffer upstream
    cdef ByteBuffer commands
    cdef StreamRoute route  # of the last command, or None without any
    cdef dict filling  # by lane, the part to which messages are added

    # Return whether a message has to wait because earlier ones of its stream still wait for their turn.
    cdef bint is_behind(self, StreamRoute route) except -1
    cdef int send(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ) except -1
    cdef int flush(self) except -1

    # Internal to this part:
    cdef inline bint is_paced(self) noexcept
    cdef int write_commands(self) except -1

cdef bint goes_through_nats(const DecodedRequest* request, PublishLane lane) noexcept
