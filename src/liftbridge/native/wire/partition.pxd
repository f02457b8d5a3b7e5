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
    int64_t reception


cdef class AckQueue:
    cdef ByteBuffer data
    cdef SubscriptionSink router
    cdef size_t base
    cdef AckEntry* entries
    cdef size_t head
    cdef size_t count
    cdef size_t capacity

    cpdef bytes release(self, int64_t below, int64_t now)

    # Internal to this part:
    cdef int push(self, AckEntry* entry) noexcept nogil
    cdef void cut(self, size_t position) noexcept nogil
    cdef bytes deliver(self, size_t first, size_t rest, int64_t now)
    cdef int refuse(self, int64_t first, PartitionSink sink, int64_t now) except -1
    cdef void shrink(self) noexcept


cdef class ReceiveCounters:
    cdef readonly uint64_t messages_received
    cdef readonly uint64_t bytes_received
    cdef readonly uint64_t bytes_from_nats  # the part of `bytes_received` published directly to NATS
    cdef readonly uint64_t messages_refused  # too large, wrong offset, readonly, not UTF-8 ...
    cdef readonly uint64_t headers_dropped  # messages stored without their NATS headers
    cdef readonly uint64_t duplicates  # resent messages that were not stored a second time
    cdef readonly uint64_t copies_dropped  # copies of messages that a leader had stored directly
    cdef readonly ReceiveCounters total
    cdef readonly JobDelayTracker delays
    cdef readonly bint has_delays  # whether any counted partition has stored a delayed message

    # Internal to this part:
    cdef void delayed(self, JobDelay found, int64_t offset, int64_t now) noexcept nogil
    cdef void received(self, size_t length, size_t from_nats) noexcept nogil
    cdef void refused(self, uint64_t count) noexcept nogil
    cdef void duplicate(self) noexcept nogil
    cdef void dropped_copy(self) noexcept nogil
    cdef void dropped_headers(self) noexcept nogil


cdef class PartitionSink(SubscriptionSink):
    cdef readonly BatchBuilder builder
    cdef readonly AckQueue leader_acks
    cdef readonly AckQueue commit_acks
    cdef AckQueue conflicts  # negative acks that wait until the message that caused them is committed
    cdef KeyTable keys  # this and the next five: see `set_keyed`
    cdef bint keyed, tombstones
    cdef uint32_t partition, partitions, key_tokens
    cdef SubscriptionSink router
    cdef DeduplicationState known
    cdef public DirectPublishState path
    cdef bytes marked  # owns `mark`
    cdef bytes named
    cdef const uint8_t* json_data  # `json_name`
    cdef size_t json_length
    cdef bytes stream
    cdef bytes base_subject
    cdef bytes local_inboxes  # the prefix of this server's ack inboxes; None without `router`
    cdef bytes internal  # prefix of the subjects of skipped messages
    cdef const uint8_t* internal_data
    cdef size_t internal_length
    cdef bytes private  # see `receive_privately`
    cdef const uint8_t* private_data
    cdef size_t private_length
    cdef bytes plain_mark
    cdef const uint8_t* plain_data
    cdef public object is_answered_by
    cdef tuple cause  # the value of `refusal`
    cdef Refusal closed  # its encoded form
    cdef bytes closed_reason, closed_text  # they own the strings of `closed`
    cdef const uint8_t* stream_data
    cdef const uint8_t* base_data
    cdef const uint8_t* local_data
    cdef size_t stream_length
    cdef size_t base_length
    cdef size_t local_length
    cdef ByteBuffer headers  # of the message, from its envelope and from NATS, encoded
    cdef ByteBuffer refused
    cdef ByteBuffer answer  # an ack in the form of JetStream
    cdef ByteBuffer held
    cdef int64_t batch_offset
    cdef int64_t last_timestamp
    cdef size_t max_message_bytes
    cdef public size_t max_ack_bytes
    cdef uint32_t batch_max_messages
    cdef public bint check_offsets
    cdef public bint readonly
    cdef readonly ReceiveCounters counts
    cdef readonly uint64_t messages_undecodable  # refused because the subject or reply is not UTF-8
    cdef readonly uint64_t acks_unsendable  # without a valid inbox, or too large for NATS

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil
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
    cdef void drop_copy(self, const uint8_t* payload, int64_t now) noexcept nogil
    cdef inline bint is_internal(self, const uint8_t* subject, size_t length) noexcept nogil
    cdef inline bint is_private(self, const uint8_t* subject, size_t length) noexcept nogil
    cdef int other_stream_acks(self, const NatsHeader* expected, const uint8_t* subject, size_t length) except -1 nogil
    cdef int add_earlier_events(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, const uint8_t* reply,
        size_t reply_length, int64_t now,
    ) except -1 nogil
    cdef Refusal check_key(self, const Envelope* envelope, bint is_misplaced) noexcept nogil
    cdef int check_newest(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, int64_t now,
    ) except -1 nogil
    cdef void take_copy(self, Envelope* envelope) noexcept nogil
    cdef int check_conditions(self, PublishConditions* conditions, int64_t offset) noexcept nogil
    cdef bint is_addressed(self, const Envelope* envelope) noexcept nogil
    cdef bint is_for_another(self, const Envelope* envelope) noexcept nogil
    cdef const Refusal* check_number(self, const ProducerNumber* numbered, int64_t place, int64_t now) noexcept nogil
    cdef void pass_number(self, const ProducerNumber* numbered, int64_t now) noexcept nogil
    cdef int refuse_number(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, const Refusal* refusal, int64_t now,
    ) except -1 nogil
    cdef int add_duplicate(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, int64_t first, int64_t now,
        bint by_id,
    ) except -1 nogil
    cdef int push_ack(
        self, AckQueue queue, Envelope* envelope, const uint8_t* subject, size_t subject_length,
        int64_t offset, int64_t now, bint duplicate=*, const Refusal* refusal=*,
    ) noexcept nogil
    cdef int push_refusal(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length,
        int64_t reception, int64_t now, const Refusal* refusal,
    ) noexcept nogil
    cdef int encode_ack(
        self, ByteBuffer* b, size_t base, AckEntry* entry, Envelope* envelope, const uint8_t* subject,
        size_t subject_length, int64_t reception, int64_t now, const Refusal* refusal, bint duplicate=*,
    ) noexcept nogil
    cdef int encode_jetstream_ack(
        self, ByteBuffer* b, size_t base, AckEntry* entry, Envelope* envelope, int error,
        const uint8_t* reason, size_t reason_length, bint duplicate,
    ) noexcept nogil
