# Converts headers of NATS messages to headers of stored messages.
#
# NATS allows several values for one name. A stored message has one, so they are joined with ", " as in HTTP. The server
# sets `subject` and `reply` itself. Headers in an envelope replace NATS headers with the same name.
#
# Only the first value of `Nats-Msg-Id` is stored, because JetStream uses that one and replicas learn ids from the log.
#
# Uses: bytes, envelope

cdef int split_nats_headers(const uint8_t* p, size_t length, NatsHeader* split) noexcept nogil:
    cdef const uint8_t* end = p + length
    cdef const uint8_t* line_end
    cdef const uint8_t* colon
    cdef int count = 0
    line_end = <const uint8_t*> memchr(p, 13, length)  # the first line is the version
    while line_end != NULL and line_end + 2 < end:
        p = line_end + 2
        line_end = <const uint8_t*> memchr(p, 13, end - p)
        if line_end == NULL or line_end == p:
            break
        colon = <const uint8_t*> memchr(p, c":", line_end - p)
        if colon == NULL or colon == p:
            continue
        if count == MAX_NATS_HEADERS or colon - p > MAX_HEADER_NAME or not is_utf8(p, colon - p):
            return -1
        split[count].name = p
        split[count].name_length = colon - p
        p = colon + 1
        while p < line_end and (p[0] == 32 or p[0] == 9):
            p += 1
        split[count].value = p
        split[count].value_length = line_end - p
        while split[count].value_length and p[split[count].value_length - 1] in (32, 9):
            split[count].value_length -= 1
        count += 1
    return count


cdef bint contains_header(
    const ByteBuffer* headers, size_t length, const uint8_t* name, size_t name_length,
) noexcept nogil:
    """Return whether the first `length` bytes of encoded headers have one with this name."""
    cdef const uint8_t* p = headers.data
    cdef const uint8_t* end = headers.data + length
    cdef const uint8_t* inner
    cdef ProtoField entry
    cdef ProtoField field
    while p < end:
        p = get_field(p, end, &entry)
        if p == NULL:
            return False
        inner = entry.data
        while inner < entry.data + entry.length:
            inner = get_field(inner, entry.data + entry.length, &field)
            if inner == NULL:
                break
            if field.number == MAP_KEY_FIELD and bytes_equal(field.data, field.length, name, name_length):
                return True
    return False


cdef int add_nats_headers(const uint8_t* data, size_t length, ByteBuffer* headers) noexcept nogil:
    cdef NatsHeader[MAX_NATS_HEADERS] split
    return add_split_headers(split, split_nats_headers(data, length, split), headers)


cdef int add_split_headers(NatsHeader* split, int count, ByteBuffer* headers) noexcept nogil:
    cdef NatsHeader* header
    cdef size_t before = headers.length
    cdef size_t value_length, entry_length
    cdef int i, j
    if count < 0:
        return 0
    for i in range(count):
        header = &split[i]
        if header.name == NULL:
            continue  # already joined with an earlier header of the same name
        if (
            bytes_equal(header.name, header.name_length, b"subject", 7)
            or bytes_equal(header.name, header.name_length, b"reply", 5)
            or (before and contains_header(headers, before, header.name, header.name_length))
        ):
            continue
        if bytes_equal(header.name, header.name_length, b"Nats-Msg-Id", 11):
            for j in range(i + 1, count):
                if split[j].name != NULL and bytes_equal(split[j].name, split[j].name_length, header.name, 11):
                    split[j].name = NULL
        value_length = header.value_length
        for j in range(i + 1, count):
            if split[j].name != NULL and bytes_equal(
                split[j].name, split[j].name_length, header.name, header.name_length
            ):
                value_length += 2 + split[j].value_length  # with ", "
        entry_length = field_size(header.name_length) + 1 + varint_size(value_length) + value_length
        if bytes_reserve(headers, 11 + entry_length) < 0:
            return -2
        put_byte(headers, (MESSAGE_HEADERS_FIELD << 3) | 2)
        put_varint(headers, entry_length)
        put_field(headers, MAP_KEY_FIELD, header.name, header.name_length)
        put_byte(headers, (MAP_VALUE_FIELD << 3) | 2)
        put_varint(headers, value_length)
        put(headers, header.value, header.value_length)
        for j in range(i + 1, count):
            if split[j].name != NULL and bytes_equal(
                split[j].name, split[j].name_length, header.name, header.name_length
            ):
                put(headers, b", ", 2)
                put(headers, split[j].value, split[j].value_length)
                split[j].name = NULL
    return 1
