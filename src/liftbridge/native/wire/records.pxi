# Writes messages in their stored form before they have a place in a batch. Afterwards they are only copied, and
# stamped with their offset and time (shared/unstamped.h).
#
# Uses: bytes, ttl, appends, envelope

cdef extern from "native/shared/batch.h" nogil:
    size_t record_size(const record_fields* record)
    void record_write(uint8_t* out, const record_fields* record, size_t size, uint32_t delta)


cdef inline Py_ssize_t put_record(ByteBuffer* b, record_fields* record) except -1 nogil:
    cdef size_t size, start = b.length
    record.has_key = record.key != NULL
    record.has_value = record.value != NULL or not record.has_key  # only a key can have a tombstone
    record.has_link = False
    record.timestamp = UNSTAMPED
    record.expiry = max(record.expiry, 0)
    size = record_size(record)
    if bytes_reserve(b, size) < 0:
        return out_of_memory()
    record_write(b.data + start, record, size, 0)
    b.length += size
    return start


cdef int put_events(
    ByteBuffer* b, record_fields record, const Append* append, bint are_continued, bint is_no_ack,
) except -1 nogil:
    cdef ProtoField event, value
    cdef HeaderSummary summary = HeaderSummary(0, TTL_NONE, False, False, False)
    cdef ByteBuffer headers = ByteBuffer(NULL, 0, 0)
    cdef const uint8_t* p = append.start
    cdef uint64_t producer = record.producer
    cdef Py_ssize_t start = 0
    cdef uint32_t left
    try:
        for left in range(append.events, 0, -1):
            p = next_event(append, p, &event)
            if decode_event(&event, &value, &summary, &headers) < 0 or bytes_reserve(&headers, 3) < 0:
                return out_of_memory()  # the events were checked, so nothing else can fail
            if left > 1 and are_continued:
                put_varint(&headers, MESSAGE_CONTINUED_FIELD << 3)
                put_byte(&headers, True)
            record.value = value.data
            record.value_len = value.length
            record.headers = headers.data
            record.headers_len = headers.length
            record.expiry = summary.ttl
            record.producer = producer if left == 1 else 0
            start = put_record(b, &record)
        if is_no_ack:
            mark_no_ack(b.data + start)
        return 0
    finally:
        bytes_free(&headers)
