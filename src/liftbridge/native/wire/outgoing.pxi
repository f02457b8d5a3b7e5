# Converts an accepted publish request to NATS commands, or to a message for a partition on this server.
#
# Invariant: `store_directly` gives a sink what it would have decoded from the envelope of `put_commands`.
#
# Uses: bytes, ttl, appends, envelope, plain, request, direct, incoming, counters, parts, partition, routes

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


cdef inline bint decode_entry(
    StreamRoute route, bytes subject, const PartHeader* header, const uint8_t* body, const PartEntry* entry,
    DecodedRequest* request, EnvelopeLayout* layout,
) except -1:
    cdef PublishCallKind kind = <PublishCallKind> header.kind
    cdef uint32_t age = entry.age + min(header.age, ~entry.age)  # at most the largest value
    cdef int status = decode_alone(kind, <const uint8_t*> (entry + 1), entry.length, request)
    request.stream = route.name
    request.stream_length = len(route.name)
    request.partition = header.partition
    request.policy = header.policy
    request.numbered = ProducerNumber(header.producer, entry.number, entry.unacked, age)
    if header.numbering == NUMBERED_BY_SERVER:
        request.numbered.unacked = min(entry.number - header.oldest_number, <uint64_t> MAX_UNACKED)
    if not is_unary(kind):
        request.inbox_length = 0
    layout[0] = EnvelopeLayout(subject, len(subject), body, header.inbox_length, entry.message, entry.size, 0)
    if request.inbox_length:
        layout.number = NO_NUMBER
    return status >= 0


cdef inline int measure_envelope(const DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1:
    layout.size = (
        ENVELOPE_HEADER + number_size(<uint64_t> request.expected_offset) + field_size(request.key_length)
        + field_size(request.value_length) + field_size(request.stream_length) + field_size(layout.subject_length)
        + request.headers_size + field_size(inbox_size(layout.inbox_length, layout.number))
        + field_size(request.correlation_length) + number_size(<uint64_t> request.policy)
        + numbered_size(&request.numbered) + append_size(&request.append)
    )
    layout.plain_size = 0 if route.marks is None else plain_copies(NULL, request, route)
    return 0


cdef size_t measure_copy(DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout, size_t limit) except? 0:
    measure_envelope(request, route, layout)
    if route.marks is not None:
        return max(layout.plain_size, 0)
    if layout.size + MARK_BYTES > limit:
        layout.inbox_length = request.stream_length = request.numbered.producer = 0
        measure_envelope(request, route, layout)
    return layout.size + MARK_BYTES


cdef int put_commands(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout,
) except -1:
    # Send the plain copy (plain.pxi) before the envelope, so that NATS has it by the time the envelope arrives.
    if layout.plain_size:
        plain_copies(b, request, route)
    return put_envelope(b, request, route, layout, NULL)


cdef int put_copies(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout, const CopyMark* mark,
) except -1:
    if route.marks is None:
        put_envelope(b, request, route, layout, mark)
        return 1
    if layout.plain_size < 0:
        return 0  # it was admitted before the stream got `nats-plain`
    plain_copies(b, request, route)
    return max(request.append.events, 1)


cdef int put_envelope(
    ByteBuffer* b, const DecodedRequest* request, StreamRoute route, const EnvelopeLayout* layout, const CopyMark* mark,
) except -1:
    cdef size_t start, length = layout.size + (0 if mark == NULL else MARK_BYTES)
    cdef bytes prefix = b""
    if route.private is not None:
        prefix = route.private.prefix
    elif route.prefixes is not None:
        prefix = route.prefixes[0]
    if bytes_reserve(b, length + len(prefix) + layout.subject_length + PUB_OVERHEAD) < 0:
        raise MemoryError
    put(b, b"PUB ", 4)
    if route.private is not None:
        route.private.put_prefix(b, request.partition)
    else:
        put(b, PyBytes_AS_STRING(prefix), len(prefix))
    start = b.length
    put(b, layout.subject, layout.subject_length)
    put_byte(b, c' ')
    put_decimal(b, length)
    put(b, b"\r\n", 2)
    if mark == NULL:
        put(b, MAGIC, 4)
        put(b, b"\x00\x08\x00\x00", 4)
    else:
        put(b, mark, sizeof(CopyMark))
    put_number(b, MESSAGE_OFFSET_FIELD, <uint64_t> request.expected_offset)
    put_field(b, MESSAGE_KEY_FIELD, request.key, request.key_length)
    put_field(b, MESSAGE_VALUE_FIELD, request.value, request.value_length)
    put_field(b, MESSAGE_STREAM_FIELD, request.stream, request.stream_length)
    put_field(b, MESSAGE_SUBJECT_FIELD, layout.subject, layout.subject_length)
    put_request_headers(b, request)
    put_inbox(b, MESSAGE_ACK_INBOX_FIELD, layout.inbox, layout.inbox_length, layout.number)
    put_field(b, MESSAGE_CORRELATION_ID_FIELD, request.correlation, request.correlation_length)
    put_number(b, MESSAGE_ACK_POLICY_FIELD, <uint64_t> request.policy)
    put_numbered(b, &request.numbered)
    if request.append.events:
        put_append(b, &request.append)
    put(b, b"\r\n", 2)
    if route.prefixes is not None:
        repeat_command(b, start, route.prefixes[1:])
    return 0


cdef int store_directly(
    PartitionSink sink, const DecodedRequest* request, const EnvelopeLayout* layout, int64_t now,
    DirectOutcome* outcome,
) except -1:
    cdef IncomingMessage message
    cdef Envelope* envelope = &message.envelope
    cdef const uint8_t* p = request.start
    cdef ProtoField field
    message.subject = layout.subject
    message.subject_length = layout.subject_length
    message.reply = layout.subject
    message.reply_length = 0
    message.size = layout.size
    message.timestamp = now
    message.enveloped = True
    message.has_conditions = False
    message.outcome = outcome
    message.is_addressed = message.is_exclusive = True
    message.is_for_another = message.is_no_ack = message.may_be_held = False
    envelope.key = request.key
    envelope.key_length = <Py_ssize_t> request.key_length or -1
    envelope.value = request.value
    envelope.value_length = request.value_length
    if not request.value_length:
        envelope.value = NULL
    envelope.inbox = layout.inbox
    envelope.inbox_length = layout.inbox_length
    envelope.correlation = request.correlation
    envelope.correlation_length = request.correlation_length
    envelope.stream = request.stream
    envelope.stream_length = request.stream_length
    envelope.expected_offset = request.expected_offset
    envelope.policy = request.policy
    envelope.numbered = request.numbered
    envelope.append = request.append
    envelope.headers = 0
    envelope.headers_refused = False
    envelope.ttl = TTL_NONE
    envelope.json = False
    envelope.relayed = True
    envelope.mark = NULL
    sink.headers.length = 0
    while request.headers_size and p < request.end:
        p = get_field(p, request.end, &field)
        if field.number == PUBLISH_REQUEST_HEADERS_FIELD and field.wire == 2:
            if decode_header(field.data, field.length, envelope, &sink.headers) < 0:
                raise MemoryError  # the request was checked, so nothing else can fail
    if envelope.append.events and decode_events(envelope, &sink.headers) < 0:
        raise MemoryError
    return sink.store(&message) if sink.classifier.route(&message) and sink.accept(&message, SOURCE_GRPC) else False


cdef Py_ssize_t plain_copies(ByteBuffer* b, const DecodedRequest* request, StreamRoute route) except -2:
    """Append the plain copy of a message, or of each event of an append, unless `b` is NULL.

    Returns the size of the largest copy, or -1 if NATS cannot represent a header.
    """
    cdef PlainMessage plain = PlainMessage(
        request.start, request.end, PUBLISH_REQUEST_HEADERS_FIELD, request.value, request.value_length,
    )
    cdef ProtoField event, field
    cdef const uint8_t* p = request.start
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
