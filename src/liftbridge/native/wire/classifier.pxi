# The first step of a partition's sink (partition.pxi): finds out what a message is, and who it is for.
#
# NATS delivers whatever matches a subscription: messages for this stream, messages for other streams on the same
# subject, and copies of messages that are already stored. The answers depend only on the message and on the settings of
# the streams, never on the log, so a standby comes to the same ones as its leader.
#
# Uses: bytes, appends, envelope, nats_headers, jetstream, plain, copy_marks, incoming, counters, standby

@cython.final
cdef class MessageClassifier:
    """Decodes and classifies the messages of one partition of the stream `name`.

    If a JetStream publisher expects another stream, `is_answered_by` is called with that stream's name and the subject.
    If it returns True, that stream sends the ack, and this one stores the message without conditions or an ack.
    """

    def __init__(self, bytes name not None, bytes base_subject not None):
        self.name = name
        self.name_data = name
        self.name_length = len(name)
        self.base_subject = base_subject
        self.set_keys(0, 0, (), 0)

    cdef int set_keys(self, uint32_t partition, uint32_t partitions, subjects, uint32_t key_tokens) except -1:
        self.partition = partition
        self.own_subject = b"%b.%d" % (self.base_subject, partition) if partition else self.base_subject
        self.own_subject_data = self.own_subject
        self.own_subject_length = len(self.own_subject)
        self.partitions = partitions
        self.key_tokens = key_tokens
        self.subjects = b"".join([subject + b" " for subject in subjects]) if key_tokens else b""
        self.subjects_data = self.subjects
        return 0

    def skip_subjects(self, bytes internal) -> None:
        """Skip the messages whose subject begins with the prefix `internal`.

        A stream whose subject begins with a wildcard would otherwise store the messages between servers.
        """
        self.internal = internal
        self.internal_data = <const uint8_t*> PyBytes_AS_STRING(internal)
        self.internal_length = len(internal)

    def receive_privately(self, bytes prefix, bytes mark) -> None:
        """Prepare for a stream with `nats-plain` (plain.pxi).

        Envelopes arrive on subjects that begin with `prefix`, which is stripped. Messages whose headers contain `mark`
        are plain copies of those envelopes, and are skipped.
        """
        self.private = prefix
        self.plain_mark = mark
        self.private_data = <const uint8_t*> PyBytes_AS_STRING(prefix)
        self.private_length = len(prefix)
        self.plain_data = <const uint8_t*> PyBytes_AS_STRING(mark)

    def skip_predecessor(self, bytes stream_id) -> None:
        """Skip the copies of a deleted stream of the same name, which a slow NATS server may still deliver."""
        self.predecessor = stream_id + plain_copy_mark(stream_id)
        self.predecessor_id = <const uint8_t*> PyBytes_AS_STRING(self.predecessor)

    # -- which messages are for this partition

    cdef inline bint decode(
        self, IncomingMessage* message, const Delivery* delivery, bint json, ByteBuffer* headers,
    ) except -1 nogil:
        """Decode a delivery as `decode_incoming` does, and return False if the partition has to skip it."""
        cdef Envelope* envelope = &message.envelope
        cdef size_t header_size = delivery.header_size
        message.subject = delivery.subject
        message.subject_length = delivery.subject_length
        message.reply = delivery.reply
        message.reply_length = delivery.reply_length
        if self.is_internal(message.subject, message.subject_length):
            return False
        if self.is_private(message.subject, message.subject_length):
            message.subject += self.private_length
            message.subject_length -= self.private_length
        elif header_size and self.private_length and is_plain_copy(self.plain_data, delivery.data, header_size):
            return False
        decode_incoming(message, delivery.data + header_size, delivery.size - header_size, json, headers)
        if self.predecessor_id != NULL and self.is_from_predecessor(message, delivery):
            bytes_clear(headers)
            return False
        if envelope.mark != NULL:
            # The parser has dropped this partition's own copies. Another partition has stored this message directly,
            # and may belong to a stream of the same name in another cluster.
            envelope.stream_length = 0
            number_copy(envelope.mark, &envelope.numbered)
        message.is_addressed = self.is_own_name(envelope.stream, envelope.stream_length)
        message.is_for_another = (envelope.stream_length or envelope.mark != NULL) and not message.is_addressed
        message.is_exclusive = message.is_addressed or not (message.is_for_another or self.shares_envelope_acks)
        if envelope.numbered.producer and envelope.mark == NULL and not self.is_numbered_for_partition(message):
            number_by_subject(envelope, message.subject, message.subject_length)
        elif header_size and not (envelope.numbered.producer or message.is_addressed):
            number_plain_copy(delivery.data, header_size, &envelope.numbered)
        return self.route(message)

    cdef inline bint is_numbered_for_partition(self, const IncomingMessage* message) noexcept nogil:
        """Return whether a producer number counts this partition's messages, and not those of some other subject."""
        if message.envelope.stream_length:
            return message.is_addressed
        return bytes_equal(message.subject, message.subject_length, self.own_subject_data, self.own_subject_length)

    cdef inline bint is_internal(self, const uint8_t* subject, size_t length) noexcept nogil:
        return (
            0 < self.internal_length <= length and memcmp(subject, self.internal_data, self.internal_length) == 0
            and not self.is_private(subject, length)
        )

    cdef inline bint is_private(self, const uint8_t* subject, size_t length) noexcept nogil:
        return 0 < self.private_length < length and memcmp(subject, self.private_data, self.private_length) == 0

    cdef inline bint is_from_predecessor(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil:
        if message.envelope.mark != NULL:
            return memcmp(message.envelope.mark, self.predecessor_id, 16) == 0
        return raw.header_size and is_plain_copy(self.predecessor_id + 16, raw.data, raw.header_size)

    cdef inline bint is_own_name(self, const uint8_t* name, size_t length) noexcept nogil:
        return bytes_equal(name, length, self.name_data, self.name_length)

    cdef inline bint route(self, IncomingMessage* message) noexcept nogil:
        """Give a message its key, and return False if that leaves it to another partition."""
        cdef Envelope* envelope = &message.envelope
        take_key_from_subject(message, self.key_tokens)
        message.is_misplaced = (
            self.partitions > 1 and envelope.key_length > 0
            and partition_of_key(envelope.key, envelope.key_length, self.partitions) != self.partition
        )
        return not (message.is_misplaced and self.key_tokens)

    cdef inline void use_key_subject(self, IncomingMessage* message, uint8_t* buffer) noexcept nogil:
        """Give an envelope on the stream's first subject that of its key. `buffer` has MAX_KEY_SUBJECT bytes."""
        cdef size_t length = message.subject_length, size
        if not self.key_tokens or not (message.envelope.stream_length or message.envelope.mark != NULL):
            return
        if strcspn(self.subjects_data, b" ") == length and memcmp(self.subjects_data, message.subject, length) == 0:
            size = subject_of_key(self.subjects_data, message.envelope.key, message.envelope.key_length, buffer)
            if size:
                message.subject = buffer
                message.subject_length = size

    # -- who has published a message, and who acks it

    cdef int read_nats_headers(
        self, IncomingMessage* message, const Delivery* delivery, ByteBuffer* headers,
    ) except -1 nogil:
        """Add the NATS headers of a message to those of its envelope, and collect its conditions. Returns whether they
        can be stored."""
        cdef int status = 0
        if message.envelope.json:
            status = add_conditional_headers(delivery.data, delivery.header_size, headers, &message.conditions)
            message.has_conditions = True
            self.resolve_expected_stream(message)
        elif message.envelope.headers.count <= MAX_NATS_HEADERS:
            status = add_nats_headers(delivery.data, delivery.header_size, headers)
        return out_of_memory() if status == -2 else status

    cdef int resolve_expected_stream(self, IncomingMessage* message) except -1 nogil:
        """If the header Nats-Expected-Stream names another stream, leave the ack to it, or have the message refused."""
        cdef const NatsHeader* expected = &message.conditions.stream
        if not expected.value_length or self.is_own_name(expected.value, expected.value_length):
            return 0
        with gil:
            if self.is_answered_by is not None and self.is_answered_by(
                expected.value[:expected.value_length], message.subject[:message.subject_length]
            ):
                message.envelope.inbox_length = 0
                message.has_conditions = False
            else:
                message.conditions.status = WRONG_STREAM
        return 0

    cdef inline bint is_no_ack(self, const IncomingMessage* message, bint check_offsets) noexcept nogil:
        """Return whether nobody will retry a message from NATS if this stream misses it. One with a condition does not
        count, because another leader could accept what this one has refused."""
        cdef const Envelope* envelope = &message.envelope
        cdef const PublishConditions* conditions = &message.conditions
        cdef bint wants_ack = envelope.inbox_length and envelope.policy != POLICY_NONE
        if (envelope.append.conditional and not message.is_for_another) or (
            check_offsets and envelope.expected_offset != -1
        ):
            return False
        if message.has_conditions and (
            conditions.sequence.value_length or conditions.subject_sequence.value_length
            or conditions.message_id.value_length or conditions.unsupported.value_length
        ):
            return False
        if not message.is_addressed:
            return not wants_ack or self.is_acked_elsewhere(message)
        # Of the messages that name this stream, only those count that a program has published on NATS itself.
        return not (
            wants_ack or envelope.relayed or envelope.numbered.producer or envelope.append.events
            or envelope.append.conditional or self.key_tokens
        )

    cdef inline bint is_acked_elsewhere(self, const IncomingMessage* message) noexcept nogil:
        """Return whether the ack of another stream may satisfy the publisher of a message."""
        if message.envelope.json:
            return self.shares_json_acks and not (message.has_conditions and message.conditions.stream.value_length)
        return self.shares_envelope_acks or message.is_for_another

    cdef inline MessageSource source_of(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil:
        """Return who has published a message that NATS has delivered."""
        if message.envelope.relayed:
            return SOURCE_OTHER_STREAM if message.is_for_another else SOURCE_GRPC
        if is_any_plain_copy(raw.data, raw.header_size):
            return SOURCE_OTHER_STREAM
        return SOURCE_NATS
