# Decodes publish requests, and chooses their partitions by key.
#
# Uses: bytes, envelope

from zlib import crc32

cdef int decode_request(const uint8_t* p, const uint8_t* end, DecodedRequest* request) noexcept nogil:
    cdef ProtoField field
    memset(request, 0, sizeof(DecodedRequest))
    request.start = request.key = request.value = request.stream = request.correlation = request.inbox = p
    request.end = end
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return -1
        if field.wire == 2:
            if field.number == 1:
                request.key = field.data
                request.key_length = field.length
            elif field.number == 2:
                request.value = field.data
                request.value_length = field.length
            elif field.number == 5:
                if not is_header_entry(field.data, field.length):
                    return -1
                request.headers_size += 1 + varint_size(field.length) + field.length
            elif field.number == 3 or field.number == 6 or field.number == 7:
                if not is_utf8(field.data, field.length):
                    return -1
                if field.number == 3:
                    request.stream = field.data
                    request.stream_length = field.length
                elif field.number == 7:
                    request.correlation = field.data
                    request.correlation_length = field.length
                else:
                    request.inbox = field.data
                    request.inbox_length = field.length
        elif field.wire == 0:
            if field.number == 4:
                # Protobuf uses the low 32 bits of an int32.
                request.partition = <int> <uint32_t> field.value
            elif field.number == 8:
                request.policy = <int> <uint32_t> field.value
            elif field.number == 9:
                request.expected_offset = <int64_t> field.value
        elif field.number >= PRODUCER_FIELD:
            get_numbered(&field, &request.numbered)
    return 0


cdef int choose_partition(DecodedRequest* request, uint32_t partitions) except -1:
    cdef uint32_t checksum = crc32(request.key[:request.key_length])
    request.partition = checksum % partitions
    request.by_key = True
    return 0


cdef void put_request_headers(ByteBuffer* b, const DecodedRequest* request) noexcept nogil:
    cdef const uint8_t* p = request.start
    cdef ProtoField field
    while request.headers_size and p < request.end:
        p = get_field(p, request.end, &field)
        if field.number == 5 and field.wire == 2:
            put_byte(b, (9 << 3) | 2)
            put_varint(b, field.length)
            put(b, field.data, field.length)
