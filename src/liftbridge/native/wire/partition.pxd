cdef class PartitionSink(SubscriptionSink):
    cdef readonly MessageClassifier classifier
    cdef readonly MessageChecker checker
    cdef readonly PendingRecords records
    cdef readonly PendingAcks acks
    cdef public StandbyBuffer standby  # is offered each message first (standby.pxi)
    cdef readonly ReceiveCounters counts
    cdef readonly uint64_t messages_undecodable  # refused because the subject or reply is not UTF-8
    cdef bytes marked  # owns `mark`
    cdef ByteBuffer headers  # of the message, from its envelope and from NATS, encoded
    cdef ByteBuffer encoded  # its records, if it is an append
    cdef ByteBuffer queued

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil
    cdef bint accept(self, IncomingMessage* message, MessageSource source) noexcept nogil
    cdef int store(self, IncomingMessage* message, const ByteBuffer* headers) except -1 nogil
    cdef uint32_t store_following(self, IncomingMessage* message, uint32_t count) except? 0 nogil
    cpdef int appended(self, int64_t next_offset) except -1

    # Internal to this part:
    cdef int enqueue(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* data, size_t header_size, size_t size,
    ) except -1 nogil
    cdef void reject(self) noexcept nogil
    cdef void drop_copy(self) noexcept nogil
    cdef bint offer_to_standby(self, IncomingMessage message, const Delivery* delivery) except -1 nogil
    cdef inline int add_delivered(self, IncomingMessage* message) except -1 nogil
    cdef inline bint answer_by_id(self, IncomingMessage* message, const ByteBuffer* headers) except -1 nogil
    cdef inline bint answer_by_number(self, IncomingMessage* message) except -1 nogil
