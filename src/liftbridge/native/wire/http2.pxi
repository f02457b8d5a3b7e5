# HTTP/2 at the connection level: framing, flow control, and the delivery of DATA frames to their streams.
#
# gRPC libraries send each message in its own DATA frame, which would cost several function calls in Python. This part
# handles the common frames: nonempty DATA for an open stream, within both windows, that does not end the stream. All
# other frames go to net/rpc/connection.py, which also rejects invalid ones.
# `ConnectionFlowControl` handles the control frames that follow each response.
#
# A connection's receive window is renewed as data arrives, so a stalled call blocks no other. What a client may send is
# limited in one of two ways:
# - On a wide connection, calls begin with a large window. The connection's window is the limit, and the server's budget
#   funds all of it. It grows with use, up to an equal share.
# - On a narrow connection, calls begin with CALL_BYTES, and get more only out of the budget (stream.pxi).
# HTTP/2 cannot withdraw a connection's window, but SETTINGS can withdraw those of its calls. The funds of a connection
# therefore return to the budget when its client acknowledges that it is narrow.
#
# The GIL is not released: parsing 64 KiB takes a few microseconds, and reacquiring the GIL may take longer.
#
# Uses: bytes, grpc, read_cycle

cdef enum:
    FRAME_HEADERS = 1
    FRAME_PING = 6
    FRAME_WINDOW_UPDATE = 8
    FLAG_ACK = 0x1
    FLAG_END_STREAM = 0x1
    FLAG_END_HEADERS = 0x4
    FLAG_PADDED = 0x8
    MAX_STREAM_ID = 0x7FFFFFFF
    DEFAULT_WINDOW = 65535  # of a connection and of its streams, until the client has the server's SETTINGS
    MIN_CONNECTION_WINDOW = 262144
    # Flood detection allows a client one WINDOW_UPDATE frame for this many bytes of DATA sent to it.
    TYPICAL_WINDOW_UPDATE = 2048
    MAX_WINDOW = 0x7FFFFFFF
    # A bandwidth probe is answered without delay once this much DATA has been sent since the last answer. It is a
    # quarter of the smallest window, so a client that needs a larger window finds out as early as without delays.
    PROBE_BYTES = 16384

# The payload of the PINGs with which grpc-go estimates bandwidth.
cdef bytes PROBE_PAYLOAD = b"\x02\x04\x10\x10\x09\x0e\x07\x07"
cdef bytes INITIAL_WINDOW_SETTING = b"\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00\x04"  # a frame without its value
cdef bytes PING_ACK_HEADER = b"\x00\x00\x08\x06\x01\x00\x00\x00\x00"

cdef inline size_t frame_length(const uint8_t* header) noexcept:
    return (<size_t> header[0] << 16) | (<size_t> header[1] << 8) | header[2]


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


cdef uint8_t* put_frame(uint8_t* p, bytes payload, uint8_t kind, uint8_t flags, uint32_t stream_id) noexcept:
    """Write a frame, and return its end."""
    put_frame_header(p, len(payload), kind, flags, stream_id)
    memcpy(p + FRAME_HEADER, PyBytes_AS_STRING(payload), len(payload))
    return p + FRAME_HEADER + len(payload)


cdef bytes window_update(uint32_t stream_id, int64_t increment):
    cdef uint8_t frame[13]
    put_frame_header(frame, 4, FRAME_WINDOW_UPDATE, 0, stream_id)
    frame[9] = <uint8_t> (increment >> 24)
    frame[10] = <uint8_t> (increment >> 16)
    frame[11] = <uint8_t> (increment >> 8)
    frame[12] = <uint8_t> increment
    return frame[:13]


cdef bytes cut_into_frames(uint32_t stream_id, const uint8_t* data, size_t size, size_t max_frame_size):
    cdef size_t frames, length, done = 0
    cdef uint8_t* out
    cdef object result
    assert 0 < max_frame_size < 16777216, f"invalid HTTP/2 frame size: {max_frame_size}"
    assert size > 0, "the data must not be empty"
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


def data_frames(uint32_t stream_id, data, size_t max_frame_size) -> bytes:
    """Split data into HTTP/2 DATA frames with at most `max_frame_size` bytes of payload each.

    `data` is any bytes-like object of at least one byte. The END_STREAM flag is not set.
    """
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        return cut_into_frames(stream_id, <const uint8_t*> view.buf, view.len, max_frame_size)
    finally:
        PyBuffer_Release(&view)


cdef class InboundHttp2Stream:
    """The receive buffer and the windows of one HTTP/2 stream.

    Subclasses define `on_data`. `Http2FrameReader` calls it for each stream that got data, before it handles later
    frames.
    """

    def __dealloc__(self):
        bytes_free(&self.inbound)

    @property
    def waiting(self) -> int:
        """The number of received bytes that have not been read."""
        return self.inbound.length - self.start

    cdef int append(self, const uint8_t* data, size_t size) except -1:
        if self.start:
            memmove(self.inbound.data, self.inbound.data + self.start, self.inbound.length - self.start)
            self.inbound.length -= self.start
            self.start = 0
        if bytes_reserve(&self.inbound, size) < 0:
            raise MemoryError("no memory to buffer data received from a client")
        put(&self.inbound, data, size)
        self.fresh += size
        return 0

    def add(self, data) -> None:
        """Append the payload of a DATA frame, without its padding."""
        cdef Py_buffer view
        PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
        try:
            self.append(<const uint8_t*> view.buf, view.len)
        finally:
            PyBuffer_Release(&view)

    def first_header(self):
        """Return the flag and the length of the first message, (0, -1) if its header is incomplete."""
        cdef const uint8_t* p = self.inbound.data + self.start
        if self.inbound.length - self.start < GRPC_PREFIX:
            return 0, -1
        return p[0], message_length(p)

    def only_message(self, size_t max_message):
        """Return the only message without its header, and do not remove it. None if there is not exactly one."""
        cdef const uint8_t* p = self.inbound.data + self.start
        cdef size_t size = self.inbound.length - self.start
        if size < GRPC_PREFIX or size - GRPC_PREFIX > max_message:
            return None
        size -= GRPC_PREFIX
        if p[0] != 0 or message_length(p) != size:
            return None
        return PyBytes_FromStringAndSize(<char*> p + GRPC_PREFIX, size)

    def whole(self, size_t max_message):
        """Apply `whole_messages` to the buffered bytes."""
        cdef MessageScan scan
        find_whole(self.inbound.data + self.start, self.inbound.length - self.start, max_message, &scan)
        return scan.end, scan.flag, scan.length

    def peek(self, size_t size) -> bytes:
        """Return the first `size` bytes, and do not remove them."""
        assert size <= self.inbound.length - self.start, "size exceeds the buffered bytes"
        return PyBytes_FromStringAndSize(<char*> self.inbound.data + self.start, size)

    def take(self, size_t size, size_t skipped=0) -> bytes:
        """Remove the first `size` bytes, and return them without the first `skipped` ones."""
        cdef object taken
        assert skipped <= size <= self.inbound.length - self.start, "size exceeds the buffered bytes"
        if size == skipped:
            taken = b""
        else:
            taken = PyBytes_FromStringAndSize(<char*> self.inbound.data + self.start + skipped, size - skipped)
        self.start += size
        if self.start == self.inbound.length:
            self.start = 0
            bytes_clear(&self.inbound)
        elif self.start > self.inbound.length - self.start + IDLE_BUFFER_BYTES:
            self.move_to_smaller_buffer()
        return taken

    cdef int move_to_smaller_buffer(self) except -1:
        """Free the bytes that have been taken, which no budget counts any more."""
        cdef ByteBuffer rest
        bytes_init(&rest)
        if bytes_reserve(&rest, self.inbound.length - self.start) < 0:
            raise MemoryError("no memory to buffer data received from a client")
        put(&rest, self.inbound.data + self.start, self.inbound.length - self.start)
        bytes_free(&self.inbound)
        self.inbound = rest
        self.start = 0
        return 0

    cpdef on_data(self):
        raise NotImplementedError

    cdef int shift_window(self, int64_t change) except -1:
        raise NotImplementedError


cdef class Http2FrameReader:
    """The HTTP/2 frame parser of one client connection. It handles most DATA frames itself.

    Arguments:
        streams: the open `InboundHttp2Stream` objects by id, maintained by the caller.
        too_long: called with the length of a frame that exceeds `max_frame_size`. It must raise.
    """

    def __cinit__(self, dict streams, size_t max_frame_size, int64_t window, too_long):
        self.streams = streams
        self.max_frame_size = max_frame_size
        self.window = window
        self.too_long = too_long
        self.touched = []

    def __dealloc__(self):
        bytes_free(&self.rest)

    @property
    def pending(self) -> bool:
        """Whether an incomplete frame is buffered."""
        return self.rest.length > 0

    def frames(self, received):
        """Parse the bytes in `received`, and iterate over the complete frames as (type, flags, stream id, payload).

        Frames that the reader handles itself are omitted. The caller must exhaust the iterator.
        """
        cdef Py_buffer* view
        cdef size_t length
        self.received = memoryview(received)
        view = PyMemoryView_GET_BUFFER(self.received)
        self.progress = False
        self.p = <const uint8_t*> view.buf
        self.size = view.len
        self.position = 0
        self.taken = 0
        if self.rest.length:  # copy only enough bytes to complete the previous read's partial frame
            self.fill_rest(FRAME_HEADER)
            if self.rest.length >= FRAME_HEADER and (length := frame_length(self.rest.data)) <= self.max_frame_size:
                self.fill_rest(FRAME_HEADER + length)
            self.p = self.rest.data
            self.size = self.rest.length
        return self

    cdef int fill_rest(self, size_t length) except -1:
        """Move received bytes to `rest`, until it has `length` bytes or there are no more."""
        cdef size_t count
        if self.rest.length < length:
            count = min(length - self.rest.length, self.size - self.taken)
            if bytes_reserve(&self.rest, count) < 0:
                raise MemoryError("no memory to buffer data received from a client")
            put(&self.rest, self.p + self.taken, count)
            self.taken += count
        return 0

    cdef inline bint has_header(self) noexcept:
        """Return whether a complete frame header is available at the read position.

        Once the frame left over from the previous read (`rest`) is consumed, this switches to the new bytes.
        """
        cdef Py_buffer* view
        if self.rest.length and self.position == self.size:
            view = PyMemoryView_GET_BUFFER(self.received)
            self.rest.length = 0
            self.p = <const uint8_t*> view.buf
            self.size = view.len
            self.position = self.taken
        return self.size - self.position >= FRAME_HEADER

    def __iter__(self):
        return self

    def __next__(self):
        cdef const uint8_t* p
        cdef size_t length
        cdef uint32_t stream_id, known = 0
        cdef InboundHttp2Stream stream = None
        while self.received is not None and self.has_header():
            p = self.p + self.position
            length = frame_length(p)
            if length > self.max_frame_size:
                self.notify_streams()
                self.too_long(length)
            if self.size - self.position - FRAME_HEADER < length:
                break
            stream_id = (
                (<uint32_t> p[5] << 24) | (<uint32_t> p[6] << 16) | (<uint32_t> p[7] << 8) | p[8]
            ) & MAX_STREAM_ID
            self.position += FRAME_HEADER + length
            self.progress = True
            if p[3] == FRAME_DATA and not p[4] & FLAG_END_STREAM and not self.in_header_block:
                if stream_id != known:
                    known = stream_id
                    stream = self.streams.get(stream_id)
                if stream is not None and self.put_data(stream, p[4], p + FRAME_HEADER, length):
                    continue
            self.notify_streams()
            if self.flow is not None and not self.in_header_block and self.flow.handle_control_frame(p, stream_id):
                continue
            if p[3] == FRAME_HEADERS and p[4] == FLAG_END_HEADERS and self.take_whole_call(p, length, stream_id):
                known = 0
                stream = None
                continue
            return p[3], p[4], stream_id, PyBytes_FromStringAndSize(<char*> p + FRAME_HEADER, length)
        self.keep_rest()
        self.notify_streams()
        if self.flow is not None:
            self.flow.replenish()
        raise StopIteration

    cdef bint take_whole_call(self, const uint8_t* headers, size_t block_length, uint32_t stream_id) except -1:
        """Call `on_whole_call` if the next frame is the only message for these HEADERS. Returns whether it did."""
        cdef const uint8_t* p = self.p + self.position
        cdef size_t length, left = self.size - self.position
        if self.on_whole_call is None or self.in_header_block or left < FRAME_HEADER + GRPC_PREFIX:
            return False
        length = frame_length(p)
        if p[3] != FRAME_DATA or p[4] != FLAG_END_STREAM or memcmp(p + 5, headers + 5, 4) != 0:
            return False
        if length > min(left - FRAME_HEADER, self.max_frame_size, DEFAULT_WINDOW) or <int64_t> length > self.window:
            return False
        p += FRAME_HEADER
        if p[0] != 0 or <size_t> message_length(p) + GRPC_PREFIX != length:
            return False
        if self.on_whole_call(
            stream_id, PyBytes_FromStringAndSize(<char*> headers + FRAME_HEADER, block_length),
            PyBytes_FromStringAndSize(<char*> p + GRPC_PREFIX, length - GRPC_PREFIX),
        ):
            self.position += FRAME_HEADER + length
            self.window -= length
        return True

    cdef int put_data(self, InboundHttp2Stream stream, uint8_t flags, const uint8_t* data, size_t length) except -1:
        """Append a DATA frame's payload to a stream. Returns 0, with no effect, if Python must handle the frame."""
        cdef size_t size = length
        if flags & FLAG_PADDED:
            if length == 0 or data[0] >= length:
                return 0
            size = length - 1 - data[0]
            data += 1
        if size == 0 or stream.ended or stream.finished:
            return 0
        if <int64_t> length > self.window or <int64_t> length > stream.receive_window:
            return 0
        stream.append(data, size)
        self.window -= length
        stream.receive_window -= length
        if not stream.touched:
            stream.touched = True
            self.touched.append(stream)
        return 1

    cdef int notify_streams(self) except -1:
        """Call `on_data` of each stream that received data."""
        cdef InboundHttp2Stream stream
        cdef list touched
        if self.touched:
            touched = self.touched
            self.touched = []
            for stream in touched:
                stream.touched = False
                stream.on_data()
        return 0

    cdef int keep_rest(self) except -1:
        cdef size_t left = self.size - self.position
        if left and not self.rest.length:
            if bytes_reserve(&self.rest, left) < 0:
                raise MemoryError("no memory to buffer data received from a client")
            put(&self.rest, self.p + self.position, left)
        if not self.rest.length:
            bytes_clear(&self.rest)
        self.received = None
        self.p = NULL
        self.size = self.position = 0
        return 0


cdef class ConnectionFlowControl:
    """The flow-control windows of one connection, and the client's bandwidth probes.

    The connection is wide, and has the window of `reader`, unless its owner calls `open`.

    grpc-go follows each response with a probe, a PING and a WINDOW_UPDATE, unless its previous probe is unanswered.
    For a publisher that waits for each ack, that can double the system calls on both sides. The answer is therefore
    delayed while little DATA is sent. `on_probe_delayed` is then called, and must arrange a call of `answer_probe`.
    """

    def __init__(
        self, SendBuffer writer not None, Http2FrameReader reader not None, RequestBudgetBase account not None, *,
        int64_t send_window, size_t frame_size, int64_t max_partial_bytes, on_probe_delayed not None,
    ):
        self.writer = writer
        self.reader = reader
        reader.flow = self
        self.account = account
        writer.charge(account)
        self.send_window = send_window
        self.max_queued = MAX_WINDOW
        self.frame_size = frame_size
        self.max_partial_bytes = max_partial_bytes
        self.full_window = self.max_window = reader.window
        self.is_wide = True
        self.on_probe_delayed = on_probe_delayed

    def open(self, int64_t wide_window) -> int:
        """Return the SETTINGS_INITIAL_WINDOW_SIZE for the server's preface, after which `replenish` is due."""
        cdef RequestBudgetBase account = self.account
        cdef int64_t window = min(max(wide_window, MIN_CONNECTION_WINDOW), self.max_window)
        self.wide_window = wide_window
        self.unacked_settings = 1
        self.reader.window = DEFAULT_WINDOW
        # Many connections never send much, so only the first ones are wide from the start.
        self.is_wide = account.extra_window < account.max_held // 16 and window <= account.window_room()
        if self.is_wide:
            self.fund(window)
        self.full_window = window if self.is_wide else DEFAULT_WINDOW
        self.stream_window = wide_window if self.is_wide else DEFAULT_WINDOW
        return wide_window if self.is_wide else CALL_BYTES

    def close(self) -> None:
        """Return everything to the budget, after the calls have ended."""
        self.adjust_held(-self.held)
        self.fund(0)
        if self.account.has_waiters:
            self.account.serve_waiters()

    cpdef int64_t send_room(self) noexcept:
        """Return how many bytes of DATA may be written now: the smaller of the send window and the
        free buffer space."""
        cdef int64_t room = min(self.account.write_room(self.writer.queued), self.max_queued - self.writer.queued)
        return room if room < self.send_window else self.send_window

    cpdef void adjust_held(self, int64_t change) noexcept:
        """Adjust the count of request bytes."""
        self.held += change
        self.account.held += change

    cpdef bint may_reserve(self, int64_t size) noexcept:
        """Return whether the connection stays within its own limits with `size` more reserved bytes."""
        if self.partial_bytes and self.partial_bytes + size > self.max_partial_bytes:
            return False
        return not self.granted or self.granted + size <= self.account.max_held // 2

    def move_to(self, RequestBudgetBase account not None) -> None:
        """Count this connection against another `RequestBudgetBase` from now on. No call may be waiting."""
        cdef int64_t funded = self.funded
        cdef RequestBudgetBase budget
        self.fund(0)
        for budget, sign in ((self.account, -1), (account, 1)):
            budget.held += sign * self.held
            budget.granted += sign * self.granted
            budget.extra_window += sign * self.extra_window
            budget.call_windows += sign * self.extra_window
        self.writer.charge(account)
        self.account = account
        self.fund(funded)

    # -- the receive window

    cpdef int replenish(self) except -1:
        """Renew the connection's window if enough of it is used, and make the connection wide or narrow."""
        cdef int64_t window = self.reader.window, used = self.full_window - window, target = 0
        if self.is_wide:
            if used * WINDOW_UPDATE_DIVISOR < self.full_window:
                return 0
            if self.account.is_short():
                return self.narrow()
            target = self.wide_target(self.full_window + used)
        elif self.stream_window != CALL_BYTES:
            return 0  # until the client acknowledges the narrow windows, only the connection's window limits it
        elif used >= CALL_BYTES and (target := self.wide_target(self.wide_window)):
            self.is_wide = True
            self.announce(self.wide_window)
            self.set_stream_window(self.wide_window)
        if self.is_wide:
            self.has_used_window = True
            self.fund(target)
        else:
            target = min(MIN_CONNECTION_WINDOW + self.partial_bytes, self.max_window)
            if used < CALL_BYTES and target - window < CALL_BYTES:
                return 0
        if target > window:
            self.writer.write_urgent(window_update(0, target - window))
            self.reader.window = target
        self.full_window = self.reader.window
        return 0

    cdef int64_t wide_target(self, int64_t wanted) except -1:
        """Return the window that the budget can fund, or 0 if that is too little to become wide."""
        cdef RequestBudgetBase account = self.account
        cdef int64_t least = max(min(MIN_CONNECTION_WINDOW, self.max_window), self.reader.window)
        # One share stays free for the next connection.
        cdef int64_t share = account.max_held // 4 // (account.wide_connections + (1 if self.funded else 2))
        cdef int64_t affordable = self.funded + account.window_room()
        wanted = min(wanted, self.max_window)
        if min(share, affordable) < wanted and not account.is_watched:
            account.on_shortage()
        if affordable < least:
            return self.full_window if self.is_wide else 0
        return max(min(wanted, share, affordable), least)

    cdef void fund(self, int64_t window) noexcept:
        self.account.wide_connections += (window > 0) - (self.funded > 0)
        self.account.extra_window += window - self.funded
        self.funded = window

    cpdef int narrow(self) except -1:
        """Withdraw the large windows of the calls, if the connection is wide."""
        if self.is_wide:
            self.is_wide = False
            self.announce(CALL_BYTES)
        return 0

    cdef int announce(self, int64_t stream_window) except -1:
        self.unacked_settings += 1
        self.writer.write_urgent(INITIAL_WINDOW_SETTING + int(stream_window).to_bytes(4, "big"))
        return 0

    def on_settings_ack(self) -> None:
        """Handle the client's acknowledgement of a SETTINGS frame."""
        self.unacked_settings = max(self.unacked_settings - 1, 0)
        if not self.unacked_settings and not self.is_wide:
            self.full_window = self.reader.window
            self.fund(0)
            self.set_stream_window(CALL_BYTES)
            if self.account.has_waiters:
                self.account.serve_waiters()

    cdef int set_stream_window(self, int64_t stream_window) except -1:
        cdef InboundHttp2Stream stream
        cdef int64_t change = stream_window - self.stream_window
        self.stream_window = stream_window
        if change:
            for stream in self.reader.streams.values():
                stream.shift_window(change)
        return 0

    # -- sending

    cpdef int write(self, bytes frames) except -1:
        """Send frames of a call."""
        self.writer.write(frames)
        self.answered = True
        return 0

    def respond(self, uint32_t stream_id, bytes head, bytes data, bytes trailers) -> None:
        """Send a whole response: headers, one DATA frame and trailers. The caller has checked `send_room`."""
        cdef size_t size = 3 * FRAME_HEADER + len(head) + len(data) + len(trailers)
        cdef bytes frames = PyBytes_FromStringAndSize(NULL, size)
        cdef uint8_t* p = <uint8_t*> PyBytes_AS_STRING(frames)
        p = put_frame(p, head, FRAME_HEADERS, FLAG_END_HEADERS, stream_id)
        p = put_frame(p, data, FRAME_DATA, 0, stream_id)
        put_frame(p, trailers, FRAME_HEADERS, FLAG_END_HEADERS | FLAG_END_STREAM, stream_id)
        self.send_window -= len(data)
        self.count_sent(len(data), True)
        self.write(frames)

    cpdef int count_sent(self, int64_t size, bint whole) except -1:
        """Count `size` bytes of DATA, and exempt the client's control frames for them from flood detection.

        If the write consists of `whole` messages, two updates are allowed however small it is. A small write that was
        limited by the send window allows none, so a client cannot keep the server busy with one-byte updates.
        """
        self.due_updates += 2 * whole + size // TYPICAL_WINDOW_UPDATE
        self.due_ping = True
        self.sent += size
        self.sent_since_probe += size
        if self.sent_since_probe >= PROBE_BYTES:
            self.answer_probe()
        return 0

    cpdef int answer_probe(self) except -1:
        """Answer the delayed bandwidth probe, if there is one."""
        if self.probe_waits and self.writer.is_open:
            self.probe_waits = False
            self.sent_since_probe = 0
            self.writer.write_urgent(PING_ACK_HEADER + PROBE_PAYLOAD)
        return 0

    cdef bint handle_control_frame(self, const uint8_t* frame, uint32_t stream_id) except -1:
        """Handle a whole frame if it is a PING or WINDOW_UPDATE that gRPC libraries send for each response.

        Returns False, with no effect, for other frames and for those that count as a flood or must wake a sender.
        """
        cdef bytes payload
        cdef int64_t increment
        cdef InboundHttp2Stream stream
        cdef int64_t* window = &self.send_window
        if frame[3] == FRAME_PING and frame_length(frame) == 8:
            if stream_id or frame[4] & FLAG_ACK or not self.due_ping:
                return False
            self.due_ping = False
            payload = frame[FRAME_HEADER:FRAME_HEADER + 8]
            if payload != PROBE_PAYLOAD or self.probe_waits:
                self.writer.write_urgent(PING_ACK_HEADER + payload)
                return True
            self.probe_waits = True
            if self.sent_since_probe >= PROBE_BYTES:
                self.answer_probe()
            else:
                self.on_probe_delayed()
            return True
        if frame[3] != FRAME_WINDOW_UPDATE or frame_length(frame) != 4 or not self.due_updates:
            return False
        if stream_id:
            if (stream := self.reader.streams.get(stream_id)) is None:
                return False
            window = &stream.send_window
        increment = (<int64_t> frame[9] << 24) | (frame[10] << 16) | (frame[11] << 8) | frame[12]
        if not increment or window[0] <= 0 or window[0] + increment > MAX_WINDOW:
            return False
        self.due_updates -= 1
        window[0] += increment
        return True
