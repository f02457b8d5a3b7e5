cdef class MessageClassifier:
    cdef bytes name  # of the stream
    cdef const uint8_t* name_data
    cdef size_t name_length
    cdef bytes base_subject  # the stream's first subject
    cdef bytes own_subject  # the same with the suffix of the partition
    cdef const uint8_t* own_subject_data
    cdef size_t own_subject_length
    cdef uint32_t partition, partitions, key_tokens  # see `PartitionSink.set_keyed`
    cdef bytes subjects  # in the form that `subject_of_key` takes
    cdef const char* subjects_data
    cdef bytes internal  # see `skip_subjects`
    cdef const uint8_t* internal_data
    cdef size_t internal_length
    cdef bytes private, plain_mark  # see `receive_privately`
    cdef const uint8_t* private_data
    cdef size_t private_length
    cdef const uint8_t* plain_data
    cdef bytes predecessor  # its id, followed by the mark of its plain copies
    cdef const uint8_t* predecessor_id
    # Whether another stream acks the envelopes that name no stream, and the plain messages with a reply subject.
    cdef public bint shares_envelope_acks, shares_json_acks
    cdef public object is_answered_by

    cdef int set_keys(self, uint32_t partition, uint32_t partitions, subjects, uint32_t key_tokens) except -1
    cdef inline bint is_internal(self, const uint8_t* subject, size_t length) noexcept nogil
    cdef inline bint decode(
        self, IncomingMessage* message, const Delivery* delivery, bint json, ByteBuffer* headers,
    ) except -1 nogil
    cdef inline bint route(self, IncomingMessage* message) noexcept nogil
    cdef int read_nats_headers(
        self, IncomingMessage* message, const Delivery* delivery, ByteBuffer* headers,
    ) except -1 nogil
    cdef inline bint is_no_ack(self, const IncomingMessage* message, bint check_offsets) noexcept nogil
    cdef inline MessageSource source_of(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil
    cdef inline void use_key_subject(self, IncomingMessage* message, uint8_t* buffer) noexcept nogil

    # Internal to this part:
    cdef inline bint is_numbered_for_partition(self, const IncomingMessage* message) noexcept nogil
    cdef inline bint is_private(self, const uint8_t* subject, size_t length) noexcept nogil
    cdef inline bint is_from_predecessor(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil
    cdef inline bint is_own_name(self, const uint8_t* name, size_t length) noexcept nogil
    cdef int resolve_expected_stream(self, IncomingMessage* message) except -1 nogil
    cdef inline bint is_acked_elsewhere(self, const IncomingMessage* message) noexcept nogil
