# Measures publish requests for quotas (broker/quotas/publishing.py). Included by _wire.pyx.


def measure_request(bytes data):
    """Return the name of the stream in a serialized PublishRequest, or None if it is invalid."""
    cdef Request request
    cdef const uint8_t* p = <const uint8_t*> PyBytes_AS_STRING(data)
    if decode_request(p, p + len(data), &request) < 0:
        return None
    return PyBytes_FromStringAndSize(<char*> request.stream, request.stream_length)


def measure_requests(frames, size_t most_bytes, size_t most_messages) -> tuple:
    """Measure the first gRPC messages with publish requests: one at least, and more within both limits.

    Stops before a message that is cut off or no PublishRequest. Returns where they end, their number, the sizes of the
    requests by stream, and the correlation id of the first one.
    """
    cdef Py_buffer view
    PyObject_GetBuffer(frames, &view, PyBUF_SIMPLE)
    try:
        return measure(<const uint8_t*> view.buf, view.len, most_bytes, most_messages)
    finally:
        PyBuffer_Release(&view)


cdef tuple measure(const uint8_t* data, size_t size, size_t most_bytes, size_t most_messages):
    cdef const uint8_t* p
    cdef size_t end = 0, count = 0, length
    cdef size_t run = 0  # bytes of the last requests, which are all for `stream`
    cdef Request request
    cdef dict sizes = {}
    cdef bytes stream = None, first = b""
    while count < most_messages and size - end >= GRPC_PREFIX:
        p = data + end
        length = message_length(p)
        if p[0] != 0 or size - end - GRPC_PREFIX < length or (count and end + GRPC_PREFIX + length > most_bytes):
            break
        if decode_request(p + GRPC_PREFIX, p + GRPC_PREFIX + length, &request) < 0:
            break
        if not count:
            first = PyBytes_FromStringAndSize(<char*> request.correlation, request.correlation_length)
        if not count or request.stream_length != <size_t> len(stream) \
                or memcmp(request.stream, PyBytes_AS_STRING(stream), request.stream_length) != 0:
            if count:
                sizes[stream] = sizes.get(stream, 0) + run
            stream = PyBytes_FromStringAndSize(<char*> request.stream, request.stream_length)
            run = 0
        run += length
        end += GRPC_PREFIX + length
        count += 1
    if count:
        sizes[stream] = sizes.get(stream, 0) + run
    return end, count, sizes, first
