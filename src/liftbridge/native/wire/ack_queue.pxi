# Encodes the acks of a partition, and queues them until their messages are stored or committed.
#
# Uses: bytes, envelope, reasons, jetstream, incoming, nats

cdef enum:
    INITIAL_ACKS = 8  # initial size of a queue; most partitions never have more waiting acks
    LONG_TAG_BYTES = 2  # the size of the tags of ACK_REASON_FIELD and ACK_DUPLICATE_FIELD
    # Until the year 2262, a timestamp in ns takes nine bytes as a varint, so the commit timestamp can be patched into
    # an ack that is already encoded.
    TIMESTAMP_BYTES = 9

cdef int64_t MIN_TIMESTAMP = 1 << 56


cdef inline bint is_leader_failure(const Refusal* refusal) noexcept nogil:
    """Return whether a refusal is caused by the leader's state, so that a recovery could still store the message."""
    return refusal.error == ACK_UNKNOWN and (
        strcmp(refusal.reason, b"UNKNOWN") == 0 or strcmp(refusal.reason, b"PUBLISH_AGAIN") == 0
    )


@cython.final
cdef class AckEncoder:
    """The encoder of one partition's acks, each of which is a complete NATS PUB command of at most `max_bytes`."""

    def __init__(self, bytes stream not None, bytes base_subject not None, size_t max_bytes):
        self.stream = stream
        self.base_subject = base_subject
        self.max_bytes = max_bytes
        self.stream_data = stream
        self.stream_length = len(stream)
        self.base_data = base_subject
        self.base_length = len(base_subject)

    def __dealloc__(self):
        bytes_free(&self.answer)
        bytes_free(&self.refused)

    cdef int refuse(
        self, const IncomingMessage* message, const Refusal* refusal, int64_t now,
    ) except -1 nogil:
        if message.outcome != NULL:
            message.outcome.refusal = refusal[0]
            if not message.outcome.has_own_inbox:
                return 0
        if not message.envelope.inbox_length:
            return 0
        if message.may_be_held and self.has_standbys is not None and is_leader_failure(refusal):
            with gil:
                if self.has_standbys():
                    return self.add_unknown_outcome(message, refusal, now)
        return self.add_refusal(message, refusal, now)

    cdef int add_refusal(self, const IncomingMessage* message, const Refusal* refusal, int64_t now) except -1 nogil:
        cdef AckEntry entry
        entry.offset = 0
        return out_of_memory() if self.encode(&self.refused, 0, &entry, message, now, refusal, False) < 0 else 0

    cdef int add_unknown_outcome(self, const IncomingMessage* message, const Refusal* refusal, int64_t now) except -1:
        cdef bytes text = text_with_advice(
            "OUTCOME_UNKNOWN", without_advice(refusal.reason, refusal.text[:refusal.length])
        )
        cdef Refusal unknown = refusal_for(b"OUTCOME_UNKNOWN", text, ACK_UNKNOWN)
        return self.add_refusal(message, &unknown, now)

    cdef int encode(
        self, ByteBuffer* b, size_t base, AckEntry* entry, const IncomingMessage* message, int64_t now,
        const Refusal* refusal, bint duplicate,
    ) noexcept nogil:
        """Append a PUB command with an ack to `b`. Returns 1, 0 if it cannot be sent, or -1 if out of memory.

        The ack of a message that was too large has no commit timestamp.
        """
        cdef const Envelope* envelope = &message.envelope
        cdef size_t length, subject_length = message.subject_length
        cdef int64_t reception = message.timestamp
        cdef int error = ACK_OK
        cdef const uint8_t* text = NULL
        cdef size_t text_length = 0, commit
        if refusal != NULL:
            error = refusal.error
            text = <const uint8_t*> refusal.text
            text_length = refusal.length
        commit = 1 + TIMESTAMP_BYTES if error != ACK_TOO_LARGE else 0
        if now < MIN_TIMESTAMP:
            now = MIN_TIMESTAMP
        if not is_publish_subject(envelope.inbox, envelope.inbox_length, MAX_INBOX):
            self.unsendable += 1
            return 0
        entry.json = envelope.json
        if envelope.json:
            return self.encode_jetstream(b, base, entry, message, error, text, text_length, duplicate)
        length = (
            ENVELOPE_HEADER + field_size(self.stream_length) + field_size(self.base_length)
            + field_size(subject_length) + number_size(<uint64_t> entry.offset) + field_size(envelope.inbox_length)
            + field_size(envelope.correlation_length) + number_size(<uint64_t> envelope.policy)
            + number_size(<uint64_t> reception) + commit + number_size(error)
        )
        if refusal != NULL:
            length += reason_code_size(strlen(refusal.reason))
        if text_length:
            length += LONG_TAG_BYTES + varint_size(text_length) + text_length
        if duplicate:
            length += LONG_TAG_BYTES + 1
        if length > self.max_bytes:
            self.unsendable += 1
            return 0
        if bytes_reserve(b, length + envelope.inbox_length + 64) < 0:
            return -1
        put(b, b"PUB ", 4)
        put(b, envelope.inbox, envelope.inbox_length)
        put_byte(b, c' ')
        put_decimal(b, length)
        put(b, b"\r\n", 2)
        entry.payload = base + b.length
        put(b, MAGIC, 4)
        put(b, b"\x00\x08\x00\x01", 4)
        put_field(b, ACK_STREAM_FIELD, self.stream_data, self.stream_length)
        put_field(b, ACK_PARTITION_SUBJECT_FIELD, self.base_data, self.base_length)
        put_field(b, ACK_MSG_SUBJECT_FIELD, message.subject, subject_length)
        entry.subject = base + b.length - subject_length
        entry.subject_length = <uint32_t> subject_length
        put_number(b, ACK_OFFSET_FIELD, <uint64_t> entry.offset)
        put_field(b, ACK_ACK_INBOX_FIELD, envelope.inbox, envelope.inbox_length)
        entry.inbox = base + b.length - envelope.inbox_length
        entry.inbox_length = <uint32_t> envelope.inbox_length
        put_field(b, ACK_CORRELATION_ID_FIELD, envelope.correlation, envelope.correlation_length)
        entry.correlation = base + b.length - envelope.correlation_length
        entry.correlation_length = <uint32_t> envelope.correlation_length
        put_number(b, ACK_ACK_POLICY_FIELD, <uint64_t> envelope.policy)
        put_number(b, ACK_RECEPTION_TIMESTAMP_FIELD, <uint64_t> reception)
        if commit:
            put_byte(b, ACK_COMMIT_TIMESTAMP_FIELD << 3)
            entry.commit_position = base + b.length
            write_padded_varint(b.data + b.length, now, TIMESTAMP_BYTES)
            b.length += TIMESTAMP_BYTES
        put_number(b, ACK_ACK_ERROR_FIELD, <uint64_t> error)
        if refusal != NULL:
            put_reason_code(b, refusal.reason, strlen(refusal.reason))
        if text_length:
            put_varint(b, (ACK_REASON_FIELD << 3) | 2)
            put_varint(b, text_length)
            put(b, text, text_length)
        if duplicate:
            put_varint(b, ACK_DUPLICATE_FIELD << 3)
            put_byte(b, 1)
        put(b, b"\r\n", 2)
        entry.end = base + b.length
        return 1

    cdef int encode_jetstream(
        self, ByteBuffer* b, size_t base, AckEntry* entry, const IncomingMessage* message, int error,
        const uint8_t* reason, size_t reason_length, bint duplicate,
    ) noexcept nogil:
        """Append a PUB command with a JetStream-style ack to `b`. Returns 1, or -1 if out of memory."""
        cdef const Envelope* envelope = &message.envelope
        cdef uint64_t last = <uint64_t> message.offset  # the sequence of the last message
        if error in (ACK_OK, WRONG_SUBJECT_SEQUENCE):
            last = <uint64_t> entry.offset + 1
        self.answer.length = 0
        if put_jetstream_ack(
            &self.answer, self.json_data, self.json_length, error, last, duplicate, reason, reason_length,
        ) < 0 or bytes_reserve(b, envelope.inbox_length + self.answer.length + 64) < 0:
            return -1
        put(b, b"PUB ", 4)
        # If this ack is later replaced with a negative one, only its inbox is needed.
        entry.inbox = entry.subject = entry.correlation = entry.payload = base + b.length
        entry.inbox_length = <uint32_t> envelope.inbox_length
        entry.subject_length = entry.correlation_length = 0
        put(b, envelope.inbox, envelope.inbox_length)
        put_byte(b, c' ')
        put_decimal(b, self.answer.length)
        put(b, b"\r\n", 2)
        put(b, self.answer.data, self.answer.length)
        put(b, b"\r\n", 2)
        entry.end = base + b.length
        return 1


cdef class LocalAckSink(SubscriptionSink):
    """What a partition knows of `AckRouter` (acks.pxi), which receives the acks for publish calls on this server."""


@cython.final
cdef class AckQueue:
    """Encoded acks of one partition that wait until the log has synced or committed their offset.

    An ack is encoded as a complete NATS PUB command when its message is added to a batch. `release` returns the acks in
    the order of their offsets, and adds the commit timestamp. Acks for publish calls on this server go straight to
    `router`, bypassing NATS.

    Positions are counted from the first byte ever queued, and `base` is the position of data[0]. So they stay valid
    when released bytes are removed.
    """

    def __cinit__(self):
        bytes_init(&self.data)
        self.entries = NULL
        self.base = self.head = self.count = self.capacity = 0

    def __dealloc__(self):
        bytes_free(&self.data)
        free(self.entries)

    def __len__(self):
        return self.waiting()

    cdef inline size_t waiting(self) noexcept nogil:
        return self.count - self.head

    @property
    def size(self) -> int:
        """Bytes that wait in the queue."""
        return self.data.length

    cdef int push(self, AckEntry* entry) noexcept nogil:
        cdef AckEntry* grown
        cdef size_t capacity
        if self.count == self.capacity:
            if self.head > self.capacity // 2:
                memmove(self.entries, self.entries + self.head, (self.count - self.head) * sizeof(AckEntry))
                self.count -= self.head
                self.head = 0
            else:
                capacity = self.capacity * 2 if self.capacity else INITIAL_ACKS
                grown = <AckEntry*> realloc(self.entries, capacity * sizeof(AckEntry))
                if grown == NULL:
                    return -1
                self.entries = grown
                self.capacity = capacity
        self.entries[self.count] = entry[0]
        self.count += 1
        return 0

    cdef void cut(self, size_t position) noexcept nogil:
        """Remove everything before `position`."""
        cdef size_t gone = position - self.base
        memmove(self.data.data, self.data.data + gone, self.data.length - gone)
        self.data.length -= gone
        self.base = position
        self.shrink(IDLE_BUFFER_BYTES)

    cpdef bytes release(self, int64_t below, int64_t now):
        """Return the acks of all messages below an offset, as NATS protocol bytes.

        `now` is the commit timestamp in ns. Acks for publish calls on this server go to `router` instead, and the
        caller must then call its `on_messages`.
        """
        cdef size_t end = self.base
        cdef size_t local = 0  # bytes of the acks for `router`
        cdef size_t first = self.head
        cdef AckEntry* entry
        cdef object released
        while self.head < self.count:
            entry = &self.entries[self.head]
            if entry.offset >= below:
                break
            if not entry.json:
                write_padded_varint(self.data.data + (entry.commit_position - self.base), now, TIMESTAMP_BYTES)
            if entry.local:
                local += entry.end - end
            end = entry.end
            self.head += 1
        if end == self.base:
            return b""
        if not local:
            released = PyBytes_FromStringAndSize(<char*> self.data.data, end - self.base)
        else:
            released = self.deliver(first, end - self.base - local, now)
        self.cut(end)
        return released

    cdef bytes deliver(self, size_t first, size_t rest, int64_t now):
        """Pass the acks for local publish calls in entries `first` to `head` to `router`.

        Returns the remaining acks, which go through NATS. `rest` is their total size in bytes.
        """
        cdef bytes others = PyBytes_FromStringAndSize(NULL, rest)
        cdef char* p = PyBytes_AS_STRING(others)
        cdef const uint8_t* data = self.data.data - self.base
        cdef size_t begin = self.base
        cdef size_t i
        cdef AckEntry* entry
        for i in range(first, self.head):
            entry = &self.entries[i]
            if entry.local:
                self.router.add(
                    data + entry.inbox, entry.inbox_length, NULL, 0,
                    data + entry.payload, entry.end - 2 - entry.payload, now,
                )
            else:
                memcpy(p, data + begin, entry.end - begin)
                p += entry.end - begin
            begin = entry.end
        return others

    cdef int refuse(self, int64_t first, AckEncoder encoder, const Refusal* refusal, int64_t now) except -1:
        cdef size_t keep = self.count
        cdef size_t i
        cdef size_t end
        cdef AckEntry* entry
        cdef IncomingMessage message
        cdef Envelope* envelope = &message.envelope
        while keep > self.head and self.entries[keep - 1].offset >= first:
            keep -= 1
        if keep == self.count:
            return 0
        message.outcome = NULL
        for i in range(keep, self.count):
            entry = &self.entries[i]
            envelope.inbox = self.data.data + (entry.inbox - self.base)
            envelope.inbox_length = entry.inbox_length
            envelope.correlation = self.data.data + (entry.correlation - self.base)
            envelope.correlation_length = entry.correlation_length
            envelope.policy = entry.policy
            envelope.json = entry.json
            message.subject = self.data.data + (entry.subject - self.base)
            message.subject_length = entry.subject_length
            message.timestamp = entry.reception
            message.offset = entry.offset
            message.may_be_held = entry.may_be_held
            encoder.refuse(&message, refusal, now)
        end = self.entries[keep - 1].end if keep > self.head else self.base
        self.count = keep
        self.data.length = end - self.base
        self.shrink(IDLE_BUFFER_BYTES)
        return 0

    cdef void shrink(self, size_t kept_bytes) noexcept nogil:
        if self.head != self.count:
            return
        self.head = self.count = 0
        if self.data.capacity > kept_bytes:
            bytes_free(&self.data)
            free(self.entries)
            self.entries = NULL
            self.capacity = 0
