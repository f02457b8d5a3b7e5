cdef enum:
    # Limited because merging repeated headers takes quadratic time. A message with more headers is stored without any
    # of them, and is counted in a metric.
    MAX_NATS_HEADERS = 128

cdef struct NatsHeader:
    const uint8_t* name
    size_t name_length
    const uint8_t* value
    size_t value_length

# Find the headers in a header block. Returns their number, or -1 for too many or an invalid name.
cdef int split_nats_headers(const uint8_t* p, size_t length, NatsHeader* split) noexcept nogil
# Append the headers of a NATS header block to encoded headers. Returns 1, 0 if they cannot be stored, or -2 if
# out of memory.
cdef int add_nats_headers(const uint8_t* data, size_t length, ByteBuffer* headers) noexcept nogil
# Do the work of `add_nats_headers` on the result of `split_nats_headers`. Overwrites names in `split`.
cdef int add_split_headers(NatsHeader* split, int count, ByteBuffer* headers) noexcept nogil
