# Converts a publish request to NATS commands, and tells whether NATS can carry it.
#
# Uses: bytes, appends, envelope, plain, request, copy_marks, parts, routes

cdef inline size_t inbox_size(size_t length, uint64_t number) noexcept:
    return length + 1 + decimal_size(number) if length and number != NO_NUMBER else length


cdef inline void put_inbox(ByteBuffer* b, uint8_t field, const uint8_t* inbox, size_t length, uint64_t number) noexcept:
    if length:
        put_byte(b, (field << 3) | 2)
        put_varint(b, inbox_size(length, number))
        put(b, inbox, length)
        if number != NO_NUMBER:
            put_byte(b, c'-')
            put_decimal(b, number)


cdef inline size_t content_size(const DecodedMessage* message) noexcept:
    return field_size(message.key_length) + field_size(message.value_length) + message.headers_size


cdef inline int measure_envelope(const DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1:
    layout.size = (
        ENVELOPE_HEADER + number_size(<uint64_t> request.message.expected_offset) + content_size(&request.message)
        + field_size(request.stream_length) + field_size(layout.subject_length)
        + field_size(inbox_size(layout.inbox_length, layout.number)) + field_size(request.message.correlation_length)
        + number_size(<uint64_t> request.policy) + numbered_size(&request.numbered) + append_size(&request.append)
    )
    layout.plain_size = 0 if route.marks is None else plain_copies(NULL, request, route)
    return 0


cdef inline int measure_copy(
    const DecodedRequest* request, StreamRoute route, size_t subject_length, EnvelopeLayout* layout,
) except -1:
    if route.key_subjects is not None:
        subject_length += request.message.key_length
    layout.size = COPY_OVERHEAD + content_size(&request.message) + field_size(subject_length) + request.append.size
    layout.plain_size = 0 if route.marks is None else plain_copies(NULL, request, route)
    return 0


cdef int put_commands(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout,
) except -1:
    cdef size_t start, length = layout.size
    cdef bytes prefix = b"" if route.prefixes is None else route.prefixes[0]
    # Send the plain copy (plain.pxi) before the envelope, so that NATS has it by the time the envelope arrives.
    if layout.plain_size:
        plain_copies(b, request, route)
    if bytes_reserve(b, length + len(prefix) + layout.subject_length + PUB_OVERHEAD) < 0:
        raise MemoryError
    put(b, b"PUB ", 4)
    put(b, PyBytes_AS_STRING(prefix), len(prefix))
    start = b.length
    put(b, layout.subject, layout.subject_length)
    put_byte(b, c' ')
    put_decimal(b, length)
    put(b, b"\r\n", 2)
    put(b, MAGIC, 4)
    put(b, b"\x00\x08\x00\x00", 4)
    put_number(b, MESSAGE_OFFSET_FIELD, <uint64_t> request.message.expected_offset)
    put_field(b, MESSAGE_KEY_FIELD, request.message.key, request.message.key_length)
    put_field(b, MESSAGE_VALUE_FIELD, request.message.value, request.message.value_length)
    put_field(b, MESSAGE_STREAM_FIELD, request.stream, request.stream_length)
    put_field(b, MESSAGE_SUBJECT_FIELD, layout.subject, layout.subject_length)
    put_request_headers(b, request)
    put_inbox(b, MESSAGE_ACK_INBOX_FIELD, layout.inbox, layout.inbox_length, layout.number)
    put_field(b, MESSAGE_CORRELATION_ID_FIELD, request.message.correlation, request.message.correlation_length)
    put_number(b, MESSAGE_ACK_POLICY_FIELD, <uint64_t> request.policy)
    put_numbered(b, &request.numbered)
    if request.append.events:
        put_append(b, &request.append)
    put(b, b"\r\n", 2)
    if route.prefixes is not None:
        repeat_command(b, start, route.prefixes[1:])
    return 0


cdef Py_ssize_t plain_copies(ByteBuffer* b, const DecodedRequest* request, StreamRoute route) except -2:
    """Append the plain copy of a message, or of each event of an append, unless `b` is NULL.

    Returns the size of the largest copy, or -1 if NATS cannot represent a header.
    """
    cdef PlainMessage plain = PlainMessage(
        request.message.start, request.message.end, PUBLISH_REQUEST_HEADERS_FIELD, request.message.value,
        request.message.value_length,
    )
    cdef ProtoField event, field
    cdef const uint8_t* p = request.message.start
    cdef const uint8_t* inner
    cdef Py_ssize_t block, largest = 0
    for _ in range(max(request.append.events, 1)):
        if request.append.events:
            p = next_event(&request.append, p, &event)
            plain = PlainMessage(event.data, p, EVENT_HEADERS_FIELD, p, 0)
            inner = event.data
            while inner < p and (inner := get_field(inner, p, &field)) != NULL:
                if field.number == EVENT_VALUE_FIELD and field.wire == 2:
                    plain.value = field.data
                    plain.value_length = field.length
        block = plain_block_size(&plain, len(route.marks))
        if block < 0:
            return -1
        if b != NULL:
            put_plain(b, route.subject, route.marks, &plain, block)
        largest = max(largest, block + <Py_ssize_t> plain.value_length)
    return largest


cdef int repeat_command(ByteBuffer* b, size_t start, list prefixes) except -1:
    """Repeat the last PUB command, whose subject begins at `start`, with each of these prefixes before the subject."""
    cdef size_t length = b.length - start
    cdef bytes prefix
    for prefix in prefixes:
        if bytes_reserve(b, 4 + len(prefix) + length) < 0:
            raise MemoryError
        put(b, b"PUB ", 4)
        put(b, PyBytes_AS_STRING(prefix), len(prefix))
        put(b, b.data + start, length)
    return 0
