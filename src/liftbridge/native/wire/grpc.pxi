# The framing of gRPC messages.
#
# Uses: bytes

cdef inline size_t message_length(const uint8_t* p) noexcept nogil:
    return (<size_t> p[1] << 24) | (<size_t> p[2] << 16) | (<size_t> p[3] << 8) | p[4]


cdef void find_whole(const uint8_t* data, size_t size, size_t max_message, MessageScan* scan) noexcept nogil:
    cdef const uint8_t* p
    cdef size_t end = 0, length
    while size - end >= GRPC_PREFIX:
        p = data + end
        length = message_length(p)
        if p[0] != 0 or length > max_message or size - end - GRPC_PREFIX < length:
            scan.end = end
            scan.flag = p[0]
            scan.length = length
            return
        end += GRPC_PREFIX + length
    scan.end = end
    scan.flag = 0
    scan.length = -1


def whole_messages(data, size_t max_message):
    """Find the complete gRPC messages at the beginning of `data`.

    Returns `(end, flag, length)`, where `data[:end]` holds the complete messages. `flag` and `length` describe the next
    message, or are (0, -1) if its prefix is incomplete. The search stops at a message that has a nonzero flag or is
    longer than `max_message` bytes, which the caller must reject.
    """
    cdef Py_buffer view
    cdef MessageScan scan
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        find_whole(<const uint8_t*> view.buf, view.len, max_message, &scan)
        return scan.end, scan.flag, scan.length
    finally:
        PyBuffer_Release(&view)


def message_prefix(stream: bytes, partition: int) -> bytes:
    """Encode the fields stream (5) and partition (6) of a `Message`, which every message of a subscription has."""
    cdef ByteBuffer b
    bytes_init(&b)
    if bytes_reserve(&b, 32 + <size_t> len(stream)) < 0:
        raise MemoryError
    put_field(&b, MESSAGE_STREAM_FIELD, <const uint8_t*> PyBytes_AS_STRING(stream), len(stream))
    put_number(&b, MESSAGE_PARTITION_FIELD, <uint64_t> <uint32_t> partition)
    try:
        return PyBytes_FromStringAndSize(<char*> b.data, b.length)
    finally:
        bytes_free(&b)


cdef inline void put_grpc_prefix(ByteBuffer* b, size_t length) noexcept nogil:
    grpc_prefix_write(b.data + b.length, <uint32_t> length)
    b.length += GRPC_PREFIX
