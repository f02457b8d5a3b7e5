# Decodes publish requests, and chooses their partitions by key.
#
# Uses: bytes, appends, envelope

cdef inline bint is_unary(PublishCallKind kind) noexcept nogil:
    return kind == UNARY_CALL or kind == APPEND_CALL


cdef inline bint read_header(const ProtoField* header, DecodedRequest* request) noexcept nogil:
    """Note what a header means for its request, and return whether it is valid."""
    cdef HeaderKind kind = kind_of_header(header.data, header.length)
    if kind == CONDITION_HEADER:
        request.has_jetstream_condition = True
    return kind != INVALID_HEADER


cdef bint read_event(const ProtoField* event, DecodedRequest* request) noexcept nogil:
    cdef const uint8_t* p = event.data
    cdef ProtoField field
    while p < event.data + event.length:
        p = get_field(p, event.data + event.length, &field)
        if p == NULL:
            return False
        if field.number == EVENT_HEADERS_FIELD and field.wire == 2 and not read_header(&field, request):
            return False
    return True


cdef int decode_request(const uint8_t* p, const uint8_t* end, bint appends, DecodedRequest* request) noexcept nogil:
    cdef ProtoField field
    memset(request, 0, sizeof(DecodedRequest))
    request.start = request.key = request.value = request.stream = request.correlation = request.inbox = p
    request.end = end
    request.size = end - p
    if appends:
        request.append.start = p
        request.append.end = end
        request.policy = POLICY_ALL
        request.expected_offset = -1
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return -1
        if appends and not (
            field.number in (APPEND_REQUEST_KEY_FIELD, APPEND_REQUEST_STREAM_FIELD, APPEND_REQUEST_ACK_POLICY_FIELD)
            or APPEND_REQUEST_PRODUCER_FIELD <= field.number <= APPEND_REQUEST_AGE_FIELD
        ):
            if field.number == MESSAGE_EVENTS_FIELD and field.wire == 2 and not read_event(&field, request):
                return -1
            get_append_field(&field, &request.append)
        elif get_request_field(&field, request) < 0:
            return -1
    return 0


cdef inline int get_request_field(const ProtoField* field, DecodedRequest* request) noexcept nogil:
    if field.wire == 2:
        if field.number == PUBLISH_REQUEST_KEY_FIELD:
            request.key = field.data
            request.key_length = field.length
        elif field.number == PUBLISH_REQUEST_VALUE_FIELD:
            request.value = field.data
            request.value_length = field.length
        elif field.number == PUBLISH_REQUEST_HEADERS_FIELD:
            if not read_header(field, request):
                return -1
            request.headers_size += 1 + varint_size(field.length) + field.length
        elif field.number in (
            PUBLISH_REQUEST_STREAM_FIELD, PUBLISH_REQUEST_ACK_INBOX_FIELD, PUBLISH_REQUEST_CORRELATION_ID_FIELD,
        ):
            if not is_utf8(field.data, field.length):
                return -1
            if field.number == PUBLISH_REQUEST_STREAM_FIELD:
                request.stream = field.data
                request.stream_length = field.length
            elif field.number == PUBLISH_REQUEST_CORRELATION_ID_FIELD:
                request.correlation = field.data
                request.correlation_length = field.length
            else:
                request.inbox = field.data
                request.inbox_length = field.length
    elif field.wire == 0:
        if field.number == PUBLISH_REQUEST_PARTITION_FIELD:
            # Protobuf uses the low 32 bits of an int32.
            request.partition = <int> <uint32_t> field.value
        elif field.number == PUBLISH_REQUEST_ACK_POLICY_FIELD:
            request.policy = <int> <uint32_t> field.value
        elif field.number == PUBLISH_REQUEST_EXPECTED_OFFSET_FIELD:
            request.expected_offset = <int64_t> field.value
    elif field.number >= MESSAGE_PRODUCER_FIELD:
        get_numbered(field, &request.numbered)
    return 0


cdef inline void choose_partition(DecodedRequest* request, uint32_t partitions) noexcept nogil:
    request.partition = partition_of_key(request.key, request.key_length, partitions)
    request.by_key = True


cdef void put_request_headers(ByteBuffer* b, const DecodedRequest* request) noexcept nogil:
    cdef const uint8_t* p = request.start
    cdef ProtoField field
    while request.headers_size and p < request.end:
        p = get_field(p, request.end, &field)
        if field.number == PUBLISH_REQUEST_HEADERS_FIELD and field.wire == 2:
            put_byte(b, (MESSAGE_HEADERS_FIELD << 3) | 2)
            put_varint(b, field.length)
            put(b, field.data, field.length)
