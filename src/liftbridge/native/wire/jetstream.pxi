# Acks in the form of JetStream, for publishers that were written for it. Included by _wire.pyx.
#
# Such a program publishes a plain NATS message with a reply subject. It expects JSON there: the name of the stream and
# the sequence of the message, which is its offset + 1, or an error with JetStream's numbers. Headers that begin with
# `Nats-Expected-` are conditions: if one is not met, the message is not stored. Nor is it stored if a header asks for
# something that only JetStream does, because the program would take the answer for a promise.

cdef enum:
    # Why a message is not stored. These follow the errors of acks.
    WRONG_STREAM = 100
    WRONG_SEQUENCE = 101
    WRONG_ID = 102
    UNSUPPORTED_HEADER = 103
    UNREADABLE_HEADERS = 104


cdef struct Conditions:
    int status  # ACK_OK or UNREADABLE_HEADERS
    # A header without a value is none.
    NatsHeader stream
    NatsHeader sequence
    NatsHeader message_id
    NatsHeader unsupported
    # What the answer names: the unsupported header, or the id of the last message.
    const uint8_t* named
    size_t named_length


cdef bint is_unsupported(const NatsHeader* header) noexcept nogil:
    """Return whether a header is an unknown condition, or asks for a rollup, a counter, a delay or a transaction."""
    return (
        (header.name_length >= 14 and memcmp(header.name, b"Nats-Expected-", 14) == 0)
        or header_is(header.name, header.name_length, b"Nats-Rollup", 11)
        or header_is(header.name, header.name_length, b"Nats-Incr", 9)
        or header_is(header.name, header.name_length, b"Nats-Schedule", 13)
        or header_is(header.name, header.name_length, b"Nats-Batch-Id", 13)
    )


cdef int add_conditional_headers(
    const uint8_t* block, size_t length, Bytes* headers, Conditions* conditions,
) noexcept nogil:
    """Do what `add_nats_headers` does, and find the conditions among the headers."""
    cdef NatsHeader[MAX_NATS_HEADERS] found
    cdef const NatsHeader* header
    cdef int i
    cdef int count = split_nats_headers(block, length, found)
    memset(conditions, 0, sizeof(Conditions))
    if count < 0:
        conditions.status = UNREADABLE_HEADERS
    for i in range(count - 1, -1, -1):  # of two headers with one name the first counts, as for JetStream
        header = &found[i]
        if header.value_length == 0 or header.name_length < 9 or memcmp(header.name, b"Nats-", 5) != 0:
            continue
        if header_is(header.name, header.name_length, b"Nats-Expected-Stream", 20):
            conditions.stream = header[0]
        elif header_is(header.name, header.name_length, b"Nats-Expected-Last-Sequence", 27):
            conditions.sequence = header[0]
        elif header_is(header.name, header.name_length, b"Nats-Expected-Last-Msg-Id", 25):
            conditions.message_id = header[0]
        elif is_unsupported(header):
            conditions.unsupported = header[0]
    return add_split_headers(found, count, headers)


cdef bint is_number(const NatsHeader* header, uint64_t expected) noexcept nogil:
    """Return whether the value of a header is this number in decimal digits."""
    cdef uint64_t value = 0
    cdef size_t i
    if header.value_length > 19:
        return False
    for i in range(header.value_length):
        if not 48 <= header.value[i] <= 57:
            return False
        value = value * 10 + (header.value[i] - 48)
    return value == expected


cdef void put_text(Bytes* b, const char* text) noexcept nogil:
    put(b, text, strlen(text))


cdef void put_json_text(Bytes* b, const uint8_t* text, size_t length) noexcept nogil:
    """Append a text to JSON, inside of quotes. It takes up to six bytes for each. What is not UTF-8, such as half a
    character at the end, becomes U+FFFD."""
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
            put_byte(b, 48 + (text[i] >> 4))
            put_byte(b, (48 if (text[i] & 15) < 10 else 87) + (text[i] & 15))
        else:
            if text[i] == c'"' or text[i] == c"\\":
                put_byte(b, c"\\")
            put_byte(b, text[i])
        i += size


cdef void put_error(Bytes* b, int code, int number, const char* text) noexcept nogil:
    """Begin an error with an HTTP status and a number of JetStream. The caller ends the text."""
    put_text(b, b'{"error":{"code":')
    put_decimal(b, code)
    put_text(b, b',"err_code":')
    put_decimal(b, number)
    put_text(b, b',"description":"')
    put_text(b, text)


cdef int put_answer(
    Bytes* b, const uint8_t* stream, size_t stream_length, int error, uint64_t sequence, bint duplicate,
    const uint8_t* reason, size_t reason_length,
) noexcept nogil:
    """Append the answer to a publisher. Returns -1 without memory.

    `stream` is the name in JSON. `sequence` is that of the message, or of the last one when the message was refused.
    `reason` explains ACK_UNKNOWN. For UNSUPPORTED_HEADER it is the header, for WRONG_ID the id of the last message.
    """
    if bytes_reserve(b, 6 * reason_length + stream_length + 256) < 0:
        return -1
    if error == ACK_OK:
        put_byte(b, c"{")
    else:
        if error == ACK_TOO_LARGE:
            put_error(b, 400, 10054, b"message size exceeds maximum allowed")
        elif error == WRONG_STREAM:
            put_error(b, 400, 10060, b"expected stream does not match")
        elif error == WRONG_SEQUENCE:
            put_error(b, 400, 10071, b"wrong last sequence: ")
            put_decimal(b, sequence)
        elif error == WRONG_ID:
            put_error(b, 400, 10070, b"wrong last msg ID: ")
            put_json_text(b, reason, reason_length)
        elif error == UNSUPPORTED_HEADER:
            put_error(b, 400, 10003, b"the stream does not support the header ")
            put_json_text(b, reason, reason_length)
        elif error == UNREADABLE_HEADERS:
            put_error(b, 400, 10003, b"more than 128 headers, or one with an invalid name")
        else:
            put_error(b, 503, 10077, b"")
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
