# Lets a window read the records of batches whose bodies are compressed or encrypted.


cdef class _SegmentReadContext:
    """The objects that must stay alive while records are read: the clock errors, the codec and the decoded bodies."""

    cdef ClockSkewPeriodTable clock
    cdef BatchCodec codec
    cdef list opened

    def __cinit__(self, BatchCodec codec, ClockSkewPeriodTable clock=None):
        self.clock = NO_CLOCK_ERRORS if clock is None else clock
        self.codec = codec
        self.opened = []


cdef const uint8_t* open_body(window* w, const uint8_t* batch, const batch_info* info) noexcept with gil:
    """Decode the body of a batch with the segment's codec. This is the `opener` callback of a window."""
    cdef _SegmentReadContext bodies = <_SegmentReadContext> w.context
    cdef bytes body
    w.reason = b"the body of the batch could not be decoded"
    if bodies.codec is None:
        w.reason = b"the batch is compressed or encrypted, but the log was opened without a codec"
        return NULL
    try:
        body = bodies.codec.decode_batch(batch, info)
    except ValueError as error:
        body = str(error).encode()
        bodies.opened.append(body)  # keeps the text alive while `w.reason` points into it
        w.reason = PyBytes_AS_STRING(body)
        return NULL
    except MemoryError:
        w.reason = NULL
        w.error = ENOMEM
        return NULL
    w.reason = NULL
    bodies.opened.append(body)
    return <const uint8_t*> PyBytes_AS_STRING(body)
