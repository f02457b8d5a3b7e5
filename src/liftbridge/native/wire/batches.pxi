# The requests and responses of `PublishBatches`.
#
# A batch exists only at the two ends of a publish call. It is taken apart into the requests that would publish its
# messages singly, and their answers are collected into one response.
#
# Invariant: a request is checked completely before its first message is published.
#
# Uses: bytes, grpc, envelope, reasons, request, parts

cdef enum:
    PADDED_LENGTH = 4  # the bytes of a length that is written after the content; see `end_field`
    MAX_RESULT_BYTES = 32  # what one message can add to the lists of a response
    MAX_ERROR_BYTES = 1048576  # further errors of a batch lose their texts, so that its response stays below 4 MiB
    RESPONSE_OVERHEAD = 64  # space for the tags and lengths of a response, or of one of its refusals


cdef Py_ssize_t decode_batch(const uint8_t* p, const uint8_t* end, DecodedRequest* common) noexcept nogil:
    cdef ProtoField field
    cdef DecodedRequest message
    cdef Py_ssize_t count = 0
    memset(common, 0, sizeof(DecodedRequest))
    common.start = common.key = common.value = common.stream = common.correlation = common.inbox = p
    common.end = end
    common.expected_offset = -1
    common.is_batched = True
    message.headers_size = 0
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return -1
        if field.number == PUBLISH_BATCH_REQUEST_MESSAGES_FIELD and field.wire == 2:
            count += 1
            if decode_batch_message(&field, &message) < 0:
                return -1
        elif field.number >= PUBLISH_BATCH_REQUEST_PRODUCER_FIELD or field.number in (
            PUBLISH_BATCH_REQUEST_STREAM_FIELD, PUBLISH_BATCH_REQUEST_PARTITION_FIELD,
            PUBLISH_BATCH_REQUEST_CORRELATION_ID_FIELD, PUBLISH_BATCH_REQUEST_ACK_POLICY_FIELD,
        ):
            if get_request_field(&field, common) < 0:
                return -1
    return count


cdef inline int decode_batch_message(const ProtoField* message, DecodedRequest* request) noexcept nogil:
    cdef const uint8_t* p = message.data
    cdef ProtoField field
    field.value = 0
    request.start = p
    request.end = p + message.length
    while p < request.end:
        p = get_field(p, request.end, &field)
        if p == NULL:
            return -1
        if field.number in (
            BATCH_MESSAGE_KEY_FIELD, BATCH_MESSAGE_VALUE_FIELD, BATCH_MESSAGE_HEADERS_FIELD,
            BATCH_MESSAGE_CORRELATION_ID_FIELD, BATCH_MESSAGE_EXPECTED_OFFSET_FIELD,
        ) and get_request_field(&field, request) < 0:
            return -1
    return 0


cdef inline int decode_alone(
    PublishCallKind kind, const uint8_t* p, size_t length, DecodedRequest* request,
) noexcept nogil:
    cdef ProtoField message
    if kind != BATCH_CALL:
        return decode_request(p, p + length, kind == APPEND_CALL, request)
    decode_batch(p, p, request)
    message.data = p
    message.length = length
    return decode_batch_message(&message, request)


cdef inline const uint8_t* next_message(
    const DecodedRequest* common, const uint8_t* p, uint32_t index, DecodedRequest* request,
) noexcept nogil:
    cdef ProtoField field
    while p < common.end:
        p = get_field(p, common.end, &field)
        if p == NULL:
            break
        if field.number == PUBLISH_BATCH_REQUEST_MESSAGES_FIELD and field.wire == 2:
            request[0] = common[0]
            request.correlation_length = 0
            request.size = field.length + field_size(common.stream_length)
            request.numbered.number += index
            request.numbered.unacked = min(common.numbered.unacked, MAX_UNACKED) + index
            decode_batch_message(&field, request)
            return p
    return NULL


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

    cdef int acknowledge(self, uint32_t index, const uint8_t* ack, size_t length, MessageOutcome* outcome) except -1:
        cdef MessageResult* result = &self.results[index]
        if length:
            self.last_ack.length = 0
            if bytes_reserve(&self.last_ack, length) < 0:
                raise MemoryError
            put(&self.last_ack, ack, length)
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
