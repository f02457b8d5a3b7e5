# Calls the codec that compresses and encrypts the body of a batch (`liftbridge.log.batch_codec`).


cdef bytes encode_body(codec, const uint8_t* records, batch_info* info):
    """Compress and encrypt records with `codec`. Returns the batch body, and updates the attributes in `info`."""
    cdef bytes body
    info.attributes, body = codec.encode(
        PyMemoryView_FromMemory(<char*> records, info.raw_length, PyBUF_READ),
        attributes=info.attributes, base_offset=info.base_offset, epoch=info.epoch, count=info.count,
        last_delta=info.last_delta, base_timestamp=info.base_timestamp, max_timestamp=info.max_timestamp,
    )
    return body


cdef bytes decode_body(codec, const uint8_t* batch, const batch_info* info):
    """Decrypt and decompress the body of a batch, and return its records."""
    return codec.decode(
        PyMemoryView_FromMemory(<char*> batch + BATCH_HEADER, info.length - BATCH_HEADER, PyBUF_READ),
        attributes=info.attributes, base_offset=info.base_offset, epoch=info.epoch, count=info.count,
        last_delta=info.last_delta, base_timestamp=info.base_timestamp, max_timestamp=info.max_timestamp,
        raw_length=info.raw_length,
    )


cdef class _SegmentReadContext:
    """The objects that must stay alive while records are read: the clock errors, the codec and the decoded bodies."""

    cdef ClockSkewPeriodTable clock
    cdef object codec
    cdef list opened

    def __cinit__(self, codec, ClockSkewPeriodTable clock=None):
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
        body = decode_body(bodies.codec, batch, info)
    except ValueError as error:
        body = str(error).encode()
        bodies.opened.append(body)  # keeps the text alive while `w.reason` points into it
        w.reason = PyBytes_AS_STRING(body)
        return NULL
    except MemoryError:
        w.reason = NULL
        w.error = ENOMEM
        return NULL
    if len(body) != info.raw_length:
        w.reason = b"the decoded body of the batch does not have the length that its header declares"
        return NULL
    w.reason = NULL
    bodies.opened.append(body)
    return <const uint8_t*> PyBytes_AS_STRING(body)
