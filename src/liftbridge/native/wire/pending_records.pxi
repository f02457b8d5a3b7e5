# The step of a partition's sink (partition.pxi) that stores: it adds messages to the next batch of the log.
#
# Invariants:
# - A message has its offset as soon as it is added. Offsets are counted from the next one of the log, and the owner of
#   the sink appends the batches in order.
# - The deduplication state has the ids and producer numbers of the log and of this batch.
#
# Uses: bytes, delays, appends, envelope, incoming, counters

cdef extern from "native/shared/no_ack.h" nogil:
    void mark_no_ack(uint8_t* record)

cdef enum:
    MAX_CLOCK_STEP_BACK = 1000000000  # ns
    BATCH_BYTES = 262144  # the maximum size of a batch, so that reads can return whole batches


@cython.final
cdef class PendingRecords:
    """The batch that a partition appends next. The argument `headers` has the encoded headers of a message."""

    def __init__(
        self, BatchBuilder builder not None, DeduplicationState deduplication not None, ReceiveCounters counts not None,
        int64_t next_offset, int64_t last_timestamp, uint32_t max_messages,
    ):
        self.builder = builder
        self.deduplication = deduplication
        self.counts = counts
        self.first_offset = next_offset
        self.last_timestamp = last_timestamp
        self.max_messages = max_messages

    cdef inline int64_t next_offset(self) noexcept nogil:
        return self.first_offset + self.builder.count

    cdef inline bint is_full(self) noexcept nogil:
        cdef size_t most = <size_t> LINKED_BATCH_BYTES if self.keyed else <size_t> BATCH_BYTES
        return self.builder.count >= self.max_messages or self.builder.length >= most

    cdef inline void place(self, IncomingMessage* message) noexcept nogil:
        """Give a message the offset and the time with which it would be stored.

        If the clock is set back by up to a second, as time servers do, messages get the previous one's time until the
        clock catches up. After a larger step, timestamps go back.
        """
        if message.timestamp < self.last_timestamp <= message.timestamp + MAX_CLOCK_STEP_BACK:
            message.timestamp = self.last_timestamp
        message.offset = self.next_offset()

    # -- ids and producer numbers

    cdef inline size_t id_key_length(self, const IncomingMessage* message) noexcept nogil:
        """Return the length of the key for which a message's id counts, or 0 if it counts for the partition."""
        return max(message.envelope.key_length, 0) if self.keyed else 0

    cdef inline int64_t find_original(self, const IncomingMessage* message, const ByteBuffer* headers) noexcept nogil:
        """Return the offset of the message with the same id, or NEW_ID or NO_ID."""
        cdef int64_t first
        if not self.deduplication.window or not headers.length:
            return NO_ID
        first = self.find_id(message, headers, self.id_key_length(message))
        if first == NEW_ID and self.keyed and not message.envelope.append.events:
            first = self.find_id(message, headers, 0)  # the original may be from before the stream became keyed
        return first

    cdef inline int64_t find_id(
        self, const IncomingMessage* message, const ByteBuffer* headers, size_t key_length,
    ) noexcept nogil:
        return self.deduplication.find(
            headers.data, headers.length, message.envelope.key, key_length, message.timestamp,
        )

    cdef int add_id(self, IncomingMessage* message, const ByteBuffer* headers) except -1 nogil:
        self.builder.attributes |= ATTRIBUTE_IDS
        self.deduplication.add(
            headers.data, headers.length, message.envelope.key, self.id_key_length(message), message.offset,
            message.timestamp,
        )
        return 0

    cdef inline void pass_number(self, const IncomingMessage* message) noexcept nogil:
        """Record that this sequence number will never be stored, so that later messages do not wait for it."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        if numbered.producer:
            self.deduplication.pass_number(numbered.producer, number_place(numbered), message.timestamp)

    # -- records

    cdef inline int add(self, IncomingMessage* message, ByteBuffer* headers) except -1 nogil:
        """Add a message, or all events of an append, to the batch and to the deduplication state."""
        cdef Envelope* envelope = &message.envelope
        cdef uint64_t producer = envelope.numbered.producer, place = number_place(&envelope.numbered)
        cdef int64_t now = message.timestamp
        cdef JobDelay delay
        cdef size_t start
        if envelope.key_length < 0 and envelope.value == NULL:
            envelope.value = b""  # without a key, a missing value is stored as empty, not as a tombstone
        if envelope.append.events > 1:
            self.add_earlier_events(message, headers)
        start = self.builder.length
        self.add_record(message, headers, producer, place)
        if message.is_no_ack:
            self.mark_as_no_ack(start)  # the last event stands for a whole append
        self.last_timestamp = now
        if headers.length:
            delay = find_delay(headers.data, headers.data + headers.length, MESSAGE_HEADERS_FIELD, now)
            # Delays are tracked to warn if retention may remove a job before it is due. Skip jobs that were published
            # to another stream on the same subject, because they depend on that stream's retention.
            if delay.delay and not message.is_for_another:
                self.counts.delayed(delay, message.offset, now)
        if producer:
            self.deduplication.add_number(producer, place, message.offset, now)
        if message.has_new_id:
            self.add_id(message, headers)
        return 0

    cdef int add_earlier_events(self, IncomingMessage* message, ByteBuffer* headers) except -1 nogil:
        """Add all events of an append but the last, which `message` describes again afterwards."""
        cdef Envelope* envelope = &message.envelope
        cdef ProtoField event
        cdef const uint8_t* p = envelope.append.start
        cdef uint32_t number
        for number in range(envelope.append.events):
            p = next_event(&envelope.append, p, &event)
            if decode_event(&event, envelope, headers) < 0 or bytes_reserve(headers, 3) < 0:
                return out_of_memory()
            if number + 1 == envelope.append.events:
                break
            if self.deduplication.window and self.find_id(message, headers, 0) != NO_ID:
                self.add_id(message, headers)
            if self.keyed:
                put_varint(headers, MESSAGE_CONTINUED_FIELD << 3)
                put_byte(headers, True)
            self.add_record(message, headers, 0, 0)
            message.offset += 1
        return 0

    cdef inline int add_record(
        self, IncomingMessage* message, const ByteBuffer* headers, uint64_t producer, uint64_t place,
    ) except -1 nogil:
        cdef Envelope* envelope = &message.envelope
        return self.builder.add(
            message.subject, message.subject_length, message.reply, message.reply_length,
            envelope.key, envelope.key_length, envelope.value, envelope.value_length,
            headers.data, headers.length,
            message.timestamp, message.timestamp + envelope.ttl if envelope.ttl > 0 else 0, producer, place,
        )

    cdef inline int mark_as_no_ack(self, size_t start) except -1 nogil:
        mark_no_ack(self.builder.buf + start)
        self.has_no_ack = True
        if self.on_no_ack is not None:
            with gil:
                self.on_no_ack()
                self.on_no_ack = None
        return 0

    # -- the end of a batch

    cdef int appended(self, int64_t next_offset) except -1:
        assert next_offset == self.next_offset(), (
            f"the log is at {next_offset}, acks were encoded up to {self.next_offset()}"
        )
        self.first_offset = next_offset
        self.has_no_ack = False
        self.builder.reset()
        return 0

    cdef int discard(self) except -1:
        self.counts.refused(self.builder.count)
        self.deduplication.truncate(self.first_offset)
        self.has_no_ack = False
        self.builder.reset()
        return 0

    def skip_to(self, int64_t next_offset) -> None:
        """Continue at `next_offset` after something else was appended to the log. The batch must be empty."""
        assert self.builder.count == 0, "the batch has messages whose acks assume the old offset"
        self.first_offset = next_offset

    def detach_deduplication(self) -> None:
        """Stop using the log's deduplication state, because another role has taken over the log."""
        self.deduplication = DeduplicationState()
