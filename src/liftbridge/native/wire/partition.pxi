# Receives the messages of a partition, and queues their acks.
#
# Invariant: an ack has the offset of its message. The sink counts from the next offset of the log, and the owner
# appends the batches in order.
#
# Uses: bytes, ttl, delays, appends, envelope, reasons, nats_headers, jetstream, plain, direct, nats

cdef enum:
    MAX_CLOCK_STEP_BACK = 1000000000  # ns
    INITIAL_ACKS = 8  # initial size of a queue; most partitions never have more waiting acks
    DUPLICATE_FIELD = 1002  # a protobuf field number in Ack
    LONG_TAG_BYTES = 2  # the size of the tags of REASON_FIELD and DUPLICATE_FIELD
    BATCH_BYTES = 262144  # the maximum size of a batch, so that reads can return whole batches
    MAX_HELD = 16777216  # the maximum size of the messages that a partition holds during a leader change
    MAX_REASON = 1024  # the maximum length of the cause in a negative ack
    # Until the year 2262, a timestamp in ns takes nine bytes as a varint, so the commit timestamp can be patched into
    # an ack that is already encoded.
    TIMESTAMP_BYTES = 9
    EVENT_OVERHEAD = 100  # an upper bound for what an event's record has besides its key, subjects, value and headers
    MAX_CONFLICT_BYTES = 8388608  # of the negative acks that wait for a commit

cdef int64_t MIN_TIMESTAMP = 1 << 56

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
        if self.head == self.count:
            self.head = self.count = 0
            if self.data.capacity > LARGE_BUFFER and self.data.length == 0:
                bytes_free(&self.data)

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
                patch_timestamp(self.data.data + (entry.commit_position - self.base), now)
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

    cdef int refuse(self, int64_t first, PartitionSink sink, int64_t now) except -1:
        """Drop the acks at offset `first` and above, and add a negative ack for each to `sink.refusals`."""
        cdef size_t keep = self.count
        cdef size_t i
        cdef size_t end
        cdef AckEntry* entry
        cdef Envelope envelope
        while keep > self.head and self.entries[keep - 1].offset >= first:
            keep -= 1
        if keep == self.count:
            return 0
        for i in range(keep, self.count):
            entry = &self.entries[i]
            envelope.inbox = self.data.data + (entry.inbox - self.base)
            envelope.inbox_length = entry.inbox_length
            envelope.correlation = self.data.data + (entry.correlation - self.base)
            envelope.correlation_length = entry.correlation_length
            envelope.policy = entry.policy
            envelope.json = entry.json
            sink.push_refusal(
                &envelope, self.data.data + (entry.subject - self.base), entry.subject_length,
                entry.reception, now, &sink.closed,
            )
        end = self.entries[keep - 1].end if keep > self.head else self.base
        self.count = keep
        self.data.length = end - self.base
        if self.head == self.count:
            self.head = self.count = 0
        return 0

    cdef void shrink(self) noexcept:
        """Free the memory of an empty queue."""
        if self.head == self.count:
            bytes_free(&self.data)
            free(self.entries)
            self.entries = NULL
            self.head = self.count = self.capacity = 0


cdef inline Refusal bad_request(const char* text) noexcept nogil:
    return refusal_for(b"BAD_REQUEST", text, ACK_UNKNOWN)


cdef inline void patch_timestamp(uint8_t* p, int64_t timestamp) noexcept nogil:
    cdef uint64_t value = <uint64_t> timestamp
    cdef int i
    for i in range(TIMESTAMP_BYTES - 1):
        p[i] = <uint8_t> (value | 0x80)
        value >>= 7
    p[TIMESTAMP_BYTES - 1] = <uint8_t> value


@cython.final
cdef class ReceiveCounters:
    """The counters of the messages that a partition has received. Each increment also goes to `total`.

    A partition gets a new sink whenever it starts receiving, but keeps its counters, so they never decrease.
    """

    def __init__(self, ReceiveCounters total=None):
        self.total = total
        self.delays = JobDelayTracker()

    cdef void delayed(self, JobDelay found, int64_t offset, int64_t now) noexcept nogil:
        self.delays.note(found, offset, now)
        self.has_delays = True
        if self.total is not None:
            self.total.has_delays = True

    cdef void received(self, size_t length, size_t from_nats) noexcept nogil:
        self.messages_received += 1
        self.bytes_received += length
        self.bytes_from_nats += from_nats
        if self.total is not None:
            self.total.received(length, from_nats)

    cdef void refused(self, uint64_t count) noexcept nogil:
        self.messages_refused += count
        if self.total is not None:
            self.total.refused(count)

    cdef void duplicate(self) noexcept nogil:
        self.duplicates += 1
        if self.total is not None:
            self.total.duplicate()

    cdef void dropped_copy(self) noexcept nogil:
        self.copies_dropped += 1
        if self.total is not None:
            self.total.dropped_copy()

    cdef void dropped_headers(self) noexcept nogil:
        self.headers_dropped += 1
        if self.total is not None:
            self.total.dropped_headers()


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
        known: the log's deduplication state. A message with a known id is not stored again. Its ack carries the offset
            of the original, and waits until all earlier messages are committed.
        json_name: the JSON-encoded stream name, or empty. If set, plain messages with a reply subject get
            JetStream-style acks, and their conditions are checked (jetstream.pxi).
        internal: messages on subjects with this prefix are skipped, so that a stream on `>` does not store the messages
            between servers. Streams whose subject begins with a wildcard need it.
        mark: the result of `copy_mark` for this partition. NATS copies with this mark are skipped, because the
            partition has already stored them.

    If `path` is set (direct.pxi) and `owner.admits()` is true, publish calls on this server add messages directly,
    bypassing NATS. They call `owner.on_messages()` afterwards, as the parser does.

    If a JetStream publisher expects another stream, `is_answered_by` is called with that stream's name and the subject.
    If it returns True, that stream sends the ack, and this one stores the message without conditions or an ack.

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
        DeduplicationState known=None, bytes json_name=b"", bytes mark=None,
    ):
        if batch_max_messages < 1:
            raise ValueError(f"batch_max_messages is {batch_max_messages}; it must be at least 1")
        self.owner = owner
        self.stream = stream
        self.base_subject = base_subject
        self.stream_data = <const uint8_t*> PyBytes_AS_STRING(stream)
        self.base_data = <const uint8_t*> PyBytes_AS_STRING(base_subject)
        self.stream_length = len(stream)
        self.base_length = len(base_subject)
        self.builder = builder
        self.leader_acks = AckQueue()
        self.commit_acks = AckQueue()
        self.conflicts = AckQueue()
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
        self.max_ack_bytes = max_ack_bytes
        self.batch_max_messages = batch_max_messages
        self.check_offsets = check_offsets
        self.counts = ReceiveCounters() if counts is None else counts
        self.known = DeduplicationState() if known is None else known
        self.json_name = json_name
        if mark is not None:
            assert len(mark) == MARKED_START, "a mark is the result of copy_mark"
            self.marked = mark
            self.mark = <const uint8_t*> PyBytes_AS_STRING(mark)

    def __cinit__(self):
        bytes_init(&self.headers)
        bytes_init(&self.refused)
        bytes_init(&self.answer)
        bytes_init(&self.held)

    def __dealloc__(self):
        bytes_free(&self.headers)
        bytes_free(&self.refused)
        bytes_free(&self.answer)
        bytes_free(&self.held)

    @property
    def refusal(self) -> tuple:
        """The `Reason` and the cause with which messages are refused. Acks have MAX_REASON bytes of the cause."""
        return self.cause

    @refusal.setter
    def refusal(self, tuple refusal):
        reason, cause = self.cause = refusal
        text = with_advice(reason, cause.encode()[:MAX_REASON].decode(errors="ignore"))
        self.closed_reason, self.closed_text = reason.encode(), text.encode()
        self.closed = refusal_for(self.closed_reason, self.closed_text, ACK_UNKNOWN)

    @property
    def json_name(self) -> bytes:
        return self.named

    @json_name.setter
    def json_name(self, bytes name):
        self.named = name
        self.json_data = <const uint8_t*> PyBytes_AS_STRING(name)
        self.json_length = len(name)

    def set_keyed(
        self, KeyTable keys, *, uint32_t partition, uint32_t partitions, uint32_t key_tokens, bint tombstones,
    ) -> None:
        """Configure the sink for a keyed stream, or for another one if `partitions` is 0.

        Arguments:
            keys: the key table of the log, or None if no log is open.
            key_tokens: if not 0, a message without a key gets this many tokens of its subject as the key. Every
                partition then receives all messages, and skips those of the others.
            tombstones: whether a message without a value deletes its key.
        """
        self.keys, self.tombstones = keys, tombstones
        self.partition, self.partitions, self.key_tokens = partition, partitions, key_tokens
        self.keyed = self.builder.linked = partitions > 0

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
        self.private, self.plain_mark = prefix, mark
        self.private_data, self.private_length = <const uint8_t*> PyBytes_AS_STRING(prefix), len(prefix)
        self.plain_data = <const uint8_t*> PyBytes_AS_STRING(mark)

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
        cdef ByteBuffer* b = &self.held
        cdef size_t length = subject_length + reply_length + size + 64
        if self.is_internal(subject, subject_length):
            return 1
        if b.length + length > MAX_HELD:
            return 0
        if bytes_reserve(b, length) < 0:
            return out_of_memory()
        if header_size:
            put_byte(b, 72)
        put(b, b"MSG ", 4)
        put(b, subject, subject_length)
        put(b, b" 1 ", 3)
        if reply_length:
            put(b, reply, reply_length)
            put_byte(b, 32)
        if header_size:
            put_decimal(b, header_size)
            put_byte(b, 32)
        put_decimal(b, size)
        put(b, b"\r\n", 2)
        put(b, data, size)
        put(b, b"\r\n", 2)
        return 1

    cdef void reject(self) noexcept nogil:
        self.counts.received(0, 0)
        self.counts.refused(1)

    cdef void drop_copy(self, const uint8_t* payload, int64_t now) noexcept nogil:
        self.counts.dropped_copy()
        if self.path is not None:
            self.path.returned(payload + MARKED_START - MARK_PARTITION, now)

    cdef inline bint is_internal(self, const uint8_t* subject, size_t length) noexcept nogil:
        return (
            0 < self.internal_length <= length and memcmp(subject, self.internal_data, self.internal_length) == 0
            and not self.is_private(subject, length)
        )

    cdef inline bint is_private(self, const uint8_t* subject, size_t length) noexcept nogil:
        return 0 < self.private_length < length and memcmp(subject, self.private_data, self.private_length) == 0

    cdef int other_stream_acks(self, const NatsHeader* expected, const uint8_t* subject, size_t length) except -1 nogil:
        """Return whether the header Nats-Expected-Stream names another stream that will ack this message."""
        if not expected.value_length or bytes_equal(
            expected.value, expected.value_length, self.stream_data, self.stream_length
        ):
            return False
        with gil:
            return self.is_answered_by is not None and self.is_answered_by(
                expected.value[:expected.value_length], subject[:length]
            )

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        cdef Envelope envelope
        cdef PublishConditions conditions
        cdef JobDelay delay
        cdef const uint8_t* message
        cdef bint enveloped = False
        cdef bint conditional = False
        cdef bint is_misplaced = False
        cdef size_t size
        cdef int64_t offset
        cdef int64_t first = NO_ID  # the offset of an earlier message with the same id
        cdef int64_t place
        cdef int status
        cdef Refusal refusal
        cdef const Refusal* misnumbered
        if self.is_internal(subject, subject_length):
            return 0
        if self.is_private(subject, subject_length):
            subject += self.private_length
            subject_length -= self.private_length
        elif self.header_size and self.private_length and is_plain_copy(
            self.plain_data, subject, subject_length, payload, payload_length, self.header_size
        ):
            return 0
        if now < self.last_timestamp <= now + MAX_CLOCK_STEP_BACK:
            now = self.last_timestamp
        message = envelope_payload(payload, payload_length, TYPE_PUBLISH)
        if message != NULL:
            status = decode_message(message, payload_length - (message - payload), &envelope, &self.headers)
            if status == -2:
                return out_of_memory()
            enveloped = status == 0
        if enveloped:
            if envelope.mark != NULL:
                payload_length -= MARK_BYTES  # exclude the `copyOf` field from size limits and metrics
                if self.mark == NULL or memcmp(payload, self.mark, MARKED_START) != 0:
                    self.take_copy(&envelope)
            elif self.path is not None:
                self.path.arrived(envelope.inbox, envelope.inbox_length, now)
        else:
            envelope.key, envelope.key_length = NULL, -1
            envelope.value, envelope.value_length = payload, payload_length
        if self.key_tokens and envelope.key_length < 0:
            envelope.key, envelope.key_length = subject, tokens_length(subject, subject_length, self.key_tokens)
            if not envelope.value_length:
                envelope.value = NULL  # a tombstone, like any message with a key and an empty value
        if self.partitions > 1 and envelope.key_length > 0:
            is_misplaced = partition_of_key(envelope.key, envelope.key_length, self.partitions) != self.partition
            if is_misplaced and self.key_tokens:
                return 0
        self.counts.received(payload_length, 0 if enveloped and envelope.relayed else payload_length)
        if not is_utf8(subject, subject_length) or not is_utf8(reply, reply_length):
            self.messages_undecodable += 1
            self.counts.refused(1)
            return 0
        if not enveloped:
            memset(&envelope.append, 0, sizeof(Append))
            envelope.inbox_length = 0
            envelope.expected_offset = 0
            envelope.headers = envelope.headers_refused = 0
            envelope.ttl = TTL_NONE
            envelope.numbered.producer = 0
            envelope.json = self.json_length > 0
            if envelope.json:
                envelope.inbox = envelope.correlation = reply
                envelope.inbox_length = reply_length
                envelope.correlation_length = 0
                envelope.policy = POLICY_ALL
                envelope.expected_offset = -1
                conditional = self.header_size > 0
            self.headers.length = 0
        if self.header_size:
            status = 0
            if conditional:
                status = add_conditional_headers(
                    payload - self.header_size, self.header_size, &self.headers, &conditions,
                )
                if self.other_stream_acks(&conditions.stream, subject, subject_length):
                    conditional = False
                    envelope.inbox_length = 0
            elif envelope.headers <= MAX_NATS_HEADERS:
                status = add_nats_headers(payload - self.header_size, self.header_size, &self.headers)
            if status == -2:
                return out_of_memory()
            if status == 0:
                self.counts.dropped_headers()
        if envelope.key_length < 0 and envelope.value == NULL:
            envelope.value = payload  # without a key, a missing value is stored as empty, not as a tombstone
        if envelope.ttl == TTL_NONE:
            envelope.ttl = self.ttl
        refusal.error, refusal.length = ACK_OK, 0
        offset = self.batch_offset + self.builder.count
        size = payload_length + envelope.append.events * (
            subject_length + reply_length + envelope.key_length + EVENT_OVERHEAD
        )
        if size > self.max_message_bytes:
            refusal = refusal_for(b"MESSAGE_TOO_LARGE", b"", ACK_TOO_LARGE)
        elif self.readonly:
            refusal = self.closed
        elif self.keeping:
            refusal = refusal_for(
                b"PUBLISH_AGAIN",
                b"the partition is changing its leader, and too many messages are waiting; publish again", ACK_UNKNOWN,
            )
        elif envelope.headers_refused:
            refusal = bad_request(b"the message has too many headers, or one with too long a name")
        elif envelope.ttl == TTL_BAD:
            refusal = bad_request(
                b"the header Nats-TTL is not a duration; write seconds, a duration such as 1h30m, or never"
            )
        elif subject_length > 65535 or reply_length > 65535:
            refusal = bad_request(b"the subject or the reply subject is longer than 65535 bytes")
        elif conditional:
            refusal.error = conditions.status
            if refusal.error == ACK_OK and conditions.stream.value_length and not bytes_equal(
                conditions.stream.value, conditions.stream.value_length, self.stream_data, self.stream_length
            ):
                refusal.error = WRONG_STREAM
        if refusal.error == ACK_OK and (self.keyed or envelope.append.events or envelope.append.conditional):
            refusal = self.check_key(&envelope, is_misplaced)
            if refusal.error != ACK_OK and not self.keyed:
                envelope.numbered.producer = 0  # a retry may succeed
            if enveloped and (not self.keyed or self.is_for_another(&envelope)):
                envelope.append.conditional = False  # the condition is about the offsets of another stream
        if refusal.error == ACK_OK and self.known.window and self.headers.length:
            first = self.known.find(self.headers.data, self.headers.length, now)
            if first >= 0:
                self.pass_number(&envelope.numbered, now)
                return self.add_duplicate(&envelope, subject, subject_length, first, now, True)
        if self.readonly or self.keeping:
            envelope.numbered.producer = 0  # do not consume the sequence number, so that a retry can use it
        elif self.path is not None and not self.path.copies.enabled:
            # Store no sequence number: a replica on an older release would treat such a batch as corrupt.
            envelope.numbered.producer = 0
        if envelope.numbered.producer:
            place = self.known.find_number(envelope.numbered.producer, envelope.numbered.number)
            if place >= 0:
                return self.add_duplicate(&envelope, subject, subject_length, place, now, False)
            if self.is_addressed(&envelope):
                misnumbered = self.check_number(&envelope.numbered, place, now)
                if misnumbered != NULL:
                    return self.refuse_number(&envelope, subject, subject_length, misnumbered, now)
            elif place == NUMBER_PASSED:
                # Higher sequence numbers of this producer are already stored, so store this message without its number.
                envelope.numbered.producer = 0
        if refusal.error == ACK_OK and conditional:
            if conditions.subject_sequence.value_length:
                envelope.append.conditional = True
                envelope.append.after = header_number(&conditions.subject_sequence) - 1
                if <size_t> envelope.key_length != subject_length:
                    conditions.unsupported = conditions.subject_sequence
            refusal.error = self.check_conditions(&conditions, offset)
        if refusal.error == ACK_OK and self.check_offsets and envelope.expected_offset not in (-1, offset):
            refusal = refusal_for(b"INCORRECT_OFFSET", b"", ACK_INCORRECT_OFFSET)
        if refusal.error != ACK_OK:
            self.pass_number(&envelope.numbered, now)
            self.counts.refused(1)
            if refusal.error in (UNSUPPORTED_HEADER, WRONG_ID):
                refusal.text = <const char*> conditions.named
                refusal.length = min(conditions.named_length, <size_t> MAX_REASON)
            if envelope.inbox_length and self.push_refusal(&envelope, subject, subject_length, now, now, &refusal) < 0:
                return out_of_memory()
            return 0
        if envelope.append.conditional and not self.check_newest(&envelope, subject, subject_length, now):
            return 0
        if envelope.append.events > 1:
            offset += self.add_earlier_events(&envelope, subject, subject_length, reply, reply_length, now)
        self.builder.add(
            subject, subject_length, reply, reply_length, envelope.key, envelope.key_length,
            envelope.value, envelope.value_length, self.headers.data, self.headers.length, now,
            now + envelope.ttl if envelope.ttl > 0 else 0, envelope.numbered.producer, number_place(&envelope.numbered),
        )
        self.last_timestamp = now
        if self.headers.length:
            delay = find_delay(self.headers.data, self.headers.data + self.headers.length, 9, now)
            # Delays are tracked to warn if retention may remove a job before it is due. Skip jobs that were published
            # to another stream on the same subject, because they depend on that stream's retention.
            if delay.delay and not (enveloped and self.is_for_another(&envelope)):
                self.counts.delayed(delay, offset, now)
        if envelope.numbered.producer:
            self.known.add_number(envelope.numbered.producer, number_place(&envelope.numbered), offset, now)
        if first == NEW_ID:
            self.builder.attributes |= ATTRIBUTE_IDS
            self.known.add(self.headers.data, self.headers.length, offset, now)
        if envelope.inbox_length:
            status = 0
            if envelope.policy == POLICY_LEADER:
                status = self.push_ack(self.leader_acks, &envelope, subject, subject_length, offset, now)
            elif envelope.policy == POLICY_ALL:
                status = self.push_ack(self.commit_acks, &envelope, subject, subject_length, offset, now)
            if status < 0:
                return out_of_memory()
        return self.is_full()

    cdef inline bint is_full(self) noexcept nogil:
        cdef size_t most = <size_t> LINKED_BATCH_BYTES if self.keyed else <size_t> BATCH_BYTES
        return self.builder.count >= self.batch_max_messages or self.builder.length >= most

    cdef Refusal check_key(self, const Envelope* envelope, bint is_misplaced) noexcept nogil:
        """Return why a message breaks the rules for keys and appends. The error is ACK_OK if it does not."""
        if is_misplaced:
            return bad_request(
                b"the stream is keyed, and the key belongs to another partition than this subject's; publish to the "
                b"stream by its name, or to the subject of partition CRC-32(key) modulo the number of partitions"
            )
        if self.keyed and envelope.key_length > MAX_KEY_BYTES:
            return bad_request(b"the stream is keyed, and the key is longer than 1024 bytes")
        if envelope.append.events or envelope.append.conditional:
            if envelope.key_length < 0 or envelope.append.events > MAX_EVENTS:
                return bad_request(b"an append needs a key, and has at most 1000 messages")
            if not self.keyed and self.is_addressed(envelope):
                return refusal_for(b"PUBLISH_AGAIN", b"the stream is not keyed here yet; append again", ACK_UNKNOWN)
        return Refusal(ACK_OK, NULL, NULL, 0)

    cdef int check_newest(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, int64_t now,
    ) except -1 nogil:
        """Return whether the newest message of the key is the expected one, and otherwise queue a negative ack.

        The ack waits until that message is committed, after which no attempt of the publisher can succeed on any
        leader. The producer number stays unused, so that a retry gets the same answer.
        """
        cdef bint is_deleted = False
        cdef int64_t newest = OFFSET_UNKNOWN
        cdef int status
        cdef Refusal conflict = refusal_for(
            b"KEY_CONFLICT", b"the newest message of the key is not the expected one; read the key again",
            <int> WRONG_SUBJECT_SEQUENCE if envelope.json else <int> ACK_UNKNOWN,
        )
        if self.keys is not None:
            newest = self.keys.find(
                envelope.key, envelope.key_length, self.builder, self.batch_offset, now, &is_deleted,
            )
        if newest != OFFSET_UNKNOWN and (
            envelope.append.after == newest or (envelope.append.after == -1 and is_deleted and self.tombstones)
        ):
            return True
        self.counts.refused(1)
        if not envelope.inbox_length:
            return False
        if newest == OFFSET_UNKNOWN or self.conflicts.data.length > MAX_CONFLICT_BYTES:
            status = self.push_refusal(envelope, subject, subject_length, now, now, &KEY_IN_DOUBT)
        else:
            status = self.push_ack(self.conflicts, envelope, subject, subject_length, newest, now, False, &conflict)
        if status < 0:
            return out_of_memory()
        return False

    cdef int add_earlier_events(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, const uint8_t* reply,
        size_t reply_length, int64_t now,
    ) except -1 nogil:
        """Add all events of an append but the last, which is decoded again afterwards. Returns how many."""
        cdef ProtoField event
        cdef const uint8_t* p = envelope.append.start
        cdef uint32_t number
        for number in range(envelope.append.events):
            p = next_event(&envelope.append, p, &event)
            if decode_event(&event, envelope, &self.headers) < 0 or bytes_reserve(&self.headers, 3) < 0:
                return out_of_memory()
            if number + 1 == envelope.append.events:
                break
            if self.known.window and self.known.find(self.headers.data, self.headers.length, now) != NO_ID:
                self.builder.attributes |= ATTRIBUTE_IDS
                self.known.add(self.headers.data, self.headers.length, self.batch_offset + self.builder.count, now)
            if self.keyed:
                put(&self.headers, b"\x90\x46\x01", 3)  # Message.continued
            self.builder.add(
                subject, subject_length, reply, reply_length, envelope.key, envelope.key_length,
                envelope.value, envelope.value_length, self.headers.data, self.headers.length, now,
                now + envelope.ttl if envelope.ttl > 0 else 0, 0, 0,
            )
        return envelope.append.events - 1

    cdef void take_copy(self, Envelope* envelope) noexcept nogil:
        """Prepare to store the NATS copy of a message that another partition stored directly. That partition may belong
        to a stream of the same name in another cluster."""
        envelope.stream_length = 0
        # Deduplicate by sequence number only if all servers are new enough to support that.
        if self.path is not None and self.path.copies.enabled:
            number_copy(envelope.mark, &envelope.numbered)

    cdef int check_conditions(self, PublishConditions* conditions, int64_t offset) noexcept nogil:
        """Check a JetStream publisher's `Nats-Expected-` headers against the last stored message, at `offset - 1`."""
        if conditions.message_id.value_length and not self.known.window:
            conditions.unsupported = conditions.message_id
        if conditions.unsupported.value_length:
            conditions.named = conditions.unsupported.name
            conditions.named_length = conditions.unsupported.name_length
            return UNSUPPORTED_HEADER
        if conditions.sequence.value_length and header_number(&conditions.sequence) != offset:
            return WRONG_SEQUENCE
        if conditions.message_id.value_length and not self.known.precede(
            conditions.message_id.value, conditions.message_id.value_length, offset
        ):
            conditions.named = self.known.newest(offset, &conditions.named_length)
            return WRONG_ID
        return ACK_OK

    cdef bint is_addressed(self, const Envelope* envelope) noexcept nogil:
        """Return whether the message was published to this stream, and not to another one on the same subject. A stream
        that only shares the subject may not have seen the earlier messages of the producer."""
        return (
            envelope.stream_length == self.stream_length
            and memcmp(envelope.stream, self.stream_data, self.stream_length) == 0
        )

    cdef bint is_for_another(self, const Envelope* envelope) noexcept nogil:
        return (envelope.stream_length or envelope.mark != NULL) and not self.is_addressed(envelope)

    cdef const Refusal* check_number(self, const ProducerNumber* numbered, int64_t place, int64_t now) noexcept nogil:
        """Return why a message with this number cannot be stored, or NULL. `place` is the result of `find_number`."""
        if place == NUMBER_PASSED:
            return &NUMBER_IN_DOUBT
        if place == NUMBER_UNKNOWN and numbered.age:  # only a resent message can be a duplicate
            if not self.known.knows_since(now - <int64_t> numbered.age * 1000000):
                return &NUMBER_IN_DOUBT
        # Accept a gap in the numbers if the producer has no older unacked message, because it will never resend the
        # missing ones. They were either acked and then lost, or abandoned.
        return NULL if place == NUMBER_NEXT or numbered.unacked == 0 else &NUMBER_TOO_EARLY

    cdef void pass_number(self, const ProducerNumber* numbered, int64_t now) noexcept nogil:
        """Record that this sequence number will never be stored, so that later messages do not wait for it."""
        if numbered.producer:
            self.known.pass_number(numbered.producer, number_place(numbered), now)

    cdef int refuse_number(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, const Refusal* refusal, int64_t now,
    ) except -1 nogil:
        """Refuse a message because of its producer sequence number.

        The negative ack is queued with the LEADER acks rather than sent at once. This keeps a deposed leader from
        refusing a message that the new leader has stored.
        """
        self.counts.refused(1)
        if envelope.inbox_length:
            if self.push_ack(self.leader_acks, envelope, subject, subject_length, 0, now, False, refusal) < 0:
                return out_of_memory()
        return 0

    cdef int add_duplicate(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length, int64_t first, int64_t now,
        bint by_id,
    ) except -1 nogil:
        """Ack a duplicate of the message at offset `first`. The ack gets the duplicate flag only if the message id
        matched (`by_id`). A client that uses producer numbers already knows which messages it resent."""
        self.counts.duplicate()
        if envelope.inbox_length and envelope.policy in (POLICY_LEADER, POLICY_ALL):
            if self.push_ack(self.commit_acks, envelope, subject, subject_length, first, now, by_id) < 0:
                return out_of_memory()
        return 0

    cdef int push_ack(
        self, AckQueue queue, Envelope* envelope, const uint8_t* subject, size_t subject_length,
        int64_t offset, int64_t now, bint duplicate=False, const Refusal* refusal=NULL,
    ) noexcept nogil:
        """Queue an ack, or a negative one if `refusal` is given."""
        cdef AckEntry entry
        cdef int status
        entry.offset = offset
        entry.policy = <int> envelope.policy
        entry.reception = now
        entry.local = (
            queue.router is not None and not envelope.json and envelope.inbox_length > self.local_length
            and memcmp(envelope.inbox, self.local_data, self.local_length) == 0
        )
        status = self.encode_ack(
            &queue.data, queue.base, &entry, envelope, subject, subject_length, now, now, refusal, duplicate,
        )
        if status != 1:
            return status
        entry.offset = self.batch_offset + self.builder.count - 1  # keeps the queue sorted by offset
        return queue.push(&entry)

    cdef int push_refusal(
        self, Envelope* envelope, const uint8_t* subject, size_t subject_length,
        int64_t reception, int64_t now, const Refusal* refusal,
    ) noexcept nogil:
        """Encode a negative ack, to be sent immediately."""
        cdef AckEntry entry
        entry.offset = 0
        return 0 if self.encode_ack(
            &self.refused, 0, &entry, envelope, subject, subject_length, reception, now, refusal,
        ) >= 0 else -1

    cdef int encode_ack(
        self, ByteBuffer* b, size_t base, AckEntry* entry, Envelope* envelope, const uint8_t* subject,
        size_t subject_length, int64_t reception, int64_t now, const Refusal* refusal, bint duplicate=False,
    ) noexcept nogil:
        """Append a PUB command with an ack to `b`. Returns 1, 0 if it cannot be sent, or -1 if out of memory.

        The ack of a message that was too large has no commit timestamp.
        """
        cdef size_t length
        cdef int error = ACK_OK
        cdef const uint8_t* text = NULL
        cdef size_t text_length = 0, commit
        if refusal != NULL:
            error, text, text_length = refusal.error, <const uint8_t*> refusal.text, refusal.length
        commit = 1 + TIMESTAMP_BYTES if error != ACK_TOO_LARGE else 0
        if now < MIN_TIMESTAMP:
            now = MIN_TIMESTAMP
        if not is_publish_subject(envelope.inbox, envelope.inbox_length, MAX_INBOX):
            self.acks_unsendable += 1
            return 0
        entry.json = envelope.json
        if envelope.json:
            return self.encode_jetstream_ack(b, base, entry, envelope, error, text, text_length, duplicate)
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
        if length > self.max_ack_bytes:
            self.acks_unsendable += 1
            return 0
        if bytes_reserve(b, length + envelope.inbox_length + 64) < 0:
            return -1
        put(b, b"PUB ", 4)
        put(b, envelope.inbox, envelope.inbox_length)
        put_byte(b, 32)
        put_decimal(b, length)
        put(b, b"\r\n", 2)
        entry.payload = base + b.length
        put(b, MAGIC, 4)
        put(b, b"\x00\x08\x00\x01", 4)
        put_field(b, 1, self.stream_data, self.stream_length)
        put_field(b, 2, self.base_data, self.base_length)
        put_field(b, 3, subject, subject_length)
        entry.subject = base + b.length - subject_length
        entry.subject_length = <uint32_t> subject_length
        put_number(b, 4, <uint64_t> entry.offset)
        put_field(b, 5, envelope.inbox, envelope.inbox_length)
        entry.inbox = base + b.length - envelope.inbox_length
        entry.inbox_length = <uint32_t> envelope.inbox_length
        put_field(b, 6, envelope.correlation, envelope.correlation_length)
        entry.correlation = base + b.length - envelope.correlation_length
        entry.correlation_length = <uint32_t> envelope.correlation_length
        put_number(b, 7, <uint64_t> envelope.policy)
        put_number(b, 8, <uint64_t> reception)
        if commit:
            put_byte(b, 9 << 3)
            entry.commit_position = base + b.length
            patch_timestamp(b.data + b.length, now)
            b.length += TIMESTAMP_BYTES
        put_number(b, 10, <uint64_t> error)
        if refusal != NULL:
            put_reason_code(b, refusal.reason, strlen(refusal.reason))
        if text_length:
            put_varint(b, (REASON_FIELD << 3) | 2)
            put_varint(b, text_length)
            put(b, text, text_length)
        if duplicate:
            put_varint(b, DUPLICATE_FIELD << 3)
            put_byte(b, 1)
        put(b, b"\r\n", 2)
        entry.end = base + b.length
        return 1

    cdef int encode_jetstream_ack(
        self, ByteBuffer* b, size_t base, AckEntry* entry, Envelope* envelope, int error,
        const uint8_t* reason, size_t reason_length, bint duplicate,
    ) noexcept nogil:
        """Append a PUB command with a JetStream-style ack to `b`. Returns 1, or -1 if out of memory."""
        cdef uint64_t last = <uint64_t> (self.batch_offset + self.builder.count)  # the sequence of the last message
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
        put_byte(b, 32)
        put_decimal(b, self.answer.length)
        put(b, b"\r\n", 2)
        put(b, self.answer.data, self.answer.length)
        put(b, b"\r\n", 2)
        entry.end = base + b.length
        return 1

    cpdef bytes release(self, int64_t leader, int64_t committed, int64_t now):
        """Return the LEADER acks below `leader` and the ALL acks below `committed`, as NATS protocol bytes.

        `now` is the commit timestamp. Acks for publish calls on this server are delivered directly instead. The
        conflicts below `committed` move to `refusals`.
        """
        cdef bytes released = b""
        cdef bytes conflicts
        if self.conflicts.count > self.conflicts.head:
            conflicts = self.conflicts.release(committed, now)
            if bytes_reserve(&self.refused, len(conflicts)) < 0:
                raise MemoryError
            put(&self.refused, PyBytes_AS_STRING(conflicts), len(conflicts))
        if self.leader_acks.count > self.leader_acks.head:
            released = self.leader_acks.release(leader, now)
        if self.commit_acks.count > self.commit_acks.head:
            released += self.commit_acks.release(committed, now)
        if self.router is not None:
            self.router.on_messages()
        return released

    @property
    def acks_wait(self) -> bool:
        return self.count_acks() > 0

    cdef inline size_t count_acks(self) noexcept:
        return (
            self.leader_acks.count - self.leader_acks.head + self.commit_acks.count - self.commit_acks.head
            + self.conflicts.count - self.conflicts.head
        )

    cpdef int appended(self, int64_t next_offset) except -1:
        """Start a new batch after the current one was appended. `next_offset` is the new end of the log."""
        assert next_offset == self.batch_offset + self.builder.count, (
            f"the log is at {next_offset}, acks were encoded up to {self.batch_offset + self.builder.count}"
        )
        self.batch_offset = next_offset
        self.builder.reset()
        return 0

    def skip_to(self, int64_t next_offset) -> None:
        """Continue at `next_offset` after something else was appended to the log. The batch must be empty."""
        assert self.builder.count == 0, "the batch has messages whose acks assume the old offset"
        self.batch_offset = next_offset

    def refuse(self, int64_t now) -> None:
        """Discard a batch that could not be appended, and queue negative acks for its messages."""
        self.counts.refused(self.builder.count)
        self.leader_acks.refuse(self.batch_offset, self, now)
        self.commit_acks.refuse(self.batch_offset, self, now)
        self.conflicts.refuse(self.batch_offset, self, now)
        self.known.truncate(self.batch_offset)
        self.builder.reset()

    def refuse_waiting(self, int64_t now) -> None:
        """Replace all pending acks with negative acks, because the log has failed."""
        self.leader_acks.refuse(0, self, now)
        self.refuse_uncommitted(now)

    def refuse_uncommitted(self, int64_t now) -> None:
        """Replace the acks that wait for a commit with negative acks, because no commit will follow."""
        self.commit_acks.refuse(0, self, now)
        self.conflicts.refuse(0, self, now)

    def detach_deduplication(self) -> None:
        """Stop using the log's deduplication state, because another role has taken over the log."""
        self.known = DeduplicationState()

    def refusals(self) -> bytes:
        """Return the negative acks since the last call, as NATS protocol bytes."""
        return bytes_take(&self.refused) if self.refused.length else b""

    def shrink(self) -> None:
        """Free unused memory, for an idle partition."""
        self.builder.release()
        self.leader_acks.shrink()
        self.commit_acks.shrink()
        self.conflicts.shrink()
        bytes_free(&self.headers)
        bytes_free(&self.answer)
        if not self.refused.length:
            bytes_free(&self.refused)
