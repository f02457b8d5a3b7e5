cdef struct AckEntry:
    int64_t offset  # the ack is released once this offset is stored or committed
    size_t end  # the queue position of the end of the PUB command
    size_t payload  # the queue position of the payload of the PUB command
    size_t commit_position  # where the commit timestamp is written
    size_t subject
    size_t inbox
    size_t correlation
    uint32_t subject_length
    uint32_t inbox_length
    uint32_t correlation_length
    int policy
    bint local  # whether the ack is for a publish call on this server
    bint json  # whether it is a JetStream-style ack, which has no commit timestamp
    bint may_be_held  # that of its `IncomingMessage`
    int64_t reception


cdef class AckEncoder:
    cdef bytes stream, base_subject, json_name  # they own the strings below
    cdef const uint8_t* stream_data
    cdef const uint8_t* base_data
    cdef const uint8_t* json_data
    cdef size_t stream_length, base_length, json_length
    cdef size_t max_bytes
    cdef ByteBuffer refused  # the negative acks that are ready to be sent
    cdef ByteBuffer answer  # an ack in the form of JetStream
    cdef uint64_t unsendable  # acks without a valid inbox, or too large for NATS
    cdef object has_standbys  # see `PendingAcks.set_standbys`

    # Add a negative ack to `refused`, if the message has an inbox.
    cdef int refuse(self, const IncomingMessage* message, const Refusal* refusal, int64_t now) except -1 nogil
    cdef int encode(
        self, ByteBuffer* b, size_t base, AckEntry* entry, const IncomingMessage* message, int64_t now,
        const Refusal* refusal, bint duplicate,
    ) noexcept nogil

    # Internal to this part:
    cdef int add_refusal(self, const IncomingMessage* message, const Refusal* refusal, int64_t now) except -1 nogil
    cdef int add_unknown_outcome(self, const IncomingMessage* message, const Refusal* refusal, int64_t now) except -1
    cdef int encode_jetstream(
        self, ByteBuffer* b, size_t base, AckEntry* entry, const IncomingMessage* message, int error,
        const uint8_t* reason, size_t reason_length, bint duplicate,
    ) noexcept nogil


cdef class LocalAckSink(SubscriptionSink):
    cdef readonly bytes inboxes  # the prefix of all ack inboxes of this server, including the final dot


cdef class AckQueue:
    cdef ByteBuffer data
    cdef LocalAckSink router
    cdef size_t base
    cdef AckEntry* entries
    cdef size_t head
    cdef size_t count
    cdef size_t capacity

    cdef inline size_t waiting(self) noexcept nogil
    cdef int push(self, AckEntry* entry) noexcept nogil
    cpdef bytes release(self, int64_t below, int64_t now)
    # Replace the acks at offset `first` and above with negative acks.
    cdef int refuse(self, int64_t first, AckEncoder encoder, const Refusal* refusal, int64_t now) except -1
    # Free the memory of an empty queue, if it has more than `kept_bytes`.
    cdef void shrink(self, size_t kept_bytes) noexcept nogil

    # Internal to this part:
    cdef void cut(self, size_t position) noexcept nogil
    cdef bytes deliver(self, size_t first, size_t rest, int64_t now)
