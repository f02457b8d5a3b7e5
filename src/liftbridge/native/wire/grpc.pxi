# gRPC messages and the HTTP/2 DATA frames with them. Included by _wire.pyx.

cdef extern from "native/shared/grpc.h" nogil:
    enum: GRPC_PREFIX
    uint8_t* grpc_prefix_write(uint8_t* out, uint32_t length)


def data_frames(uint32_t stream_id, data, size_t max_frame_size) -> bytes:
    """Cut data into HTTP/2 DATA frames with at most `max_frame_size` bytes of payload each.

    `data` is any bytes-like object of at least one byte. The END_STREAM flag is not set.
    """
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        return cut_into_frames(stream_id, <const uint8_t*> view.buf, view.len, max_frame_size)
    finally:
        PyBuffer_Release(&view)


cdef bytes cut_into_frames(uint32_t stream_id, const uint8_t* data, size_t size, size_t max_frame_size):
    cdef size_t frames, length, done = 0
    cdef uint8_t* out
    cdef object result
    assert 0 < max_frame_size < 16777216, f"no HTTP/2 frame size: {max_frame_size}"
    assert size > 0, "an empty DATA frame would say nothing"
    frames = (size + max_frame_size - 1) // max_frame_size
    result = PyBytes_FromStringAndSize(NULL, size + FRAME_HEADER * frames)
    out = <uint8_t*> PyBytes_AS_STRING(result)
    while done < size:
        length = size - done
        if length > max_frame_size:
            length = max_frame_size
        put_frame_header(out, length, FRAME_DATA, 0, stream_id)
        memcpy(out + FRAME_HEADER, data + done, length)
        out += FRAME_HEADER + length
        done += length
    return result


cdef inline void put_frame_header(
    uint8_t* out, size_t length, uint8_t kind, uint8_t flags, uint32_t stream_id,
) noexcept:
    out[0] = <uint8_t> (length >> 16)
    out[1] = <uint8_t> (length >> 8)
    out[2] = <uint8_t> length
    out[3] = kind
    out[4] = flags
    out[5] = <uint8_t> ((stream_id >> 24) & 0x7F)
    out[6] = <uint8_t> (stream_id >> 16)
    out[7] = <uint8_t> (stream_id >> 8)
    out[8] = <uint8_t> stream_id


cdef struct Whole:
    size_t end
    int flag
    int64_t length


cdef inline size_t message_length(const uint8_t* p) noexcept nogil:
    return (<size_t> p[1] << 24) | (<size_t> p[2] << 16) | (<size_t> p[3] << 8) | p[4]


cdef void find_whole(const uint8_t* data, size_t size, size_t max_message, Whole* found) noexcept nogil:
    cdef const uint8_t* p
    cdef size_t end = 0, length
    while size - end >= GRPC_PREFIX:
        p = data + end
        length = message_length(p)
        if p[0] != 0 or length > max_message or size - end - GRPC_PREFIX < length:
            found.end, found.flag, found.length = end, p[0], length
            return
        end += GRPC_PREFIX + length
    found.end, found.flag, found.length = end, 0, -1


def whole_messages(data, size_t max_message):
    """Find the whole gRPC messages at the beginning of `data`.

    `data` is any bytes-like object that begins with a message. `max_message` is the maximum length of a message in
    bytes. Returns `(end, flag, length)`. `data[:end]` has the whole messages. Flag and length are those of the next
    message, or (0, -1) if its header is incomplete. The search stops at a message with a flag other than 0 or with more
    than `max_message` bytes, and the caller refuses it.
    """
    cdef Py_buffer view
    cdef Whole found
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        find_whole(<const uint8_t*> view.buf, view.len, max_message, &found)
        return found.end, found.flag, found.length
    finally:
        PyBuffer_Release(&view)


def message_prefix(stream: bytes, partition: int) -> bytes:
    """Encode the fields stream (5) and partition (6) of a `Message`, which every message of a subscription has."""
    cdef Bytes b
    bytes_init(&b)
    if bytes_reserve(&b, 32 + <size_t> len(stream)) < 0:
        raise MemoryError
    put_field(&b, 5, <const uint8_t*> PyBytes_AS_STRING(stream), len(stream))
    put_number(&b, 6, <uint64_t> <uint32_t> partition)
    try:
        return PyBytes_FromStringAndSize(<char*> b.data, b.length)
    finally:
        bytes_free(&b)
