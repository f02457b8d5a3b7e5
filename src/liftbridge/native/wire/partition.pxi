# Takes each message of a partition through its steps, until it is stored, refused or acked as a duplicate.
#
#   classifier.pxi        finds out what the message is, and who it is for
#   checker.pxi           decides whether it may be stored
#   pending_records.pxi   adds it to the batch
#   pending_acks.pxi      keeps its answer until the batch is stored or committed
#
# `PartitionSink.store` is the only way into the log. It gets the messages from NATS one by one, and of a run from a
# lane (parts.pxi) only the first, whose fate the others normally share.
#
# Uses: bytes, ttl, appends, envelope, records, reasons, copy_marks, nats, incoming, counters, ack_queue, standby,
# classifier, pending_records, checker, pending_acks

cdef enum:
    MAX_QUEUED = 16777216  # the maximum size of the messages that a partition queues during a leader change


cdef inline bint has_text_subjects(const IncomingMessage* message) noexcept nogil:
    return is_utf8(message.subject, message.subject_length) and is_utf8(message.reply, message.reply_length)


@cython.final
cdef class PartitionSink(SubscriptionSink):
    """The sink that turns the messages of one partition into batches for its log, and into acks.

    After every call of the parser, the owner appends `records.builder` to the log, and calls `appended`, or `refuse` if
    that has failed. Then it sends what `acks` releases. A `PartAppender` adds the messages of publish calls directly.

    Arguments:
        stream, base_subject: the stream name and subject to put in acks.
        max_message_bytes: the largest accepted NATS payload.
        deduplication: the log's deduplication state. A message with a known id is not stored again, and its ack carries
            the offset of the original.
        mark: the result of `copy_mark` for this partition. NATS copies with this mark are skipped, because the
            partition has already stored them.

    The parts of the sink explain the other arguments.

    While `queueing`, messages are queued unchanged, up to MAX_QUEUED bytes, and refused beyond that. `take_queued`
    returns them as NATS protocol bytes with subscription id 1, to be replayed into a parser on this or another server.
    """

    def __init__(
        self, SinkOwner owner, *, bytes stream, bytes base_subject, BatchBuilder builder, int64_t next_offset,
        int64_t last_timestamp, size_t max_message_bytes, uint32_t batch_max_messages, bint check_offsets,
        size_t max_ack_bytes=1048576, LocalAckSink router=None, ReceiveCounters counts=None, bytes internal=b"",
        DeduplicationState deduplication=None, bytes json_name=b"", bytes mark=None,
    ):
        if batch_max_messages < 1:
            raise ValueError(f"batch_max_messages is {batch_max_messages}; it must be at least 1")
        self.owner = owner
        self.counts = ReceiveCounters() if counts is None else counts
        self.classifier = MessageClassifier(stream, base_subject)
        self.classifier.skip_subjects(internal)
        self.records = PendingRecords(
            builder, DeduplicationState() if deduplication is None else deduplication, self.counts, next_offset,
            last_timestamp, batch_max_messages,
        )
        self.checker = MessageChecker(self.records, max_message_bytes, check_offsets)
        self.acks = PendingAcks(self.records, AckEncoder(stream, base_subject, max_ack_bytes), router)
        self.acks.json_name = json_name
        if mark is not None:
            assert len(mark) == MARKED_START, "a mark is the result of copy_mark"
            self.marked = mark
            self.mark = <const uint8_t*> PyBytes_AS_STRING(mark)

    def __dealloc__(self):
        bytes_free(&self.headers)
        bytes_free(&self.encoded)
        bytes_free(&self.queued)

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
        self.classifier.set_keys(partition, partitions, subjects, key_tokens)
        self.checker.keys = keys
        self.checker.tombstones = tombstones
        self.checker.has_subject_keys = key_tokens > 0
        self.records.keyed = self.records.builder.linked = keyed

    # -- queueing

    @property
    def queueing(self) -> bool:
        """Whether messages are queued in memory instead of stored, as during a leader change."""
        return self.is_queueing

    @queueing.setter
    def queueing(self, bint queueing):
        self.is_queueing = self.checker.is_queueing = queueing

    def take_queued(self) -> bytes:
        """Return and clear the messages that were queued while `queueing` was set."""
        cdef bytes queued = bytes_take(&self.queued) if self.queued.length else b""
        bytes_free(&self.queued)
        return queued

    cdef int enqueue(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* data, size_t header_size, size_t size,
    ) except -1 nogil:
        cdef Delivery delivery = Delivery(subject, subject_length, reply, reply_length, data, header_size, size)
        if self.classifier.is_internal(subject, subject_length):
            return 1
        if self.queued.length + subject_length + reply_length + size + 64 > MAX_QUEUED:
            return 0
        put_delivery(&self.queued, &delivery)
        return 1

    # -- messages from NATS

    cdef void reject(self) noexcept nogil:
        self.counts.received(1, 0, SOURCE_NATS, 0)  # the source is unknown, so it has no rate
        self.counts.refused(1)

    cdef void drop_copy(self) noexcept nogil:
        self.counts.dropped_copy()

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        cdef IncomingMessage message
        cdef bint keeps_headers = True
        cdef Delivery delivery = Delivery(
            subject, subject_length, reply, reply_length, payload - self.header_size, self.header_size,
            self.header_size + payload_length,
        )
        message.timestamp = now
        if not self.classifier.decode(&message, &delivery, self.acks.encoder.json_length > 0, &self.headers):
            return 0
        if self.header_size:
            keeps_headers = self.classifier.read_nats_headers(&message, &delivery, &self.headers)
            if message.envelope.headers.ttl == TTL_NONE:
                message.envelope.headers.ttl = self.ttl
        message.is_no_ack = self.classifier.is_no_ack(&message, self.checker.check_offsets)
        # The metadata of a standby may have a second stream on this subject before that of this server does.
        message.may_be_held = message.is_no_ack or not (message.is_addressed or message.envelope.append.conditional)
        if self.standby is not None and self.offer_to_standby(message, &delivery):
            bytes_clear(&self.headers)
            return 0
        if not self.accept(&message, self.classifier.source_of(&message, &delivery)):
            return 0
        if not keeps_headers:
            self.counts.dropped_headers()
        if self.standby is not None and self.standby.mode == STANDBY_HOLD_NO_ACK:  # it must not pass the held ones
            self.counts.refused(1)
            return self.acks.encoder.refuse(&message, &self.checker.closed, now)
        return self.store(&message, &self.headers)

    cdef bint offer_to_standby(self, IncomingMessage message, const Delivery* delivery) except -1 nogil:
        """Return whether `standby` has dealt with `message`, which is a copy because `validate` modifies it."""
        cdef ProducerNumber* numbered = &message.envelope.numbered
        cdef uint8_t[MAX_KEY_SUBJECT] buffer
        cdef IdFields ids
        cdef bint is_valid
        if self.standby.mode == STANDBY_FOLLOW and not message.is_no_ack:
            return True
        is_valid = has_text_subjects(&message) and self.checker.validate(&message).error == ACK_OK
        ids.headers = self.headers.data
        ids.length = self.headers.length
        ids.key = message.envelope.key
        ids.key_length = self.records.id_key_length(&message) if ids.length else 0
        ids.number[0] = numbered.producer
        ids.number[1] = numbered.number
        ids.has_stored_number = (
            numbered.producer != 0 and self.records.deduplication.find_number(numbered.producer, numbered.number) >= 0
        )
        if is_valid:
            self.classifier.use_key_subject(&message, buffer)
        return self.standby.offer(delivery, &message, &ids, is_valid)

    cdef inline int add_delivered(self, IncomingMessage* message) except -1 nogil:
        """Add a message from NATS to the batch."""
        cdef const Envelope* envelope = &message.envelope
        cdef const uint8_t* subject = message.subject
        cdef size_t subject_length = message.subject_length
        cdef uint8_t[MAX_KEY_SUBJECT] buffer
        cdef record_fields record
        self.classifier.use_key_subject(message, buffer)
        record.subject, record.subject_len = message.subject, message.subject_length
        message.subject, message.subject_length = subject, subject_length  # for its ack
        record.reply, record.reply_len = message.reply, message.reply_length
        record.key = envelope.key if envelope.key_length >= 0 else NULL
        record.key_len = max(envelope.key_length, 0)
        record.value, record.value_len = envelope.value, envelope.value_length
        record.headers, record.headers_len = self.headers.data, self.headers.length
        record.expiry = envelope.headers.ttl
        record.is_for_nats = False
        record.producer, record.place = envelope.numbered.producer, number_place(&envelope.numbered)
        if envelope.append.events:
            self.encoded.length = 0
            put_events(&self.encoded, record, &envelope.append, self.records.keyed, message.is_no_ack)
            message.records, message.records_length = self.encoded.data, self.encoded.length
        return self.records.add(message, &self.headers, &record)

    # -- all messages

    cdef bint accept(self, IncomingMessage* message, MessageSource source) noexcept nogil:
        """Count a message, and return whether to go on with it."""
        self.counts.received(1, message.size, source, max(message.envelope.append.events, 1u))
        if has_text_subjects(message):
            return True
        self.messages_undecodable += 1
        self.counts.refused(1)
        return False

    cdef int store(self, IncomingMessage* message, const ByteBuffer* headers) except -1 nogil:
        """Add a message to the batch, refuse it, or ack it as a duplicate. Returns whether the batch is full."""
        cdef int64_t newest = OFFSET_UNKNOWN
        self.records.place(message)
        message.has_new_id = False
        message.refusal = self.checker.validate(message)
        if message.refusal.error == ACK_OK and self.answer_by_id(message, headers):
            return False
        # An invalid message takes this step too, because its refusal uses up its number.
        if message.envelope.numbered.producer and self.answer_by_number(message):
            return False
        if message.refusal.error == ACK_OK:
            self.checker.check_expectations(message)
        if message.refusal.error != ACK_OK:
            self.records.pass_number(message)
            self.counts.refused(1)
            return self.acks.encoder.refuse(message, &message.refusal, message.timestamp)
        if message.envelope.append.conditional and not self.checker.is_newest_expected(message, &newest):
            self.counts.refused(1)
            self.acks.add_conflict(message, newest)  # its number stays unused, so that a retry gets the same answer
            return False
        if message.records == NULL:
            self.add_delivered(message)
        else:
            self.records.add(message, headers, NULL)
        self.acks.add_stored(message)
        return self.records.is_full()

    cdef uint32_t store_following(self, IncomingMessage* message, uint32_t count) except? 0 nogil:
        """Add up to `count` messages of a run, after `store` has added the one before them. Returns how many, and
        extends the records of `message` over them.

        They are new and in order, because they have higher numbers than that message, and no ids. It stops before a
        message whose size, key or expected offset `store` has to check.
        """
        cdef const uint8_t* first = message.records + message.records_length
        cdef size_t size, length = 0, total_size = 0
        cdef uint32_t taken = 0
        if self.records.keyed or self.classifier.partitions > 1:  # the stream is keyed, or is becoming so
            return 0
        if self.checker.check_offsets and message.envelope.expected_offset != -1:
            return 0
        while taken < count and not self.records.would_be_full(taken, length):
            size = ENVELOPE_HEADER + unstamped_content(first + length)
            if size > self.checker.max_message_bytes:
                break
            total_size += size
            length += record_length(first + length)
            taken += 1
        self.records.add_records(first, length, taken, False)
        self.counts.received(taken, total_size, SOURCE_GRPC, taken)
        message.records_length += length
        return taken

    cdef inline bint answer_by_id(self, IncomingMessage* message, const ByteBuffer* headers) except -1 nogil:
        """Ack a message as a duplicate if its id is known, and return whether it is."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        cdef int64_t first = self.records.find_original(message, headers)
        cdef bint is_resent
        message.has_new_id = first == NEW_ID
        if first >= 0:
            self.records.pass_number(message)
            # A lane's own resend does not make the message a duplicate for its client.
            is_resent = (
                message.outcome != NULL and message.outcome.allows_gaps
                and self.records.deduplication.find_number(numbered.producer, numbered.number) == first
            )
            self.counts.duplicate()
            self.acks.add_duplicate(message, first, not is_resent)
        return first >= 0

    cdef inline bint answer_by_number(self, IncomingMessage* message) except -1 nogil:
        """Answer a message whose producer number is known or out of order, and return whether it is."""
        cdef ProducerNumber* numbered = &message.envelope.numbered
        cdef const Refusal* refusal = NULL
        cdef int64_t place
        # A temporary refusal leaves the number to a retry.
        if self.checker.readonly or self.is_queueing:
            numbered.producer = 0
            return False
        place = self.records.deduplication.find_number(numbered.producer, numbered.number)
        if place >= 0:
            self.counts.duplicate()
            self.acks.add_duplicate(message, place, False)
            return True
        # A stream that only shares the subject may not have seen the earlier messages of the producer.
        if message.is_addressed:
            refusal = self.checker.check_number(message, place)
        elif place == NUMBER_PASSED:
            numbered.unacked = MAX_UNACKED  # UNACKED_IF_LATE in shared/batch.h
        if refusal != NULL:
            self.counts.refused(1)
            self.acks.add_number_refusal(message, refusal)
        return refusal != NULL

    # -- the end of a batch

    cpdef int appended(self, int64_t next_offset) except -1:
        """Start a new batch after the current one was appended. `next_offset` is the new end of the log."""
        self.records.appended(next_offset)
        bytes_clear(&self.encoded)
        self.checker.has_failed_write = False
        return 0

    def refuse(self, int64_t now) -> None:
        """Discard a batch that could not be appended, and queue negative acks for its messages."""
        cdef bytes error = error_of_refusal(&self.checker.closed, 0)
        self.acks.refuse_batch(&self.checker.closed, now)
        self.records.discard()
        if self.checker.closed_reason == b"OUTCOME_UNKNOWN":
            self.acks.parts.interrupt(error)
        else:
            self.acks.parts.refuse_from(self.records.first_offset, error)

    def refuse_waiting(self, int64_t now) -> None:
        """Replace all pending acks with negative acks, because the log has failed."""
        self.acks.leader.refuse(0, self.acks.encoder, &self.checker.closed, now)
        self.refuse_uncommitted(now)

    def refuse_uncommitted(self, int64_t now) -> None:
        """Replace the acks that wait for a commit with negative acks, because no commit will follow."""
        self.acks.refuse_uncommitted(&self.checker.closed, now)

    def shrink(self) -> None:
        """Free unused memory, for an idle partition."""
        self.records.builder.release()
        self.acks.shrink()
        bytes_free(&self.headers)
        bytes_free(&self.encoded)
