cdef extern from "native/shared/unstamped.h" nogil:
    const int64_t UNSTAMPED
    ctypedef struct record_fields:
        const uint8_t* subject
        const uint8_t* reply
        const uint8_t* key
        const uint8_t* value
        const uint8_t* headers
        size_t subject_len, reply_len, key_len, value_len, headers_len
        bint has_key, has_value, has_link, is_for_nats
        int64_t timestamp, expiry
        uint64_t producer, place
    uint32_t record_length(const uint8_t* record)
    uint32_t unstamped_content(const uint8_t* record)
    const uint8_t* unstamped_read(const uint8_t* p, const uint8_t* end, record_fields* record)

cdef extern from "native/shared/no_ack.h" nogil:
    void mark_no_ack(uint8_t* record)

# Append the unstamped record of a message, and return its position. The caller sets the subjects, the key, the value,
# the headers, the TTL as `expiry`, the producer number and `is_for_nats`. A key or a value that is NULL is missing.
cdef Py_ssize_t put_record(ByteBuffer* b, record_fields* record) except -1 nogil
# Likewise for the events of an append, which have the values, headers and TTLs. The last one gets the number, and with
# `are_continued` the others get the field `continued`. With `is_no_ack`, the last is marked (shared/no_ack.h).
cdef int put_events(
    ByteBuffer* b, record_fields record, const Append* append, bint are_continued, bint is_no_ack,
) except -1 nogil
