# The step of a partition's sink (partition.pxi) that decides whether a message may be stored. It sends no acks, and
# changes neither the batch nor the deduplication state.
#
# Uses: ttl, appends, envelope, reasons, jetstream, incoming, pending_records

cdef enum:
    MAX_REASON = 1024  # the maximum length of the cause in a negative ack
    EVENT_OVERHEAD = 100  # an upper bound for what an event's record has besides its key, subjects, value and headers

REFUSED_HEADERS = b"the message has too many headers, or one with too long a name"
UNCHECKED_OFFSET = (
    b"the message has an expected offset, but the stream does not check offsets; "
    b"`liftbridge stream edit NAME --optimistic-concurrency-control` changes that"
)

# The refusals of a message whose producer sequence number is not the expected one.
cdef Refusal NUMBER_TOO_EARLY = refusal_for(
    b"EARLIER_MESSAGES_MISSING", b"earlier messages of its producer are missing", ACK_UNKNOWN
)
cdef Refusal NUMBER_IN_DOUBT = refusal_for(
    b"PRODUCER_FORGOTTEN", b"its producer is not known any more; the message may have been stored or not", ACK_UNKNOWN
)


cdef bint is_in_doubt(const Refusal* refusal) noexcept nogil:
    """Return whether a message was refused because its producer number cannot show that it is new."""
    return refusal.reason == NUMBER_IN_DOUBT.reason


cdef inline Refusal bad_request(const char* text) noexcept nogil:
    return refusal_for(b"BAD_REQUEST", text, ACK_UNKNOWN)


@cython.final
cdef class MessageChecker:
    """The rules for the messages of one partition, whose log ends with `records`.

    Attributes:
        check_offsets: a message is stored only at the offset that it expects (optimistic concurrency control).
        readonly: every message is refused. `refusal` says why the partition stores nothing, and negative acks
            contain it.
    """

    def __init__(self, PendingRecords records not None, size_t max_message_bytes, bint check_offsets):
        self.records = records
        self.max_message_bytes = max_message_bytes
        self.check_offsets = check_offsets
        self.refusal = "UNKNOWN", ""

    @property
    def refusal(self) -> tuple:
        """The `Reason` and the cause with which messages are refused. Acks have MAX_REASON bytes of the cause."""
        return self.cause

    @refusal.setter
    def refusal(self, tuple refusal):
        cdef Text reason, cause
        cdef bytes encoded
        reason, cause = self.cause = refusal
        encoded = cause.encode()
        self.has_failed_write = reason == "UNKNOWN" and cause != ""
        self.closed_reason = reason.encode()
        self.closed_text = text_with_advice(reason, encoded[:MAX_REASON].decode("utf-8", "ignore"))
        self.closed = refusal_for(self.closed_reason, self.closed_text, ACK_UNKNOWN)

    # -- the message itself

    cdef inline Refusal validate(self, IncomingMessage* message) noexcept nogil:
        """Return why a message is refused whatever the log contains."""
        cdef Envelope* envelope = &message.envelope
        cdef size_t per_event = message.subject_length + message.reply_length + envelope.key_length + EVENT_OVERHEAD
        if self.has_subject_keys:
            per_event += envelope.key_length  # the stored subject repeats the key
        if message.size + envelope.append.events * per_event > self.max_message_bytes:
            return refusal_for(b"MESSAGE_TOO_LARGE", b"", ACK_TOO_LARGE)
        if self.readonly:
            return self.closed
        if self.is_queueing:
            return refusal_for(
                b"PUBLISH_AGAIN",
                b"the partition is changing its leader, and too many messages are waiting; publish again", ACK_UNKNOWN,
            )
        if envelope.headers.are_refused:
            return bad_request(REFUSED_HEADERS)
        if envelope.headers.ttl == TTL_BAD:
            return bad_request(
                b"the header Nats-TTL is not a duration; write seconds, a duration such as 1h30m, or never"
            )
        if message.subject_length > 65535 or message.reply_length > 65535:
            return bad_request(b"the subject or the reply subject is longer than 65535 bytes")
        # An envelope without an expected offset has 0 in its place.
        if envelope.expected_offset not in (0, -1) and not self.check_offsets and message.is_exclusive:
            return bad_request(UNCHECKED_OFFSET)
        if message.has_conditions and message.conditions.status != ACK_OK:
            return Refusal(message.conditions.status, NULL, NULL, 0)
        if self.records.keyed or message.is_misplaced or envelope.append.events or envelope.append.conditional:
            return self.validate_key(message)
        return Refusal(ACK_OK, NULL, NULL, 0)

    cdef Refusal validate_key(self, IncomingMessage* message) noexcept nogil:
        cdef Envelope* envelope = &message.envelope
        cdef Refusal refusal = self.check_key(message)
        if refusal.error != ACK_OK and not self.records.keyed and not message.is_misplaced:
            envelope.numbered.producer = 0  # a retry may succeed
        if not self.records.keyed or message.is_for_another:
            envelope.append.conditional = False  # the condition is about the offsets of another stream
        return refusal

    cdef Refusal check_key(self, const IncomingMessage* message) noexcept nogil:
        """Return why a message breaks the rules for keys and appends. The error is ACK_OK if it does not."""
        cdef const Envelope* envelope = &message.envelope
        if message.is_misplaced:
            return bad_request(
                b"the stream is keyed or becoming so, and the key belongs to another partition than this subject's; "
                b"publish to the stream by its name, or to the subject of partition CRC-32(key) modulo their number"
            )
        if self.records.keyed and envelope.key_length > MAX_KEY_BYTES:
            return bad_request(b"the stream is keyed, and the key is longer than 1024 bytes")
        if envelope.append.events or envelope.append.conditional:
            if envelope.key_length < 0 or envelope.append.events > MAX_EVENTS:
                return bad_request(b"an append needs a key, and has at most 1000 messages")
            if not self.records.keyed and message.is_addressed:
                return refusal_for(b"PUBLISH_AGAIN", b"the stream is not keyed here yet; append again", ACK_UNKNOWN)
            if not self.records.keyed and envelope.append.conditional and message.is_exclusive:
                return bad_request(
                    b"the stream is not keyed, so it cannot check `after`; `liftbridge stream edit NAME --keyed` "
                    b"changes that"
                )
        return Refusal(ACK_OK, NULL, NULL, 0)

    # -- the message and the log

    cdef inline const Refusal* check_number(self, IncomingMessage* message, int64_t place) noexcept nogil:
        """Return why a message with this number cannot be stored, or NULL. `place` is the result of `find_number`."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        cdef int64_t first_sent = message.timestamp - <int64_t> numbered.age * 1000000
        if place == NUMBER_PASSED:
            # If the message is invalid, so was its first attempt.
            return &NUMBER_IN_DOUBT if message.refusal.error == ACK_OK else NULL
        # Only a resent message can be a duplicate.
        if numbered.age and not self.records.deduplication.rules_out(numbered.producer, first_sent):
            return &NUMBER_IN_DOUBT
        if message.outcome != NULL and message.outcome.allows_gaps:
            return NULL
        # Accept a gap in the numbers if the producer has no older unacked message, because it will never resend the
        # missing ones. They were either acked and then lost, or abandoned.
        if place == NUMBER_NEXT or numbered.unacked == 0:
            return NULL
        return &self.closed if self.has_failed_write else &NUMBER_TOO_EARLY  # a failed write explains the gap

    cdef inline void check_expectations(self, IncomingMessage* message) noexcept nogil:
        """Set the refusal of a message whose publisher expects another end of the log."""
        cdef Envelope* envelope = &message.envelope
        cdef PublishConditions* conditions = &message.conditions
        if message.has_conditions:
            if conditions.subject_sequence.value_length:
                envelope.append.conditional = True
                envelope.append.after = header_number(&conditions.subject_sequence) - 1
                if <size_t> envelope.key_length != message.subject_length:
                    conditions.unsupported = conditions.subject_sequence
            message.refusal.error = self.check_conditions(conditions, message.offset)
            if message.refusal.error in (UNSUPPORTED_HEADER, WRONG_ID):
                message.refusal.text = <const char*> conditions.named
                message.refusal.length = min(conditions.named_length, <size_t> MAX_REASON)
        elif self.check_offsets and envelope.expected_offset not in (-1, message.offset):
            message.refusal = refusal_for(b"INCORRECT_OFFSET", b"", ACK_INCORRECT_OFFSET)

    cdef int check_conditions(self, PublishConditions* conditions, int64_t offset) noexcept nogil:
        """Check a JetStream publisher's `Nats-Expected-` headers against the last stored message, at `offset - 1`."""
        if conditions.message_id.value_length and not self.records.deduplication.window:
            conditions.unsupported = conditions.message_id
        if conditions.unsupported.value_length:
            conditions.named = conditions.unsupported.name
            conditions.named_length = conditions.unsupported.name_length
            return UNSUPPORTED_HEADER
        if conditions.sequence.value_length and header_number(&conditions.sequence) != offset:
            return WRONG_SEQUENCE
        if conditions.message_id.value_length and not self.records.deduplication.precede(
            conditions.message_id.value, conditions.message_id.value_length, offset
        ):
            conditions.named = self.records.deduplication.newest(offset, &conditions.named_length)
            return WRONG_ID
        return ACK_OK

    cdef bint is_newest_expected(self, const IncomingMessage* message, int64_t* newest) except -1 nogil:
        """Return whether the condition of an append holds. `newest` gets the key's newest offset, or OFFSET_UNKNOWN."""
        cdef bint is_deleted = False
        cdef const Envelope* envelope = &message.envelope
        newest[0] = OFFSET_UNKNOWN
        if self.keys is not None:
            newest[0] = self.keys.find(
                envelope.key, envelope.key_length, self.records.builder, self.records.first_offset, message.timestamp,
                &is_deleted,
            )
        return newest[0] != OFFSET_UNKNOWN and (
            envelope.append.after == newest[0] or (envelope.append.after == -1 and is_deleted and self.tombstones)
        )
