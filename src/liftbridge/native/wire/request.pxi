# Decodes publish requests, and chooses their partitions by key.
#
# Uses: bytes, ttl, appends, envelope

cdef inline bint is_unary(PublishCallKind kind) noexcept nogil:
    return kind == UNARY_CALL or kind == APPEND_CALL


cdef inline bint is_decoded(int status) except -1:
    return out_of_memory() if status == -2 else status == 0


cdef inline void begin_message(
    const uint8_t* p, const uint8_t* end, ByteBuffer* headers, DecodedMessage* message,
) noexcept:
    message[0] = DecodedMessage(
        p, end, p, p, p, 0, 0, 0, 0, headers.length, 0, -1, HeaderSummary(0, TTL_NONE, False, False, False),
    )


cdef void begin_request(const uint8_t* p, const uint8_t* end, ByteBuffer* headers, DecodedRequest* request) noexcept:
    memset(request, 0, sizeof(DecodedRequest))
    headers.length = 0
    begin_message(p, end, headers, &request.message)
    request.headers = headers
    request.stream = request.inbox = request.append.start = p
    request.append.end = end
    request.size = end - p


cdef bint decode_request(DecodedRequest* request, bint appends) except -1:
    cdef const uint8_t* p = request.message.start
    cdef ProtoField field
    if appends:
        request.policy = POLICY_ALL
    else:
        request.message.expected_offset = 0
    while p < request.message.end:
        if (p := get_field(p, request.message.end, &field)) == NULL:
            return False
        if appends and not (
            field.number in (APPEND_REQUEST_KEY_FIELD, APPEND_REQUEST_STREAM_FIELD, APPEND_REQUEST_ACK_POLICY_FIELD)
            or APPEND_REQUEST_PRODUCER_FIELD <= field.number <= APPEND_REQUEST_AGE_FIELD
        ):
            get_append_field(&field, &request.append)
        elif not get_request_field(&field, request):
            return False
    return not appends or is_decoded(decode_events(&request.append, &field, &request.message.headers, request.headers))


cdef inline bint get_message_field(const ProtoField* field, DecodedMessage* message, ByteBuffer* headers) except -1:
    if field.wire != 2:
        if field.number == PUBLISH_REQUEST_EXPECTED_OFFSET_FIELD and field.wire == 0:
            message.expected_offset = <int64_t> field.value
    elif field.number == PUBLISH_REQUEST_KEY_FIELD:
        message.key = field.data
        message.key_length = field.length
    elif field.number == PUBLISH_REQUEST_VALUE_FIELD:
        message.value = field.data
        message.value_length = field.length
    elif field.number == PUBLISH_REQUEST_HEADERS_FIELD:
        if not is_decoded(decode_header(field.data, field.length, &message.headers, headers)):
            return False
        message.headers_size += 1 + varint_size(field.length) + field.length
        message.stored_headers_length = headers.length - message.stored_headers
    elif field.number == PUBLISH_REQUEST_CORRELATION_ID_FIELD:
        message.correlation = field.data
        message.correlation_length = field.length
        return is_utf8(field.data, field.length)
    return True


cdef bint get_request_field(const ProtoField* field, DecodedRequest* request) except -1:
    if field.wire == 2 and field.number == PUBLISH_REQUEST_STREAM_FIELD:
        request.stream = field.data
        request.stream_length = field.length
        return is_utf8(field.data, field.length)
    if field.wire == 2 and field.number == PUBLISH_REQUEST_ACK_INBOX_FIELD:
        request.inbox = field.data
        request.inbox_length = field.length
        return is_utf8(field.data, field.length)
    if field.wire == 0 and field.number == PUBLISH_REQUEST_PARTITION_FIELD:
        request.partition = <int> <uint32_t> field.value  # protobuf uses the low 32 bits of an int32
    elif field.wire == 0 and field.number == PUBLISH_REQUEST_ACK_POLICY_FIELD:
        request.policy = <int> <uint32_t> field.value
    elif field.number >= MESSAGE_PRODUCER_FIELD:
        get_numbered(field, &request.numbered)
    else:
        return get_message_field(field, &request.message, request.headers)
    return True


cdef inline void choose_partition(DecodedRequest* request, uint32_t partitions) noexcept nogil:
    request.partition = partition_of_key(request.message.key, request.message.key_length, partitions)
    request.by_key = True


cdef inline void choose_in_turn(DecodedRequest* request, uint64_t turn, uint32_t partitions) noexcept nogil:
    request.partition = turn % partitions
    request.by_key = True


cdef void put_request_headers(ByteBuffer* b, const DecodedRequest* request) noexcept nogil:
    cdef const uint8_t* p = request.message.start
    cdef ProtoField field
    while request.message.headers_size and p < request.message.end:
        p = get_field(p, request.message.end, &field)
        if field.number == PUBLISH_REQUEST_HEADERS_FIELD and field.wire == 2:
            put_byte(b, (MESSAGE_HEADERS_FIELD << 3) | 2)
            put_varint(b, field.length)
            put(b, field.data, field.length)
