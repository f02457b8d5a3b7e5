cdef class PartitionSink(SubscriptionSink):
    cdef readonly BatchBuilder builder
    cdef AckEncoder acks
    cdef readonly AckQueue leader_acks
    cdef readonly AckQueue commit_acks
    cdef AckQueue conflicts  # negative acks that wait until the message that caused them is committed
    cdef KeyTable keys  # this and the next seven: see `set_keyed`
    cdef bint keyed, tombstones
    cdef uint32_t partition, partitions, key_tokens
    cdef bytes subjects  # in the form that `subject_of_key` takes
    cdef const char* subjects_data
    cdef SubscriptionSink router
    cdef DeduplicationState deduplication
    cdef PendingParts parts
    cdef public StandbyBuffer standby  # is offered each message first (standby.pxi)
    cdef public object on_no_ack  # is called once, for the next no-ack message that is stored
    cdef readonly bint batch_has_no_ack
    # Whether another stream acks the envelopes that name no stream, and the plain messages with a reply subject.
    cdef public bint shares_envelope_acks, shares_json_acks
    cdef bytes marked  # owns `mark`
    cdef bytes local_inboxes  # the prefix of this server's ack inboxes; None without `router`
    cdef bytes internal  # prefix of the subjects of skipped messages
    cdef const uint8_t* internal_data
    cdef size_t internal_length
    cdef bytes private  # see `receive_privately`
    cdef const uint8_t* private_data
    cdef size_t private_length
    cdef bytes plain_mark
    cdef const uint8_t* plain_data
    cdef bytes predecessor  # its id, followed by the mark of its plain copies
    cdef const uint8_t* predecessor_id
    cdef public object is_answered_by
    cdef tuple cause  # the value of `refusal`
    cdef Refusal closed  # its encoded form
    cdef bint has_failed_write  # whether `closed` is the error of a write, and none has succeeded since
    cdef bytes closed_reason, closed_text  # they own the strings of `closed`
    cdef const uint8_t* local_data
    cdef size_t local_length
    cdef ByteBuffer headers  # of the message, from its envelope and from NATS, encoded
    cdef ByteBuffer held
    cdef int64_t batch_offset
    cdef int64_t last_timestamp
    cdef size_t max_message_bytes
    cdef uint32_t batch_max_messages
    cdef public bint check_offsets
    cdef public bint commits_before_acks
    cdef public bint readonly
    cdef readonly ReceiveCounters counts
    cdef readonly uint64_t messages_undecodable  # refused because the subject or reply is not UTF-8

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil
    cdef bint offer_to_standby(self, IncomingMessage message, const Delivery* delivery) except -1 nogil
    cdef inline bint is_no_ack(self, const IncomingMessage* message) noexcept nogil
    cdef inline bint is_acked_elsewhere(self, const IncomingMessage* message) noexcept nogil
    cdef inline int mark_as_no_ack(self, size_t start) except -1 nogil
    cdef inline bint route(self, IncomingMessage* message) noexcept nogil
    cdef bint accept(self, IncomingMessage* message, MessageSource source) noexcept nogil
    cdef int store(self, IncomingMessage* message) except -1 nogil
    cdef inline bint is_full(self) noexcept nogil
    cpdef bytes release(self, int64_t leader, int64_t committed, int64_t now)
    cdef inline size_t count_acks(self) noexcept
    cpdef int appended(self, int64_t next_offset) except -1

    # Internal to this part:
    cdef int keep(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* data, size_t header_size, size_t size,
    ) except -1 nogil
    cdef void reject(self) noexcept nogil
    cdef void drop_copy(self) noexcept nogil
    cdef inline bint is_internal(self, const uint8_t* subject, size_t length) noexcept nogil
    cdef inline bint is_private(self, const uint8_t* subject, size_t length) noexcept nogil
    cdef inline bint is_from_predecessor(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil
    cdef inline MessageSource source_of(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil
    cdef int other_stream_acks(self, const NatsHeader* expected, const uint8_t* subject, size_t length) except -1 nogil
    cdef int read_nats_headers(self, IncomingMessage* message, const uint8_t* block) except -1 nogil
    cdef Refusal validate(self, IncomingMessage* message) noexcept nogil
    cdef Refusal validate_key(self, IncomingMessage* message) noexcept nogil
    cdef bint answer_by_id(self, IncomingMessage* message) except -1 nogil
    cdef bint answer_by_number(self, IncomingMessage* message) except -1 nogil
    cdef void check_expectations(self, IncomingMessage* message) noexcept nogil
    cdef int add_records(self, IncomingMessage* message) except -1 nogil
    cdef inline int add_record(self, IncomingMessage* message, uint64_t producer, uint64_t place) except -1 nogil
    cdef inline void use_key_subject(self, IncomingMessage* message, uint8_t* buffer) noexcept nogil
    cdef inline size_t id_key_length(self, const IncomingMessage* message) noexcept nogil
    cdef inline int64_t find_id(self, const IncomingMessage* message, size_t key_length) noexcept nogil
    cdef int add_id(self, IncomingMessage* message) except -1 nogil
    cdef Refusal check_key(self, const Envelope* envelope, bint is_misplaced) noexcept nogil
    cdef bint check_newest(self, IncomingMessage* message) except -1 nogil
    cdef int add_earlier_events(self, IncomingMessage* message) except -1 nogil
    cdef void take_copy(self, Envelope* envelope) noexcept nogil
    cdef int check_conditions(self, PublishConditions* conditions, int64_t offset) noexcept nogil
    cdef bint is_addressed(self, const Envelope* envelope) noexcept nogil
    cdef inline bint is_own_name(self, const uint8_t* name, size_t length) noexcept nogil
    cdef bint is_for_another(self, const Envelope* envelope) noexcept nogil
    cdef const Refusal* check_number(self, IncomingMessage* message, int64_t place) noexcept nogil
    cdef void pass_number(self, const IncomingMessage* message) noexcept nogil
    cdef int add_duplicate(self, const IncomingMessage* message, int64_t first, bint by_id) except -1 nogil
    cdef int push_ack(
        self, AckQueue queue, const IncomingMessage* message, int64_t offset, bint duplicate, const Refusal* refusal,
    ) except -1 nogil
