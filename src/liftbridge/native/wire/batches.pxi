# The requests and responses of `PublishBatches`.
#
# A batch exists only at the two ends of a publish call. Its messages go to the parts of their partitions, and their
# answers are collected into one response.
#
# Invariant: a request is checked completely before its first message is published.
#
# Uses: bytes, grpc, envelope, reasons, request, parts

cdef enum:
    PREFETCH_BYTES = 1024
    PADDED_LENGTH = 4  # the bytes of a length that is written after the content; see `end_field`
    MAX_RESULT_BYTES = 32  # what one message can add to the lists of a response
    MAX_ERROR_BYTES = 1048576  # further errors of a batch lose their texts, so that its response stays below 4 MiB
    RESPONSE_OVERHEAD = 64  # space for the tags and lengths of a response, or of one of its refusals


cdef Py_ssize_t decode_batch(DecodedRequest* common, ByteBuffer* messages) except -2:
    cdef const uint8_t* p = common.message.start
    cdef const uint8_t* end = common.message.end
    cdef ProtoField field
    cdef DecodedMessage* message
    cdef Py_ssize_t count = 0
    common.is_batched = True
    messages.length = 0
    while p < end:
        if (p := get_field(p, end, &field)) == NULL:
            return -1
        if field.number == PUBLISH_BATCH_REQUEST_MESSAGES_FIELD and field.wire == 2:
            if bytes_reserve(messages, sizeof(DecodedMessage)) < 0:
                raise MemoryError
            message = <DecodedMessage*> (messages.data + messages.length)
            prefetch(p + PREFETCH_BYTES)  # only the ends of a message are read, which the processor cannot foresee
            begin_message(field.data, p, common.headers, message)
            if not decode_batch_message(message, common.headers):
                return -1
            count += 1
            if count <= MAX_BATCH_MESSAGES:
                messages.length += sizeof(DecodedMessage)
        elif field.number >= PUBLISH_BATCH_REQUEST_PRODUCER_FIELD or field.number in (
            PUBLISH_BATCH_REQUEST_STREAM_FIELD, PUBLISH_BATCH_REQUEST_PARTITION_FIELD,
            PUBLISH_BATCH_REQUEST_CORRELATION_ID_FIELD, PUBLISH_BATCH_REQUEST_ACK_POLICY_FIELD,
        ):
            if not get_request_field(&field, common):
                return -1
    return count


cdef inline bint decode_batch_message(DecodedMessage* message, ByteBuffer* headers) except -1:
    cdef const uint8_t* p = message.start
    cdef const uint8_t* end = message.end
    cdef ProtoField field
    field.value = 0
    while p < end:
        if (p := get_field(p, end, &field)) == NULL or not get_message_field(&field, message, headers):
            return False
    return True


cdef inline void take_message(
    const DecodedRequest* common, const ByteBuffer* messages, uint32_t index, DecodedRequest* request,
) noexcept:
    request[0] = common[0]
    request.message = (<const DecodedMessage*> messages.data)[index]
    request.size = request.message.end - request.message.start + field_size(common.stream_length)
    request.numbered.number += index
    request.numbered.unacked = min(common.numbered.unacked, MAX_UNACKED) + index


cdef inline size_t begin_field(ByteBuffer* b, uint8_t number) noexcept:
    """Begin a length-delimited field whose length is not known yet, and return the position of its content."""
    put_byte(b, (number << 3) | 2)
    b.length += PADDED_LENGTH
    return b.length


cdef inline void end_field(ByteBuffer* b, size_t content) noexcept:
    """Write the length of the field as a padded varint, or remove the field if it is empty."""
    if b.length == content:
        b.length -= 1 + PADDED_LENGTH
    else:
        write_padded_varint(b.data + content - PADDED_LENGTH, b.length - content, PADDED_LENGTH)


@cython.final
cdef class PendingBatch:
    """The answers that the messages of one request have received so far."""

    def __cinit__(self, bytes correlation not None, uint32_t count):
        cdef uint32_t index
        self.correlation = correlation
        self.count = count
        self.unanswered = count
        self.refusals = {}
        self.failures = {}
        self.results = <MessageResult*> calloc(count + 1, sizeof(MessageResult))
        if self.results == NULL:
            raise MemoryError
        for index in range(count):
            self.results[index].offset = -1

    def __dealloc__(self):
        free(self.results)
        bytes_free(&self.last_ack)

    cdef inline bint needs_ack(self) noexcept:
        return self.unanswered == 1 or not self.last_ack.length

    cdef inline int acknowledge(
        self, uint32_t index, const uint8_t* ack, size_t length, const OutcomeRange* outcome,
    ) except -1:
        cdef MessageResult* result = &self.results[index]
        if length:
            self.last_ack.length = 0
            add_bytes(&self.last_ack, ack, length)
        result.offset = outcome.offset
        result.timestamp = outcome.timestamp
        result.duplicate = outcome.is_duplicate
        self.unanswered -= 1
        return 0

    cdef int refuse(self, uint32_t index, bytes error) except -1:
        if error not in self.refusals:
            self.error_bytes += len(error)
            if self.error_bytes > MAX_ERROR_BYTES:
                code, reason, _ = decode_error(error)
                error = encode_error(code, reason, b"the batch has too many different errors; publish fewer messages")
        (<list> self.refusals.setdefault(error, [])).append(index)
        self.unanswered -= 1
        return 0

    cdef int put_response(self, ByteBuffer* b) except -1:
        cdef size_t start = b.length, end, refusal, indexes
        cdef size_t most = self.last_ack.length + len(self.correlation) + self.count * MAX_RESULT_BYTES
        cdef bytes error
        for error in self.refusals:
            most += len(error) + RESPONSE_OVERHEAD
        if bytes_reserve(b, most + RESPONSE_OVERHEAD) < 0:
            raise MemoryError
        b.length += GRPC_PREFIX
        put_field(b, PUBLISH_BATCH_RESPONSE_ACK_FIELD, self.last_ack.data, self.last_ack.length)
        put_field(b, PUBLISH_BATCH_RESPONSE_CORRELATION_ID_FIELD, self.correlation, len(self.correlation))
        self.put_results(b)
        for error, refused in self.refusals.items():
            refusal = begin_field(b, PUBLISH_BATCH_RESPONSE_REFUSALS_FIELD)
            indexes = begin_field(b, BATCH_REFUSAL_INDEXES_FIELD)
            for index in sorted(refused):
                put_varint(b, index)
            end_field(b, indexes)
            put_field(b, BATCH_REFUSAL_ERROR_FIELD, error, len(error))
            end_field(b, refusal)
        end = b.length
        b.length = start
        put_grpc_prefix(b, end - start - GRPC_PREFIX)
        b.length = end
        return 0

    cdef void put_results(self, ByteBuffer* b) noexcept:
        """Append the packed lists of offsets, partitions, timestamps and duplicates."""
        cdef uint32_t i
        cdef uint64_t previous = 0, delta
        cdef size_t content = begin_field(b, PUBLISH_BATCH_RESPONSE_OFFSETS_FIELD)
        for i in range(self.count):
            put_varint(b, self.results[i].offset)
        end_field(b, content)
        content = begin_field(b, PUBLISH_BATCH_RESPONSE_PARTITIONS_FIELD)
        for i in range(self.count if self.by_key else 0):
            put_varint(b, self.results[i].partition)
        end_field(b, content)
        content = begin_field(b, PUBLISH_BATCH_RESPONSE_TIMESTAMP_DELTAS_FIELD)
        for i in range(self.count):
            delta = <uint64_t> self.results[i].timestamp - previous if self.results[i].offset >= 0 else 0
            previous += delta
            put_varint(b, (delta << 1) ^ <uint64_t> (<int64_t> delta >> 63))  # zigzag encoding
        end_field(b, content)
        content = begin_field(b, PUBLISH_BATCH_RESPONSE_DUPLICATES_FIELD)
        for i in range(self.count):
            if self.results[i].duplicate:
                put_varint(b, i)
        end_field(b, content)
