# The step of a partition's sink (partition.pxi) that stores: it adds messages to the next batch of the log.
#
# Invariants:
# - A message has its offset as soon as it is added. Offsets are counted from the next one of the log, and the owner of
#   the sink appends the batches in order.
# - The deduplication state has the ids and producer numbers of the log and of this batch.
#
# Uses: bytes, delays, envelope, records, incoming, counters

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
        return self.would_be_full(0, 0)

    cdef inline bint would_be_full(self, uint32_t count, size_t length) noexcept nogil:
        """Return whether the batch would be full with `count` more records, which have `length` bytes."""
        cdef size_t most = <size_t> LINKED_BATCH_BYTES if self.keyed else <size_t> BATCH_BYTES
        return self.builder.count + count >= self.max_messages or self.builder.length + length >= most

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

    cdef inline void pass_number(self, const IncomingMessage* message) noexcept nogil:
        """Record that this sequence number will never be stored, so that later messages do not wait for it."""
        cdef const ProducerNumber* numbered = &message.envelope.numbered
        if numbered.producer:
            self.deduplication.pass_number(numbered.producer, number_place(numbered), message.timestamp)

    # -- records

    cdef inline int add(
        self, IncomingMessage* message, const ByteBuffer* headers, const record_fields* fields,
    ) except -1 nogil:
        """Add a message, or all events of an append. Its offset becomes that of its last record.

        A single message from NATS has only `fields`, and is written straight into the batch, which saves a copy.
        """
        cdef uint32_t count = max(message.envelope.append.events, 1u)
        cdef bint has_ids = message.has_new_id or (count > 1 and self.deduplication.window)
        cdef int64_t now = message.timestamp
        cdef JobDelay delay
        self.last_timestamp = now
        if message.records == NULL:
            self.add_fields(fields, message.is_no_ack, has_ids)
        else:
            self.add_records(message.records, message.records_length, count, has_ids)
        message.offset += count - 1
        if headers.length:
            delay = find_delay(headers.data, headers.data + headers.length, MESSAGE_HEADERS_FIELD, now)
            # Delays are tracked to warn if retention may remove a job before it is due. Skip jobs that were published
            # to another stream on the same subject, because they depend on that stream's retention.
            if delay.delay and not message.is_for_another:
                self.counts.delayed(delay, message.offset, now)
        self.has_no_ack |= message.is_no_ack
        if message.is_no_ack and self.on_no_ack is not None:
            with gil:
                self.on_no_ack()
                self.on_no_ack = None
        return 0

    cdef inline int add_fields(self, const record_fields* fields, bint is_no_ack, bint has_id) except -1 nogil:
        cdef size_t start = self.builder.length
        cdef int64_t now = self.last_timestamp
        cdef const uint8_t* value = fields.value
        if fields.key == NULL and value == NULL:
            value = b""  # only a key can have a tombstone
        self.builder.add(
            fields.subject, fields.subject_len, fields.reply, fields.reply_len,
            fields.key, -1 if fields.key == NULL else <Py_ssize_t> fields.key_len, value, fields.value_len,
            fields.headers, fields.headers_len, now, now + fields.expiry if fields.expiry > 0 else 0,
            fields.producer, fields.place,
        )
        if is_no_ack:
            mark_no_ack(self.builder.buf + start)
        if has_id or fields.producer:
            self.deduplication.learn(self.builder, start, 1, self.first_offset, has_id)
        return 0

    cdef inline int add_records(self, const uint8_t* first, size_t size, uint32_t count, bint has_ids) except -1 nogil:
        """Add unstamped records to the batch and to the deduplication state, with the time of the last message."""
        cdef size_t start = self.builder.length
        self.builder.add_unstamped(first, size, count, self.last_timestamp)
        self.deduplication.learn(self.builder, start, count, self.first_offset, has_ids)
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
