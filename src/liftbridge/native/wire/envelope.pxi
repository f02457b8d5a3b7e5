# Envelopes, which mark a NATS payload as a publish or an ack, and the producer numbers that a publish carries.
#
# An envelope starts with the magic B9 0E 43 B4, version 0, the header length, flags, the type, and a CRC-32C if flag
# bit 0 is set. A payload that is not a valid envelope is a plain message and is stored unchanged.
#
# Uses: bytes, ttl, appends

cdef extern from "native/shared/headers.h" nogil:
    enum:
        TAG_HEADER_NAME
        TAG_HEADER_VALUE

    ctypedef struct stored_field:
        uint64_t tag
        const uint8_t* data
        size_t length

    ctypedef struct header_entry:
        stored_field name
        stored_field value

    uint8_t* header_write(uint8_t* out, const header_entry* header)

MAGIC[:] = [0xB9, 0x0E, 0x43, 0xB4]


cdef inline bint parse_header_entry(const uint8_t* p, size_t length, header_entry* header) noexcept nogil:
    """Find the name and the value in an entry of a headers map. Returns whether protobuf can decode it."""
    cdef const uint8_t* end = p + length
    cdef ProtoField field
    header.name = header.value = stored_field(0, p, 0)
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return False
        if field.number == MAP_KEY_FIELD and field.wire == 2:
            if not is_utf8(field.data, field.length):
                return False
            header.name = stored_field(TAG_HEADER_NAME, field.data, field.length)
        elif field.number == MAP_VALUE_FIELD and field.wire == 2:
            header.value = stored_field(TAG_HEADER_VALUE, field.data, field.length)
    return True


cdef inline bint is_jetstream_condition(const uint8_t* name, size_t length) noexcept nogil:
    return length >= 14 and memcmp(name, b"Nats-Expected-", 14) == 0


cdef inline int decode_header(
    const uint8_t* data, size_t length, HeaderSummary* summary, ByteBuffer* headers,
) noexcept nogil:
    cdef header_entry header
    cdef const stored_field* name = &header.name
    if not parse_header_entry(data, length, &header):
        return -1
    summary.count += 1
    if is_header(name.data, min(name.length, 5u), b"nats-", 5) or is_header(
        name.data, min(name.length, 13u), b"liftbridge-de", 13,
    ):
        summary.are_special = True
        summary.has_condition |= is_jetstream_condition(name.data, name.length)
        if is_ttl_header(name.data, name.length):
            summary.ttl = parse_ttl(header.value.data, header.value.length)
    if name.length > MAX_HEADER_NAME or summary.count > MAX_HEADERS:
        summary.are_refused = True
        return 0
    if bytes_equal(name.data, name.length, b"subject", 7) or bytes_equal(name.data, name.length, b"reply", 5):
        return 0  # the server sets these itself
    if bytes_reserve(headers, 1 + 10 + length) < 0:
        return -2
    headers.length = header_write(headers.data + headers.length, &header) - headers.data
    return 0


cdef int decode_event(
    const ProtoField* event, ProtoField* value, HeaderSummary* summary, ByteBuffer* headers,
) noexcept nogil:
    cdef const uint8_t* p = event.data
    cdef ProtoField field
    cdef int status
    value.data = NULL
    value.length = headers.length = summary.count = 0
    summary.ttl = TTL_NONE
    while p < event.data + event.length:
        p = get_field(p, event.data + event.length, &field)
        if p == NULL:
            return -1
        if field.wire == 2 and field.number == EVENT_VALUE_FIELD:
            value.data = field.data if field.length else NULL
            value.length = field.length
        elif field.wire == 2 and field.number == EVENT_HEADERS_FIELD:
            if (status := decode_header(field.data, field.length, summary, headers)) < 0:
                return status
    return 0


cdef int decode_events(
    const Append* append, ProtoField* value, HeaderSummary* summary, ByteBuffer* headers,
) noexcept nogil:
    cdef ProtoField event
    cdef const uint8_t* p = append.start
    cdef bint has_bad_ttl = False
    cdef int status
    while (p := next_event(append, p, &event)) != NULL:
        if (status := decode_event(&event, value, summary, headers)) < 0:
            return status
        has_bad_ttl |= summary.ttl == TTL_BAD
    if has_bad_ttl:
        summary.ttl = TTL_BAD
    return 0


cdef int decode_message(const uint8_t* p, size_t length, Envelope* envelope, ByteBuffer* headers) noexcept nogil:
    cdef const uint8_t* end = p + length
    cdef ProtoField field
    cdef int status
    envelope.expected_offset = 0
    envelope.key = NULL
    envelope.key_length = -1
    envelope.value = NULL
    envelope.value_length = 0
    envelope.inbox = p
    envelope.inbox_length = 0
    envelope.correlation = p
    envelope.correlation_length = 0
    envelope.policy = POLICY_LEADER
    envelope.headers = HeaderSummary(0, TTL_NONE, False, False, False)
    envelope.json = False
    envelope.stream = p
    envelope.stream_length = 0
    envelope.relayed = False
    envelope.mark = NULL
    memset(&envelope.numbered, 0, sizeof(ProducerNumber))
    envelope.append = Append(p, end, 0, 0, False, 0)
    headers.length = 0
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return -1
        if field.number >= MESSAGE_EVENTS_FIELD:
            get_append_field(&field, &envelope.append)
        elif field.wire == 2:
            if field.number == MESSAGE_VALUE_FIELD:
                envelope.value = field.data if field.length else NULL  # in protobuf, empty equals missing
                envelope.value_length = field.length
            elif field.number == MESSAGE_KEY_FIELD:
                # An empty key is treated as a missing key.
                envelope.key = field.data
                envelope.key_length = <Py_ssize_t> field.length if field.length else -1
            elif field.number == MESSAGE_HEADERS_FIELD:
                status = decode_header(field.data, field.length, &envelope.headers, headers)
                if status < 0:
                    return status
            elif field.number == MESSAGE_ACK_INBOX_FIELD:
                if not is_utf8(field.data, field.length):
                    return -1
                envelope.inbox = field.data
                envelope.inbox_length = field.length
            elif field.number == MESSAGE_CORRELATION_ID_FIELD:
                if not is_utf8(field.data, field.length):
                    return -1
                envelope.correlation = field.data
                envelope.correlation_length = field.length
            elif field.number in (MESSAGE_STREAM_FIELD, MESSAGE_SUBJECT_FIELD, MESSAGE_REPLY_SUBJECT_FIELD):
                # The subjects are not used, but invalid text makes the whole message invalid.
                if not is_utf8(field.data, field.length):
                    return -1
                if field.number == MESSAGE_STREAM_FIELD:
                    envelope.stream = field.data
                    envelope.stream_length = field.length
                elif field.number == MESSAGE_SUBJECT_FIELD:
                    envelope.relayed = True
            elif field.number == MESSAGE_COPY_OF_FIELD and field.length == MARK_CONTENT:
                envelope.mark = field.data
        elif field.wire == 0:
            if field.number == MESSAGE_OFFSET_FIELD:
                envelope.expected_offset = <int64_t> field.value
            elif field.number == MESSAGE_ACK_POLICY_FIELD:
                envelope.policy = <int> <uint32_t> field.value  # protobuf uses the low 32 bits of an enum
        elif field.number >= MESSAGE_PRODUCER_FIELD:
            get_numbered(&field, &envelope.numbered)
    if not envelope.append.events:
        return 0
    status = decode_events(&envelope.append, &field, &envelope.headers, headers)
    envelope.value = field.data
    envelope.value_length = field.length
    return status


cdef const uint8_t* envelope_payload(const uint8_t* data, size_t length, uint8_t kind) noexcept nogil:
    cdef size_t header
    cdef uint32_t crc
    if length < ENVELOPE_HEADER or memcmp(data, MAGIC, 4) != 0 or data[4] != 0 or data[7] != kind:
        return NULL
    header = data[5]
    if header < ENVELOPE_HEADER or header > length:
        return NULL
    if data[6] & 1:
        if header != ENVELOPE_HEADER_CRC:
            return NULL
        crc = ((<uint32_t> data[8]) << 24) | ((<uint32_t> data[9]) << 16) | ((<uint32_t> data[10]) << 8) | data[11]
        if crc32c_update(0, data + header, length - header) != crc:
            return NULL
    return data + header


def decode_ack_envelope(data: bytes):
    """Return the serialized `Ack` in an envelope of type 1, or None if `data` is not one."""
    cdef const uint8_t* start = <const uint8_t*> PyBytes_AS_STRING(data)
    cdef const uint8_t* payload = envelope_payload(start, len(data), TYPE_ACK)
    if payload == NULL:
        return None
    return PyBytes_FromStringAndSize(<char*> payload, start + len(data) - payload)


cdef void get_numbered(const ProtoField* field, ProducerNumber* numbered) noexcept nogil:
    if field.number == MESSAGE_PRODUCER_FIELD and field.wire == 1:
        memcpy(&numbered.producer, field.data, 8)
    elif field.number == MESSAGE_NUMBER_FIELD and field.wire == 1:
        memcpy(&numbered.number, field.data, 8)
    elif field.number == MESSAGE_UNACKED_FIELD and field.wire == 5:
        memcpy(&numbered.unacked, field.data, 4)
    elif field.number == MESSAGE_AGE_FIELD and field.wire == 5:
        memcpy(&numbered.age, field.data, 4)


cdef inline size_t numbered_size(const ProducerNumber* numbered) noexcept nogil:
    if not numbered.producer:
        return 0
    return 2 * (2 + 8) + (2 + 4 if numbered.unacked else 0) + (2 + 4 if numbered.age else 0)


cdef inline void put_numbered(ByteBuffer* b, const ProducerNumber* numbered) noexcept nogil:
    if numbered.producer:
        put_varint(b, (MESSAGE_PRODUCER_FIELD << 3) | 1)
        put(b, <const uint8_t*> &numbered.producer, 8)
        put_varint(b, (MESSAGE_NUMBER_FIELD << 3) | 1)
        put(b, <const uint8_t*> &numbered.number, 8)
        if numbered.unacked:
            put_varint(b, (MESSAGE_UNACKED_FIELD << 3) | 5)
            put(b, <const uint8_t*> &numbered.unacked, 4)
        if numbered.age:
            put_varint(b, (MESSAGE_AGE_FIELD << 3) | 5)
            put(b, <const uint8_t*> &numbered.age, 4)


cdef inline uint64_t number_place(const ProducerNumber* numbered) noexcept nogil:
    cdef uint64_t number = numbered.number & ((<uint64_t> 1 << NUMBER_BITS) - 1)
    return number | <uint64_t> min(numbered.unacked, MAX_UNACKED) << NUMBER_BITS
