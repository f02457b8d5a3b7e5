# JetStream-style acks, for publishers that were written for JetStream.
#
# Such a publisher sends a plain NATS message with a reply subject and expects a JSON reply: the stream name and the
# sequence of the message (its offset + 1), or an error with JetStream's codes. Headers that begin with `Nats-Expected-`
# are conditions, and the message is stored only if all are met. A message that requests a feature that only JetStream
# has is refused, because the publisher would take an ack as confirmation of that feature.
#
# Uses: bytes, envelope, reasons, nats_headers

cdef bint is_unsupported(const NatsHeader* header) noexcept nogil:
    """Return whether a header is an unknown condition, or asks for a rollup, a counter, a delay or a transaction."""
    return (
        is_jetstream_condition(header.name, header.name_length)
        or bytes_equal(header.name, header.name_length, b"Nats-Rollup", 11)
        or bytes_equal(header.name, header.name_length, b"Nats-Incr", 9)
        or bytes_equal(header.name, header.name_length, b"Nats-Schedule", 13)
        or bytes_equal(header.name, header.name_length, b"Nats-Batch-Id", 13)
    )


cdef int add_conditional_headers(
    const uint8_t* block, size_t length, ByteBuffer* headers, PublishConditions* conditions,
) noexcept nogil:
    cdef NatsHeader[MAX_NATS_HEADERS] split
    cdef const NatsHeader* header
    cdef int i
    cdef int count = split_nats_headers(block, length, split)
    memset(conditions, 0, sizeof(PublishConditions))
    if count < 0:
        conditions.status = UNREADABLE_HEADERS
    for i in range(count - 1, -1, -1):  # the first of two headers with the same name wins, as in JetStream
        header = &split[i]
        if header.value_length == 0 or header.name_length < 9 or memcmp(header.name, b"Nats-", 5) != 0:
            continue
        if bytes_equal(header.name, header.name_length, b"Nats-Expected-Stream", 20):
            conditions.stream = header[0]
        elif bytes_equal(header.name, header.name_length, b"Nats-Expected-Last-Sequence", 27):
            conditions.sequence = header[0]
        elif bytes_equal(header.name, header.name_length, b"Nats-Expected-Last-Subject-Sequence", 35):
            conditions.subject_sequence = header[0]
        elif bytes_equal(header.name, header.name_length, b"Nats-Expected-Last-Msg-Id", 25):
            conditions.message_id = header[0]
        elif is_unsupported(header):
            conditions.unsupported = header[0]
    return add_split_headers(split, count, headers)


cdef int64_t header_number(const NatsHeader* header) noexcept nogil:
    cdef uint64_t value = 0
    cdef size_t i
    if header.value_length > 19:
        return -1
    for i in range(header.value_length):
        if not 48 <= header.value[i] <= 57:
            return -1
        value = value * 10 + (header.value[i] - 48)
    return max(<int64_t> value, -1)


cdef void put_text(ByteBuffer* b, const char* text) noexcept nogil:
    put(b, text, strlen(text))


cdef void put_json_text(ByteBuffer* b, const uint8_t* text, size_t length) noexcept nogil:
    """Append text, escaped for a JSON string, using up to six bytes per input byte. Invalid UTF-8, such as a truncated
    last character, becomes U+FFFD."""
    cdef size_t i = 0
    cdef size_t size
    while i < length:
        size = 1
        if text[i] >= 0x80:
            size = 2 if text[i] < 0xE0 else 3 if text[i] < 0xF0 else 4
            if size <= length - i and is_utf8(text + i, size):
                put(b, text + i, size)
            else:
                size = 1
                put_text(b, b"\\ufffd")
        elif text[i] < 32:
            put_text(b, b"\\u00")
            put_byte(b, c'0' + (text[i] >> 4))
            put_byte(b, (c'0' if (text[i] & 15) < 10 else c'a' - 10) + (text[i] & 15))
        else:
            if text[i] == c'"' or text[i] == c"\\":
                put_byte(b, c"\\")
            put_byte(b, text[i])
        i += size


cdef void put_jetstream_error(ByteBuffer* b, int code, int number, const char* text) noexcept nogil:
    """Begin a JSON error with an HTTP status and a JetStream error code. The caller closes the description."""
    put_text(b, b'{"error":{"code":')
    put_decimal(b, code)
    put_text(b, b',"err_code":')
    put_decimal(b, number)
    put_text(b, b',"description":"')
    put_text(b, text)


cdef int put_jetstream_ack(
    ByteBuffer* b, const uint8_t* stream, size_t stream_length, int error, uint64_t sequence, bint duplicate,
    const uint8_t* reason, size_t reason_length,
) noexcept nogil:
    if bytes_reserve(b, 6 * reason_length + stream_length + 256) < 0:
        return -1
    if error == ACK_OK:
        put_byte(b, c"{")
    else:
        if error == ACK_TOO_LARGE:
            put_jetstream_error(b, 400, 10054, b"message size exceeds maximum allowed")
        elif error == WRONG_STREAM:
            put_jetstream_error(b, 400, 10060, b"expected stream does not match")
        elif error in (WRONG_SEQUENCE, WRONG_SUBJECT_SEQUENCE):
            put_jetstream_error(b, 400, 10071, b"wrong last sequence: ")
            put_decimal(b, sequence)
        elif error == WRONG_ID:
            put_jetstream_error(b, 400, 10070, b"wrong last msg ID: ")
            put_json_text(b, reason, reason_length)
        elif error == UNSUPPORTED_HEADER:
            put_jetstream_error(b, 400, 10003, b"the stream does not support the header ")
            put_json_text(b, reason, reason_length)
        elif error == UNREADABLE_HEADERS:
            put_jetstream_error(b, 400, 10003, b"more than 128 headers, or one with an invalid name")
        else:
            put_jetstream_error(b, 503, 10077, b"")
            put_json_text(b, reason, reason_length)
        put_text(b, b'"},')
        sequence = 0
    put_text(b, b'"stream":')
    put(b, stream, stream_length)
    put_text(b, b',"seq":')
    put_decimal(b, sequence)
    if duplicate:
        put_text(b, b',"duplicate":true')
    put_byte(b, c"}")
    return 0
