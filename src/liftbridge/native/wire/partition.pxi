# Decides for each message of a partition whether it is stored, refused or a duplicate. `PartitionSink.store` lists the
# steps.
#
# Invariant: an ack has the offset of its message. The sink counts from the next offset of the log, and the owner
# appends the batches in order.
#
# Uses: bytes, ttl, delays, appends, envelope, reasons, nats_headers, jetstream, plain, direct, nats, incoming,
# counters, ack_queue, pending_parts, standby

cdef enum:
    MAX_CLOCK_STEP_BACK = 1000000000  # ns
    BATCH_BYTES = 262144  # the maximum size of a batch, so that reads can return whole batches
    MAX_HELD = 16777216  # the maximum size of the messages that a partition holds during a leader change
    MAX_REASON = 1024  # the maximum length of the cause in a negative ack
    EVENT_OVERHEAD = 100  # an upper bound for what an event's record has besides its key, subjects, value and headers
    MAX_CONFLICT_BYTES = 8388608  # of the negative acks that wait for a commit

# The refusals of a message whose producer sequence number is not the expected one.
cdef Refusal NUMBER_TOO_EARLY = refusal_for(
    b"EARLIER_MESSAGES_MISSING", b"earlier messages of its producer are missing", ACK_UNKNOWN
)
cdef Refusal NUMBER_IN_DOUBT = refusal_for(
    b"PRODUCER_FORGOTTEN", b"its producer is not known any more; the message may have been stored or not", ACK_UNKNOWN
)
cdef Refusal KEY_IN_DOUBT = refusal_for(
    b"PUBLISH_AGAIN",
    b"the newest message of the key is not known, because the index is being built or the log is damaged; publish "
    b"again, or see `liftbridge cluster status`",
    ACK_UNKNOWN,
)


cdef inline Refusal bad_request(const char* text) noexcept nogil:
    return refusal_for(b"BAD_REQUEST", text, ACK_UNKNOWN)


cdef inline bint has_text_subjects(const IncomingMessage* message) noexcept nogil:
    return is_utf8(message.subject, message.subject_length) and is_utf8(message.reply, message.reply_length)


@cython.final
cdef class PartitionSink(SubscriptionSink):
    """The sink that validates the messages of one partition, builds batches for its log, and encodes their acks.

    After every call of the parser, the owner appends `builder` to the log, and calls `appended`, or `refuse` if that
    has failed. Then it sends the acks from `refusals`, `leader_acks` and `commit_acks`.

    Arguments:
        stream, base_subject: the stream name and subject to put in acks.
        max_message_bytes: the largest accepted NATS payload.
        check_offsets: a message is stored only at the offset that it expects (optimistic concurrency control).
        router: gets the acks for publish calls on this server.
        deduplication: the log's deduplication state. A message with a known id is not stored again. Its ack carries
            the offset of the original, and waits until all earlier messages are committed.
        json_name: the JSON-encoded stream name, or empty. If set, plain messages with a reply subject get
            JetStream-style acks, and their conditions are checked (jetstream.pxi).
        internal: messages on subjects with this prefix are skipped, so that a stream on `>` does not store the messages
            between servers. Streams whose subject begins with a wildcard need it.
        mark: the result of `copy_mark` for this partition. NATS copies with this mark are skipped, because the
            partition has already stored them.

    While `owner.admits()` is true, a `PartAppender` adds the messages of publish calls directly. Their results wait
    in `parts` instead of the ack queues.

    If a JetStream publisher expects another stream, `is_answered_by` is called with that stream's name and the subject.
    If it returns True, that stream sends the ack, and this one stores the message without conditions or an ack.

    With `commits_before_acks`, the policy LEADER is treated as ALL. The ack still names the publisher's policy.

    While `readonly`, every message is refused. `refusal` says why the partition stores nothing, and negative acks
    contain it.

    Messages get the current time. If the clock is set back by up to a second, as time servers do, they get the previous
    message's time until the clock catches up. After a larger step, timestamps go back.

    While `holding`, messages are kept unchanged, up to MAX_HELD bytes, and refused beyond that. `take_held` returns
    them as NATS protocol bytes with subscription id 1, to be replayed into a parser on this or another server.
    """

    def __init__(
        self, owner, *, bytes stream, bytes base_subject, BatchBuilder builder, int64_t next_offset,
        int64_t last_timestamp, size_t max_message_bytes, uint32_t batch_max_messages, bint check_offsets,
        size_t max_ack_bytes=1048576, SubscriptionSink router=None, ReceiveCounters counts=None, bytes internal=b"",
        DeduplicationState deduplication=None, bytes json_name=b"", bytes mark=None,
    ):
        if batch_max_messages < 1:
            raise ValueError(f"batch_max_messages is {batch_max_messages}; it must be at least 1")
        self.owner = owner
        self.acks = AckEncoder(stream, base_subject, max_ack_bytes)
        self.builder = builder
        self.leader_acks = AckQueue()
        self.commit_acks = AckQueue()
        self.conflicts = AckQueue()
        self.parts = PendingParts()
        self.router = self.leader_acks.router = self.commit_acks.router = router
        if router is not None:
            self.local_inboxes = (<object> router).inboxes
            self.local_data = <const uint8_t*> PyBytes_AS_STRING(self.local_inboxes)
            self.local_length = len(self.local_inboxes)
        self.skip_subjects(internal)
        self.batch_offset = next_offset
        self.last_timestamp = last_timestamp
        self.refusal = "UNKNOWN", ""
        self.max_message_bytes = max_message_bytes
        self.batch_max_messages = batch_max_messages
        self.check_offsets = check_offsets
        self.counts = ReceiveCounters() if counts is None else counts
        self.deduplication = DeduplicationState() if deduplication is None else deduplication
        self.json_name = json_name
        if mark is not None:
            assert len(mark) == MARKED_START, "a mark is the result of copy_mark"
            self.marked = mark
            self.mark = <const uint8_t*> PyBytes_AS_STRING(mark)

    def __dealloc__(self):
        bytes_free(&self.headers)
        bytes_free(&self.held)

    @property
    def acks_unsendable(self) -> int:
        """The number of acks without a valid inbox, or too large for NATS."""
        return self.acks.unsendable

    @property
    def refusal(self) -> tuple:
        """The `Reason` and the cause with which messages are refused. Acks have MAX_REASON bytes of the cause."""
        return self.cause

    @refusal.setter
    def refusal(self, tuple refusal):
        reason, cause = self.cause = refusal
        text = with_advice(reason, cause.encode()[:MAX_REASON].decode(errors="ignore"))
        self.has_failed_write = reason == "UNKNOWN" and cause != ""
        self.closed_reason = reason.encode()
        self.closed_text = text.encode()
        self.closed = refusal_for(self.closed_reason, self.closed_text, ACK_UNKNOWN)

    @property
    def json_name(self) -> bytes:
        return self.acks.json_name

    @json_name.setter
    def json_name(self, bytes name):
        self.acks.json_name = name
        self.acks.json_data = <const uint8_t*> PyBytes_AS_STRING(name)
        self.acks.json_length = len(name)

    def set_keyed(
        self, KeyTable keys, *, uint32_t partition, uint32_t partitions, bint keyed, subjects, uint32_t key_tokens,
        bint tombstones,
    ) -> None:
        """Configure how the sink treats keys.

        Arguments:
            keys: the key table of the log, or None if no log is open.
            partitions: if not 0, keys of other partitions are refused, even before the stream is `keyed`.
            subjects: those of the stream.
            key_tokens: if not 0, a message without a key gets this many tokens of its subject as the key. Every
                partition then receives all messages, and skips those of the others.
            tombstones: whether a message without a value deletes its key.
        """
        self.keys = keys
        self.tombstones = tombstones
        self.partition = partition
        self.partitions = partitions
        self.key_tokens = key_tokens
        self.keyed = self.builder.linked = keyed
        self.subjects = b"".join([subject + b" " for subject in subjects]) if key_tokens else b""
        self.subjects_data = self.subjects

    def skip_subjects(self, bytes internal) -> None:
        """Skip the messages whose subject begins with the prefix `internal`."""
        self.internal = internal
        self.internal_data = <const uint8_t*> PyBytes_AS_STRING(internal)
        self.internal_length = len(internal)

    def receive_privately(self, bytes prefix, bytes mark) -> None:
        """Configure the sink for a stream with `nats-plain` (plain.pxi).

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

    cdef inline bint is_from_predecessor(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil:
        if message.envelope.mark != NULL:
            return memcmp(message.envelope.mark, self.predecessor_id, 16) == 0
        return self.header_size and is_plain_copy(self.predecessor_id + 16, raw.data, self.header_size)

    @property
    def holding(self) -> bool:
        """Whether messages are buffered in memory instead of stored, as during a leader change."""
        return self.keeping

    @holding.setter
    def holding(self, bint holding):
        self.keeping = holding

    def take_held(self) -> bytes:
        """Return and clear the messages that were buffered while `holding` was set."""
        cdef bytes held = bytes_take(&self.held) if self.held.length else b""
        bytes_free(&self.held)
        return held

    cdef int keep(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* data, size_t header_size, size_t size,
    ) except -1 nogil:
        cdef Delivery delivery = Delivery(subject, subject_length, reply, reply_length, data, header_size, size)
        if self.is_internal(subject, subject_length):
            return 1
        if self.held.length + subject_length + reply_length + size + 64 > MAX_HELD:
            return 0
        put_delivery(&self.held, &delivery)
        return 1

    cdef void reject(self) noexcept nogil:
        self.counts.received(0, SOURCE_NATS, 0)  # the source is unknown, so it has no rate
        self.counts.refused(1)

    cdef void drop_copy(self) noexcept nogil:
        self.counts.dropped_copy()

    cdef inline bint is_internal(self, const uint8_t* subject, size_t length) noexcept nogil:
        return (
            0 < self.internal_length <= length and memcmp(subject, self.internal_data, self.internal_length) == 0
            and not self.is_private(subject, length)
        )

    cdef inline bint is_private(self, const uint8_t* subject, size_t length) noexcept nogil:
        return 0 < self.private_length < length and memcmp(subject, self.private_data, self.private_length) == 0

    cdef int other_stream_acks(self, const NatsHeader* expected, const uint8_t* subject, size_t length) except -1 nogil:
        """Return whether the header Nats-Expected-Stream names another stream that will ack this message."""
        if not expected.value_length or self.is_own_name(expected.value, expected.value_length):
            return False
        with gil:
            return self.is_answered_by is not None and self.is_answered_by(
                expected.value[:expected.value_length], subject[:length]
            )

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        cdef IncomingMessage message
        cdef bint keeps_headers
        cdef Delivery delivery = Delivery(
            subject, subject_length, reply, reply_length, payload - self.header_size, self.header_size,
            self.header_size + payload_length,
        )
        if self.is_internal(subject, subject_length):
            return 0
        if self.is_private(subject, subject_length):
            subject += self.private_length
            subject_length -= self.private_length
        elif self.header_size and self.private_length and is_plain_copy(
            self.plain_data, delivery.data, self.header_size
        ):
            return 0
        message.subject = subject
        message.subject_length = subject_length
        message.reply = reply
        message.reply_length = reply_length
        message.timestamp = now
        decode_incoming(&message, payload, payload_length, self.acks.json_length > 0, &self.headers)
        if self.predecessor_id != NULL and self.is_from_predecessor(&message, &delivery):
            bytes_clear(&self.headers)
            return 0
        if message.envelope.mark != NULL:
            self.take_copy(&message.envelope)  # the parser has dropped this partition's own copies
        if not self.route(&message):
            return 0
        keeps_headers = not self.header_size or self.read_nats_headers(&message, delivery.data)
        message.is_no_ack = self.is_no_ack(&message)
        if self.standby is not None and self.offer_to_standby(message, &delivery):
            bytes_clear(&self.headers)
            return 0
        if not self.accept(&message, self.source_of(&message, &delivery)):
            return 0
        if not keeps_headers:
            self.counts.dropped_headers()
        if self.standby is not None and self.standby.mode == STANDBY_HOLD_NO_ACK:  # it must not pass the held ones
            self.counts.refused(1)
            return self.acks.refuse(&message, &self.closed, now)
        return self.store(&message)

    cdef bint offer_to_standby(self, IncomingMessage message, const Delivery* delivery) except -1 nogil:
        """Return whether `standby` has dealt with `message`, which is a copy because `validate` modifies it."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        cdef uint8_t[MAX_KEY_SUBJECT] buffer
        cdef IdFields ids
        cdef bint is_valid
        if self.standby.mode == STANDBY_FOLLOW and not message.is_no_ack:
            return True
        is_valid = has_text_subjects(&message) and self.validate(&message).error == ACK_OK
        ids.headers = self.headers.data
        ids.length = self.headers.length
        ids.key = message.envelope.key
        ids.key_length = self.id_key_length(&message) if ids.length else 0
        ids.number[0] = numbered.producer
        ids.number[1] = numbered.number
        ids.has_stored_number = (
            numbered.producer != 0 and self.deduplication.find_number(numbered.producer, numbered.number) >= 0
        )
        if is_valid:
            self.use_key_subject(&message, buffer)
        return self.standby.offer(delivery, &message, &ids, is_valid)

    cdef inline bint is_no_ack(self, const IncomingMessage* message) noexcept nogil:
        """Return whether nobody will retry a message from NATS if this stream misses it. One with a condition does not
        count, because another leader could accept what this one has refused."""
        cdef const Envelope* envelope = &message.envelope
        cdef const PublishConditions* conditions = &message.conditions
        cdef bint wants_ack = envelope.inbox_length and envelope.policy != POLICY_NONE
        if (envelope.append.conditional and not self.is_for_another(envelope)) or (
            self.check_offsets and envelope.expected_offset != -1
        ):
            return False
        if message.has_conditions and (
            conditions.sequence.value_length or conditions.subject_sequence.value_length
            or conditions.message_id.value_length or conditions.unsupported.value_length
        ):
            return False
        if not self.is_addressed(envelope):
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
        return self.shares_envelope_acks or self.is_for_another(&message.envelope)

    cdef inline bint route(self, IncomingMessage* message) noexcept nogil:
        """Give a message its key, and return False if that leaves it to another partition."""
        cdef Envelope* envelope = &message.envelope
        take_key_from_subject(message, self.key_tokens)
        message.is_misplaced = (
            self.partitions > 1 and envelope.key_length > 0
            and partition_of_key(envelope.key, envelope.key_length, self.partitions) != self.partition
        )
        return not (message.is_misplaced and self.key_tokens)

    cdef inline MessageSource source_of(self, const IncomingMessage* message, const Delivery* raw) noexcept nogil:
        """Return who has published a message that NATS has delivered."""
        if message.envelope.relayed:
            return SOURCE_OTHER_STREAM if self.is_for_another(&message.envelope) else SOURCE_GRPC
        if is_any_plain_copy(raw.data, self.header_size):
            return SOURCE_OTHER_STREAM
        return SOURCE_NATS

    cdef bint accept(self, IncomingMessage* message, MessageSource source) noexcept nogil:
        """Count a message, and return whether to go on with it."""
        self.counts.received(message.size, source, max(message.envelope.append.events, 1u))
        if has_text_subjects(message):
            return True
        self.messages_undecodable += 1
        self.counts.refused(1)
        return False

    cdef int read_nats_headers(self, IncomingMessage* message, const uint8_t* block) except -1 nogil:
        """Add the NATS headers of a message to those of its envelope, and collect its conditions. Returns whether they
        can be stored."""
        cdef int status = 0
        if message.envelope.json:
            status = add_conditional_headers(block, self.header_size, &self.headers, &message.conditions)
            if self.other_stream_acks(&message.conditions.stream, message.subject, message.subject_length):
                message.envelope.inbox_length = 0
            else:
                message.has_conditions = True
        elif message.envelope.headers <= MAX_NATS_HEADERS:
            status = add_nats_headers(block, self.header_size, &self.headers)
        if status == -2:
            return out_of_memory()
        if message.envelope.ttl == TTL_NONE:
            message.envelope.ttl = self.ttl
        return status

    cdef int store(self, IncomingMessage* message) except -1 nogil:
        """Add a message to the batch, refuse it, or ack it as a duplicate. Returns whether the batch is full."""
        cdef uint8_t[MAX_KEY_SUBJECT] buffer
        cdef const uint8_t* subject = message.subject
        cdef size_t length = message.subject_length
        if message.timestamp < self.last_timestamp <= message.timestamp + MAX_CLOCK_STEP_BACK:
            message.timestamp = self.last_timestamp
        message.offset = self.batch_offset + self.builder.count
        message.has_new_id = False
        message.refusal = self.validate(message)
        if message.refusal.error == ACK_OK and self.answer_by_id(message):
            return False
        # An invalid message takes this step too, because its refusal uses up its number.
        if message.envelope.numbered.producer and self.answer_by_number(message):
            return False
        if message.refusal.error == ACK_OK:
            self.check_expectations(message)
        if message.refusal.error != ACK_OK:
            self.pass_number(message)
            self.counts.refused(1)
            return self.acks.refuse(message, &message.refusal, message.timestamp)
        if message.envelope.append.conditional and not self.check_newest(message):
            return False
        self.use_key_subject(message, buffer)
        self.add_records(message)
        message.subject = subject  # for its ack
        message.subject_length = length
        if message.envelope.policy == POLICY_LEADER and not self.commits_before_acks:
            self.push_ack(self.leader_acks, message, message.offset, False, NULL)
        elif message.envelope.policy in (POLICY_LEADER, POLICY_ALL):
            self.push_ack(self.commit_acks, message, message.offset, False, NULL)
        return self.is_full()

    cdef inline int mark_as_no_ack(self, size_t start) except -1 nogil:
        mark_no_ack(self.builder.buf + start)
        self.batch_has_no_ack = True
        if self.on_no_ack is not None:
            with gil:
                self.on_no_ack()
                self.on_no_ack = None
        return 0

    cdef Refusal validate(self, IncomingMessage* message) noexcept nogil:
        """Return why a message is refused whatever the log contains."""
        cdef Envelope* envelope = &message.envelope
        cdef NatsHeader* expected = &message.conditions.stream
        cdef size_t per_event = message.subject_length + message.reply_length + envelope.key_length + EVENT_OVERHEAD
        if self.key_tokens:
            per_event += envelope.key_length  # the stored subject repeats the key
        if message.size + envelope.append.events * per_event > self.max_message_bytes:
            return refusal_for(b"MESSAGE_TOO_LARGE", b"", ACK_TOO_LARGE)
        if self.readonly:
            return self.closed
        if self.keeping:
            return refusal_for(
                b"PUBLISH_AGAIN",
                b"the partition is changing its leader, and too many messages are waiting; publish again", ACK_UNKNOWN,
            )
        if envelope.headers_refused:
            return bad_request(b"the message has too many headers, or one with too long a name")
        if envelope.ttl == TTL_BAD:
            return bad_request(
                b"the header Nats-TTL is not a duration; write seconds, a duration such as 1h30m, or never"
            )
        if message.subject_length > 65535 or message.reply_length > 65535:
            return bad_request(b"the subject or the reply subject is longer than 65535 bytes")
        if message.has_conditions:
            if message.conditions.status != ACK_OK:
                return Refusal(message.conditions.status, NULL, NULL, 0)
            if expected.value_length and not self.is_own_name(expected.value, expected.value_length):
                return Refusal(WRONG_STREAM, NULL, NULL, 0)
        if self.keyed or message.is_misplaced or envelope.append.events or envelope.append.conditional:
            return self.validate_key(message)
        return Refusal(ACK_OK, NULL, NULL, 0)

    cdef Refusal validate_key(self, IncomingMessage* message) noexcept nogil:
        cdef Envelope* envelope = &message.envelope
        cdef Refusal refusal = self.check_key(envelope, message.is_misplaced)
        if refusal.error != ACK_OK and not self.keyed and not message.is_misplaced:
            envelope.numbered.producer = 0  # a retry may succeed
        if not self.keyed or self.is_for_another(envelope):
            envelope.append.conditional = False  # the condition is about the offsets of another stream
        return refusal

    cdef bint answer_by_id(self, IncomingMessage* message) except -1 nogil:
        """Ack a message as a duplicate if its id is known, and return whether it is."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        cdef int64_t first
        cdef bint is_resent
        if not self.deduplication.window or not self.headers.length:
            return False
        first = self.find_id(message, self.id_key_length(message))
        if first == NEW_ID and self.keyed and not message.envelope.append.events:
            first = self.find_id(message, 0)  # the original may be from before the stream became keyed
        message.has_new_id = first == NEW_ID
        if first >= 0:
            self.pass_number(message)
            # A lane's own resend does not make the message a duplicate for its client.
            is_resent = (
                message.outcome != NULL and message.outcome.allows_gaps
                and self.deduplication.find_number(numbered.producer, numbered.number) == first
            )
            self.add_duplicate(message, first, not is_resent)
        return first >= 0

    cdef bint answer_by_number(self, IncomingMessage* message) except -1 nogil:
        """Answer a message whose producer number is known or out of order, and return whether it is."""
        cdef ProducerNumber* numbered = &message.envelope.numbered
        cdef const Refusal* refusal = NULL
        cdef int64_t place
        # A temporary refusal leaves the number to a retry.
        if self.readonly or self.keeping:
            numbered.producer = 0
            return False
        place = self.deduplication.find_number(numbered.producer, numbered.number)
        if place >= 0:
            self.add_duplicate(message, place, False)
            return True
        if self.is_addressed(&message.envelope):
            refusal = self.check_number(message, place)
            if refusal == &NUMBER_TOO_EARLY and self.has_failed_write:
                refusal = &self.closed  # that is why the earlier messages are missing
        elif place == NUMBER_PASSED:
            numbered.producer = 0  # higher numbers are already stored, so store this message without its number
        if refusal != NULL:
            # The negative ack is queued with the LEADER acks, which keeps a deposed leader from refusing a message that
            # the new leader has stored.
            self.counts.refused(1)
            self.push_ack(self.leader_acks, message, 0, False, refusal)
        return refusal != NULL

    cdef void check_expectations(self, IncomingMessage* message) noexcept nogil:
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

    cdef int add_records(self, IncomingMessage* message) except -1 nogil:
        """Add a message, or all events of an append, to the batch and to the deduplication state."""
        cdef Envelope* envelope = &message.envelope
        cdef uint64_t producer = envelope.numbered.producer, place = number_place(&envelope.numbered)
        cdef int64_t now = message.timestamp
        cdef JobDelay delay
        cdef size_t start
        if envelope.key_length < 0 and envelope.value == NULL:
            envelope.value = b""  # without a key, a missing value is stored as empty, not as a tombstone
        if envelope.append.events > 1:
            self.add_earlier_events(message)
        start = self.builder.length
        self.add_record(message, producer, place)
        if message.is_no_ack:
            self.mark_as_no_ack(start)  # the last event stands for a whole append
        self.last_timestamp = now
        if self.headers.length:
            delay = find_delay(self.headers.data, self.headers.data + self.headers.length, MESSAGE_HEADERS_FIELD, now)
            # Delays are tracked to warn if retention may remove a job before it is due. Skip jobs that were published
            # to another stream on the same subject, because they depend on that stream's retention.
            if delay.delay and not self.is_for_another(envelope):
                self.counts.delayed(delay, message.offset, now)
        if producer:
            self.deduplication.add_number(producer, place, message.offset, now)
        if message.has_new_id:
            self.add_id(message)
        return 0

    cdef inline int add_record(self, IncomingMessage* message, uint64_t producer, uint64_t place) except -1 nogil:
        cdef Envelope* envelope = &message.envelope
        return self.builder.add(
            message.subject, message.subject_length, message.reply, message.reply_length,
            envelope.key, envelope.key_length, envelope.value, envelope.value_length,
            self.headers.data, self.headers.length,
            message.timestamp, message.timestamp + envelope.ttl if envelope.ttl > 0 else 0, producer, place,
        )

    cdef inline void use_key_subject(self, IncomingMessage* message, uint8_t* buffer) noexcept nogil:
        """Give a message the subject under which it is stored. `buffer` has MAX_KEY_SUBJECT bytes.

        In a stream with keys from the subject, a message that is published by the stream's name travels on its first
        subject, wildcards included. It is stored with the subject of its key, so that filters find it.
        """
        cdef size_t length = message.subject_length, size
        if not self.key_tokens or not (message.envelope.stream_length or message.envelope.mark != NULL):
            return
        if strcspn(self.subjects_data, b" ") == length and memcmp(self.subjects_data, message.subject, length) == 0:
            size = subject_of_key(self.subjects_data, message.envelope.key, message.envelope.key_length, buffer)
            if size:
                message.subject = buffer
                message.subject_length = size

    cdef inline size_t id_key_length(self, const IncomingMessage* message) noexcept nogil:
        """Return the length of the key for which a message's id counts, or 0 if it counts for the partition."""
        return max(message.envelope.key_length, 0) if self.keyed else 0

    cdef inline int64_t find_id(self, const IncomingMessage* message, size_t key_length) noexcept nogil:
        return self.deduplication.find(
            self.headers.data, self.headers.length, message.envelope.key, key_length, message.timestamp,
        )

    cdef int add_id(self, IncomingMessage* message) except -1 nogil:
        self.builder.attributes |= ATTRIBUTE_IDS
        self.deduplication.add(
            self.headers.data, self.headers.length, message.envelope.key, self.id_key_length(message), message.offset,
            message.timestamp,
        )
        return 0

    cdef inline bint is_full(self) noexcept nogil:
        cdef size_t most = <size_t> LINKED_BATCH_BYTES if self.keyed else <size_t> BATCH_BYTES
        return self.builder.count >= self.batch_max_messages or self.builder.length >= most

    cdef Refusal check_key(self, const Envelope* envelope, bint is_misplaced) noexcept nogil:
        """Return why a message breaks the rules for keys and appends. The error is ACK_OK if it does not."""
        if is_misplaced:
            return bad_request(
                b"the stream is keyed or becoming so, and the key belongs to another partition than this subject's; "
                b"publish to the stream by its name, or to the subject of partition CRC-32(key) modulo their number"
            )
        if self.keyed and envelope.key_length > MAX_KEY_BYTES:
            return bad_request(b"the stream is keyed, and the key is longer than 1024 bytes")
        if envelope.append.events or envelope.append.conditional:
            if envelope.key_length < 0 or envelope.append.events > MAX_EVENTS:
                return bad_request(b"an append needs a key, and has at most 1000 messages")
            if not self.keyed and self.is_addressed(envelope):
                return refusal_for(b"PUBLISH_AGAIN", b"the stream is not keyed here yet; append again", ACK_UNKNOWN)
        return Refusal(ACK_OK, NULL, NULL, 0)

    cdef bint check_newest(self, IncomingMessage* message) except -1 nogil:
        """Return whether the newest message of the key is the expected one, and otherwise queue a negative ack.

        The ack waits until that message is committed, after which no attempt of the publisher can succeed on any
        leader. The producer number stays unused, so that a retry gets the same answer.
        """
        cdef bint is_deleted = False
        cdef int64_t newest = OFFSET_UNKNOWN
        cdef Envelope* envelope = &message.envelope
        cdef Refusal conflict = refusal_for(
            b"KEY_CONFLICT", b"the newest message of the key is not the expected one; read the key again",
            <int> WRONG_SUBJECT_SEQUENCE if envelope.json else <int> ACK_UNKNOWN,
        )
        if self.keys is not None:
            newest = self.keys.find(
                envelope.key, envelope.key_length, self.builder, self.batch_offset, message.timestamp, &is_deleted,
            )
        if newest != OFFSET_UNKNOWN and (
            envelope.append.after == newest or (envelope.append.after == -1 and is_deleted and self.tombstones)
        ):
            return True
        self.counts.refused(1)
        if newest == OFFSET_UNKNOWN or self.conflicts.data.length > MAX_CONFLICT_BYTES:
            self.acks.refuse(message, &KEY_IN_DOUBT, message.timestamp)
        else:
            self.push_ack(self.conflicts, message, newest, False, &conflict)
        return False

    cdef int add_earlier_events(self, IncomingMessage* message) except -1 nogil:
        """Add all events of an append but the last, which `message` describes again afterwards."""
        cdef Envelope* envelope = &message.envelope
        cdef ProtoField event
        cdef const uint8_t* p = envelope.append.start
        cdef uint32_t number
        for number in range(envelope.append.events):
            p = next_event(&envelope.append, p, &event)
            if decode_event(&event, envelope, &self.headers) < 0 or bytes_reserve(&self.headers, 3) < 0:
                return out_of_memory()
            if number + 1 == envelope.append.events:
                break
            if self.deduplication.window and self.find_id(message, 0) != NO_ID:
                self.add_id(message)
            if self.keyed:
                put_varint(&self.headers, MESSAGE_CONTINUED_FIELD << 3)
                put_byte(&self.headers, True)
            self.add_record(message, 0, 0)
            message.offset += 1
        return 0

    cdef void take_copy(self, Envelope* envelope) noexcept nogil:
        """Prepare to store the NATS copy of a message that another partition stored directly. That partition may belong
        to a stream of the same name in another cluster."""
        envelope.stream_length = 0
        number_copy(envelope.mark, &envelope.numbered)

    cdef int check_conditions(self, PublishConditions* conditions, int64_t offset) noexcept nogil:
        """Check a JetStream publisher's `Nats-Expected-` headers against the last stored message, at `offset - 1`."""
        if conditions.message_id.value_length and not self.deduplication.window:
            conditions.unsupported = conditions.message_id
        if conditions.unsupported.value_length:
            conditions.named = conditions.unsupported.name
            conditions.named_length = conditions.unsupported.name_length
            return UNSUPPORTED_HEADER
        if conditions.sequence.value_length and header_number(&conditions.sequence) != offset:
            return WRONG_SEQUENCE
        if conditions.message_id.value_length and not self.deduplication.precede(
            conditions.message_id.value, conditions.message_id.value_length, offset
        ):
            conditions.named = self.deduplication.newest(offset, &conditions.named_length)
            return WRONG_ID
        return ACK_OK

    cdef bint is_addressed(self, const Envelope* envelope) noexcept nogil:
        """Return whether the message was published to this stream, and not to another one on the same subject. A stream
        that only shares the subject may not have seen the earlier messages of the producer."""
        return self.is_own_name(envelope.stream, envelope.stream_length)

    cdef inline bint is_own_name(self, const uint8_t* name, size_t length) noexcept nogil:
        return bytes_equal(name, length, self.acks.stream_data, self.acks.stream_length)

    cdef bint is_for_another(self, const Envelope* envelope) noexcept nogil:
        return (envelope.stream_length or envelope.mark != NULL) and not self.is_addressed(envelope)

    cdef const Refusal* check_number(self, IncomingMessage* message, int64_t place) noexcept nogil:
        """Return why a message with this number cannot be stored, or NULL. `place` is the result of `find_number`."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        cdef int64_t first_sent = message.timestamp - <int64_t> numbered.age * 1000000
        if place == NUMBER_PASSED:
            # If the message is invalid, so was its first attempt.
            return &NUMBER_IN_DOUBT if message.refusal.error == ACK_OK else NULL
        # Only a resent message can be a duplicate.
        if numbered.age and not self.deduplication.rules_out(numbered.producer, first_sent):
            return &NUMBER_IN_DOUBT
        if message.outcome != NULL and message.outcome.allows_gaps:
            return NULL
        # Accept a gap in the numbers if the producer has no older unacked message, because it will never resend the
        # missing ones. They were either acked and then lost, or abandoned.
        return NULL if place == NUMBER_NEXT or numbered.unacked == 0 else &NUMBER_TOO_EARLY

    cdef void pass_number(self, const IncomingMessage* message) noexcept nogil:
        """Record that this sequence number will never be stored, so that later messages do not wait for it."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        if numbered.producer:
            self.deduplication.pass_number(numbered.producer, number_place(numbered), message.timestamp)

    cdef int add_duplicate(self, const IncomingMessage* message, int64_t first, bint by_id) except -1 nogil:
        """Ack a duplicate of the message at offset `first`. The ack gets the duplicate flag only if the message id
        matched (`by_id`). A client that uses producer numbers already knows which messages it resent."""
        self.counts.duplicate()
        if message.envelope.policy in (POLICY_LEADER, POLICY_ALL):
            self.push_ack(self.commit_acks, message, first, by_id, NULL)
        return 0

    cdef int push_ack(
        self, AckQueue queue, const IncomingMessage* message, int64_t offset, bint duplicate, const Refusal* refusal,
    ) except -1 nogil:
        """Queue an ack, or a negative one if `refusal` is given, if the message has an inbox."""
        cdef const Envelope* envelope = &message.envelope
        cdef AckEntry entry
        cdef int status
        if message.outcome != NULL:
            message.outcome.is_queued = True
            message.outcome.needs_commit = queue is not self.leader_acks
            message.outcome.is_duplicate = duplicate
            message.outcome.offset = offset
            message.outcome.timestamp = message.timestamp
            if refusal != NULL:
                message.outcome.refusal = refusal[0]
        if not envelope.inbox_length or (message.outcome != NULL and not message.outcome.has_own_inbox):
            return 0
        entry.offset = offset
        entry.policy = <int> envelope.policy
        entry.reception = message.timestamp
        entry.local = (
            queue.router is not None and not envelope.json and envelope.inbox_length > self.local_length
            and memcmp(envelope.inbox, self.local_data, self.local_length) == 0
        )
        status = self.acks.encode(&queue.data, queue.base, &entry, message, message.timestamp, refusal, duplicate)
        if status == 1:
            entry.offset = self.batch_offset + self.builder.count - 1  # keeps the queue sorted by offset
            status = queue.push(&entry)
        return out_of_memory() if status < 0 else 0

    cpdef bytes release(self, int64_t leader, int64_t committed, int64_t now):
        """Return the LEADER acks below `leader` and the ALL acks below `committed`, as NATS protocol bytes.

        `now` is the commit timestamp. Acks for publish calls on this server are delivered directly instead. The
        conflicts below `committed` move to `refusals`.
        """
        cdef bytes released = b""
        cdef bytes conflicts
        if self.conflicts.count > self.conflicts.head:
            conflicts = self.conflicts.release(committed, now)
            if bytes_reserve(&self.acks.refused, len(conflicts)) < 0:
                raise MemoryError
            put(&self.acks.refused, PyBytes_AS_STRING(conflicts), len(conflicts))
        if self.leader_acks.count > self.leader_acks.head:
            released = self.leader_acks.release(leader, now)
        if self.commit_acks.count > self.commit_acks.head:
            released += self.commit_acks.release(committed, now)
        if self.parts.waiting:
            self.parts.release(leader, committed, now)
        if self.router is not None:
            self.router.on_messages()
        return released

    @property
    def acks_wait(self) -> bool:
        return self.count_acks() > 0

    cdef inline size_t count_acks(self) noexcept:
        return self.leader_acks.waiting() + self.commit_acks.waiting() + self.conflicts.waiting() + self.parts.waiting

    cpdef int appended(self, int64_t next_offset) except -1:
        """Start a new batch after the current one was appended. `next_offset` is the new end of the log."""
        assert next_offset == self.batch_offset + self.builder.count, (
            f"the log is at {next_offset}, acks were encoded up to {self.batch_offset + self.builder.count}"
        )
        self.batch_offset = next_offset
        self.batch_has_no_ack = self.has_failed_write = False
        self.builder.reset()
        return 0

    def skip_to(self, int64_t next_offset) -> None:
        """Continue at `next_offset` after something else was appended to the log. The batch must be empty."""
        assert self.builder.count == 0, "the batch has messages whose acks assume the old offset"
        self.batch_offset = next_offset

    def refuse(self, int64_t now) -> None:
        """Discard a batch that could not be appended, and queue negative acks for its messages."""
        self.counts.refused(self.builder.count)
        self.leader_acks.refuse(self.batch_offset, self.acks, &self.closed, now)
        self.commit_acks.refuse(self.batch_offset, self.acks, &self.closed, now)
        self.conflicts.refuse(self.batch_offset, self.acks, &self.closed, now)
        self.deduplication.truncate(self.batch_offset)
        self.batch_has_no_ack = False
        self.builder.reset()
        if self.closed_reason == b"OUTCOME_UNKNOWN":
            self.parts.interrupt(error_of_refusal(&self.closed, 0))
        else:
            self.parts.refuse_from(self.batch_offset, error_of_refusal(&self.closed, 0))

    def refuse_waiting(self, int64_t now) -> None:
        """Replace all pending acks with negative acks, because the log has failed."""
        self.leader_acks.refuse(0, self.acks, &self.closed, now)
        self.refuse_uncommitted(now)

    def refuse_uncommitted(self, int64_t now) -> None:
        """Replace the acks that wait for a commit with negative acks, because no commit will follow."""
        self.commit_acks.refuse(0, self.acks, &self.closed, now)
        self.conflicts.refuse(0, self.acks, &self.closed, now)
        self.parts.interrupt(error_of_refusal(&self.closed, 0))

    def detach_deduplication(self) -> None:
        """Stop using the log's deduplication state, because another role has taken over the log."""
        self.deduplication = DeduplicationState()

    def refusals(self) -> bytes:
        """Return the negative acks since the last call, as NATS protocol bytes."""
        return bytes_take(&self.acks.refused) if self.acks.refused.length else b""

    def shrink(self) -> None:
        """Free unused memory, for an idle partition."""
        self.builder.release()
        self.leader_acks.shrink(0)
        self.commit_acks.shrink(0)
        self.conflicts.shrink(0)
        bytes_free(&self.headers)
        bytes_free(&self.acks.answer)
        if not self.acks.refused.length:
            bytes_free(&self.acks.refused)
