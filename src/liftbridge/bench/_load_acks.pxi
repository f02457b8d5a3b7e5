# The error codes of the load generator, the tracking of outstanding messages, and the decoding of acks.

cdef enum:
    OK = 0
    BAD_LENGTH
    BAD_STREAM
    BAD_ORDER
    BAD_PREFIX
    OVER_WINDOW
    OVER_FRAME_SIZE
    TOO_MUCH_CONTROL
    PUSHED
    TOO_LONG
    BAD_PROTOBUF
    BAD_LINE
    BAD_STAMP
    DELIVERED_TWICE
    OUT_OF_ORDER
    NO_SERIAL
    NOT_OUTSTANDING
    # These two are not protocol violations: the server refused a message or ended the call.
    REFUSED
    CALL_ENDED

_ERRORS = {
    BAD_LENGTH: "a frame has an invalid length for its type or padding",
    BAD_STREAM: "an HTTP/2 frame belongs to no stream of ours",
    BAD_ORDER: "frames arrived in an order that HTTP/2 forbids",
    BAD_PREFIX: "a gRPC message is compressed, although compression was not negotiated",
    OVER_WINDOW: "the server sent more than the flow-control window allows",
    OVER_FRAME_SIZE: "a frame is longer than SETTINGS_MAX_FRAME_SIZE allows",
    TOO_MUCH_CONTROL: "the server floods the connection with control frames",
    PUSHED: "the server pushes a stream, although push is disabled",
    TOO_LONG: "a received message is longer than anything the load generator can buffer",
    BAD_PROTOBUF: "a message cannot be decoded",
    BAD_LINE: "the received data is not the NATS protocol",
    BAD_STAMP: "a message was delivered that no publisher of this run has sent",
    DELIVERED_TWICE: "a message was delivered twice",
    OUT_OF_ORDER: "a message is missing, or came out of order",
    NO_SERIAL: "an ack does not identify which message it is for",
    NOT_OUTSTANDING: "an ack came for a message that is not outstanding: it was never sent, or already acked",
    REFUSED: "the server refuses a message",
    CALL_ENDED: "the server ended the call",
}


class RefusedError(Exception):
    """The server refused a message or ended the call.

    `detail` is the server's raw response, and `kind` is its format: "ack" (protobuf `Ack`), "response"
    (`PublishResponse`), "error" (`PublishAsyncError`), "json", "text", or "call" (see `header_blocks`).
    """

    def __init__(self, message, kind, detail):
        super().__init__(message)
        self.kind = kind
        self.detail = detail


cdef class AckTracker:
    """The unacked messages of one publisher, as a ring buffer of send times.

    An ack removes its message from the ring, so duplicate acks and acks for unsent messages are detected. `window`
    limits how far the newest message may be ahead of the oldest unacked one.
    """

    cdef readonly int64_t sent
    cdef readonly int64_t acked
    cdef readonly uint64_t offset_sum
    cdef readonly LatencyHistogram latency
    cdef int64_t* ring
    cdef int64_t window
    cdef int64_t oldest
    cdef int64_t now
    cdef uint64_t first_serial

    def __cinit__(self, int64_t window, uint64_t first_serial):
        if not 1 <= window <= 1 << 24:
            raise ValueError(f"the window must be between 1 and {1 << 24} messages, not {window}")
        self.window = window
        self.first_serial = first_serial
        self.latency = LatencyHistogram()
        self.ring = <int64_t*> calloc(<size_t> window, sizeof(int64_t))
        if self.ring == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.ring)

    cdef bint full(self) noexcept nogil:
        return self.sent - self.oldest >= self.window

    cdef void send(self, int64_t at_ns) noexcept nogil:
        """Add a message whose latency is measured from `at_ns`. The window must not be full."""
        self.ring[self.sent % self.window] = at_ns
        self.sent += 1

    cdef int take(self, uint64_t serial, int64_t offset) noexcept nogil:
        """Record the ack of a message, received at `self.now`. Returns OK or NOT_OUTSTANDING."""
        cdef int64_t index = <int64_t> (serial - self.first_serial)
        cdef int64_t* slot
        if not self.oldest <= index < self.sent:
            return NOT_OUTSTANDING
        slot = &self.ring[index % self.window]
        if slot[0] == 0:
            return NOT_OUTSTANDING
        self.latency.add(self.now - slot[0])
        slot[0] = 0
        self.acked += 1
        self.offset_sum += <uint64_t> offset
        while self.oldest < self.sent and self.ring[self.oldest % self.window] == 0:
            self.oldest += 1
        return OK

    cdef int take_oldest(self) noexcept nogil:
        """Treat a response without a serial number as the ack of the only outstanding message."""
        if self.oldest == self.sent:
            return NOT_OUTSTANDING
        return self.take(self.first_serial + <uint64_t> self.oldest, 0)


# Minimal protobuf decoding for acks and messages.

cdef struct Field:
    uint32_t number
    uint32_t wire
    uint64_t value          # the value of a varint, or the length of a bytes field
    const uint8_t* data     # the content of a bytes field


cdef extern from "native/shared/varint.h" nogil:
    const uint8_t* varint_read(const uint8_t* p, const uint8_t* end, uint64_t* value)


cdef const uint8_t* get_field(const uint8_t* p, const uint8_t* end, Field* field) noexcept nogil:
    """Read a protobuf field. Returns its end, or NULL if it is invalid."""
    cdef uint64_t tag = 0
    p = varint_read(p, end, &tag)
    if p == NULL:
        return NULL
    field.number = <uint32_t> (tag >> 3)
    field.wire = <uint32_t> (tag & 7)
    if field.wire == 0:
        return varint_read(p, end, &field.value)
    if field.wire == 2:
        p = varint_read(p, end, &field.value)
        if p == NULL or field.value > <uint64_t> (end - p):
            return NULL
        field.data = p
        return p + field.value
    if field.wire != 1 and field.wire != 5:
        return NULL
    field.value = 8 if field.wire == 1 else 4
    return NULL if <uint64_t> (end - p) < field.value else p + field.value


cdef int take_ack(AckTracker acks, const uint8_t* p, size_t size) noexcept nogil:
    """Decode a protobuf `Ack` and record it in `acks`."""
    cdef const uint8_t* end = p + size
    cdef Field field
    cdef uint64_t serial = 0
    cdef uint64_t offset = 0
    cdef bint named = False
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return BAD_PROTOBUF
        if field.number == ACK_OFFSET_FIELD and field.wire == 0:
            offset = field.value
        elif field.number == ACK_CORRELATION_ID_FIELD and field.wire == 2:
            named = get_serial(field.data, <size_t> field.value, &serial)
        elif field.number == ACK_ACK_ERROR_FIELD and field.wire == 0 and field.value:
            return REFUSED
    return acks.take(serial, <int64_t> offset) if named else NO_SERIAL


cdef bint get_serial(const uint8_t* p, size_t size, uint64_t* serial) noexcept nogil:
    """Read a serial number, which is exactly 16 hexadecimal digits; return False for anything else."""
    cdef uint64_t value = 0
    cdef uint8_t digit
    cdef int i
    if size != SERIAL_DIGITS:
        return False
    for i in range(SERIAL_DIGITS):
        digit = p[i]
        if c'0' <= digit <= c'9':
            digit -= c'0'
        elif c'a' <= digit <= c'f':
            digit -= c'a' - 10
        else:
            return False
        value = value << 4 | digit
    serial[0] = value
    return True


cdef void put_serial(uint8_t* p, uint64_t serial) noexcept nogil:
    """Write a serial number as 16 hexadecimal digits."""
    cdef int i
    cdef const char* digits = b"0123456789abcdef"
    for i in range(SERIAL_DIGITS):
        p[i] = <uint8_t> digits[(serial >> (4 * (SERIAL_DIGITS - 1 - i))) & 15]
