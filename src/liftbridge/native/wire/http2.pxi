# Cuts the bytes of an HTTP/2 client into frames, and gives DATA frames to their calls. Included by _wire.pyx.
#
# gRPC libraries send each message in its own DATA frame. In Python, each would cost several function calls. So this
# handles usual frames: DATA with at least one byte, for an open stream, within both windows, and not the last of its
# stream. It returns all others to net/rpc/connection.py, which also refuses invalid ones. It also recognises a unary call
# that arrives as a whole, which may need no stream, and lets `Flow` take the control frames that follow each response.
#
# The GIL is not released. 64 KiB take some microseconds, and getting the GIL again may take longer.

cdef enum:
    FRAME_HEADER = 9
    FRAME_DATA = 0
    FRAME_HEADERS = 1
    FRAME_PING = 6
    FRAME_WINDOW_UPDATE = 8
    FLAG_ACK = 0x1
    FLAG_END_STREAM = 0x1
    FLAG_END_HEADERS = 0x4
    FLAG_PADDED = 0x8
    MAX_STREAM_ID = 0x7FFFFFFF
    SMALLEST_WINDOW = 65535  # that a stream may have here
    # The maximum size of an empty buffer. Thousands of idle streams may have one.
    KEPT_BUFFER = 4096


cdef inline size_t frame_length(const uint8_t* header) noexcept:
    return (<size_t> header[0] << 16) | (<size_t> header[1] << 8) | header[2]


cdef class InboundStream:
    """The requests of one call that its handler has not read yet, and the receive window.

    Subclasses define `on_data`. `RequestReader` calls it for each stream that got data, before it handles later frames.

    Attributes:
        ended: the client has sent everything.
        finished: nobody reads the rest.
        receive_window: how many bytes the client may send.
        waiting: how many bytes were received and not read.
    """

    cdef public bint ended
    cdef public bint finished
    cdef public int64_t receive_window
    cdef Bytes inbound
    cdef size_t start
    cdef size_t fresh
    cdef size_t padding
    cdef bint touched

    def __dealloc__(self):
        bytes_free(&self.inbound)

    @property
    def waiting(self) -> int:
        return self.inbound.length - self.start

    cdef int append(self, const uint8_t* data, size_t size, size_t padding) except -1:
        if self.start:
            memmove(self.inbound.data, self.inbound.data + self.start, self.inbound.length - self.start)
            self.inbound.length -= self.start
            self.start = 0
        if bytes_reserve(&self.inbound, size) < 0:
            raise MemoryError("no memory for what a client sends")
        put(&self.inbound, data, size)
        self.fresh += size
        self.padding += padding
        return 0

    def add(self, data, size_t padding) -> None:
        """Append the payload of a DATA frame. `padding` is the number of bytes of padding, with its length field."""
        cdef Py_buffer view
        PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
        try:
            self.append(<const uint8_t*> view.buf, view.len, padding)
        finally:
            PyBuffer_Release(&view)

    def take_fresh(self):
        """Return how many bytes of messages and padding were received since the last call."""
        cdef size_t fresh = self.fresh, padding = self.padding
        self.fresh = self.padding = 0
        return fresh, padding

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
        """Return `whole_messages` of the waiting bytes."""
        cdef Whole found
        find_whole(self.inbound.data + self.start, self.inbound.length - self.start, max_message, &found)
        return found.end, found.flag, found.length

    def peek(self, size_t size) -> bytes:
        """Return the first `size` bytes, and do not remove them."""
        assert size <= self.inbound.length - self.start, "more is wanted than has arrived"
        return PyBytes_FromStringAndSize(<char*> self.inbound.data + self.start, size)

    def take(self, size_t size, size_t skipped=0) -> bytes:
        """Remove the first `size` bytes, and return them without the first `skipped` ones."""
        cdef object taken
        assert skipped <= size <= self.inbound.length - self.start, "more is taken than has arrived"
        if size == skipped:
            taken = b""
        else:
            taken = PyBytes_FromStringAndSize(<char*> self.inbound.data + self.start + skipped, size - skipped)
        self.start += size
        if self.start == self.inbound.length:
            self.start = self.inbound.length = 0
            if self.inbound.capacity > KEPT_BUFFER:
                bytes_free(&self.inbound)
        return taken

    def drop(self) -> int:
        """Remove everything. Returns the number of bytes, without those that `take_fresh` still has to return."""
        cdef size_t size = self.inbound.length - self.start - self.fresh
        bytes_free(&self.inbound)
        self.start = self.fresh = self.padding = 0
        return size

    cpdef on_data(self):
        raise NotImplementedError


cdef class RequestReader:
    """Cuts the bytes of a client into frames, and handles most DATA frames itself.

    Arguments:
        streams: the `InboundStreams` by id. The owner changes them.
        max_frame_size: in bytes.
        too_long: called with the length of a longer frame. It must raise.

    Attributes:
        window: how many bytes the client may send on the connection.
        in_header_block: set by the owner while only CONTINUATION frames may follow.
        progress: whether the last call of `frames` has completed a frame.
        pending: whether there is an incomplete frame.
        on_whole_call: if set, it gets the stream id, the header block and the message of a unary request that has
            arrived in two plain frames. It handles the first frame, and returns whether it has handled the second one.
    """

    cdef dict streams
    cdef Flow flow
    cdef size_t max_frame_size
    cdef object too_long
    cdef Bytes rest
    cdef object received     # a memoryview of the last read
    cdef size_t taken        # how many of its bytes were moved to `rest`
    cdef const uint8_t* p    # the bytes that are being cut: `rest` or `received`
    cdef size_t size
    cdef size_t position
    cdef list touched
    cdef public int64_t window
    cdef public bint in_header_block
    cdef readonly bint progress
    cdef public object on_whole_call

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
        return self.rest.length > 0

    def frames(self, received):
        """Iterate over the frames that `received` completes, as (type, flags, stream id, payload), without handled DATA
        frames. The caller has to use up the iterator."""
        cdef Py_buffer* view
        cdef size_t length
        self.received = memoryview(received)
        view = PyMemoryView_GET_BUFFER(self.received)
        self.progress = False
        self.p, self.size, self.position, self.taken = <const uint8_t*> view.buf, view.len, 0, 0
        if self.rest.length:  # only the frame that the last read has begun is copied
            self.fill_rest(FRAME_HEADER)
            if self.rest.length >= FRAME_HEADER and (length := frame_length(self.rest.data)) <= self.max_frame_size:
                self.fill_rest(FRAME_HEADER + length)
            self.p, self.size = self.rest.data, self.rest.length
        return self

    cdef int fill_rest(self, size_t wanted) except -1:
        """Move received bytes to `rest`, until it has `wanted` bytes or there are no more."""
        cdef size_t count
        if self.rest.length < wanted:
            count = min(wanted - self.rest.length, self.size - self.taken)
            if bytes_reserve(&self.rest, count) < 0:
                raise MemoryError("no memory for what a client sends")
            put(&self.rest, self.p + self.taken, count)
            self.taken += count
        return 0

    cdef inline bint has_header(self) noexcept:
        """Return whether another frame header follows. After the frame in `rest`, continue with `received`."""
        cdef Py_buffer* view
        if self.rest.length and self.position == self.size:
            view = PyMemoryView_GET_BUFFER(self.received)
            self.rest.length = 0
            self.p, self.size, self.position = <const uint8_t*> view.buf, view.len, self.taken
        return self.size - self.position >= FRAME_HEADER

    def __iter__(self):
        return self

    def __next__(self):
        cdef const uint8_t* p
        cdef size_t length
        cdef uint32_t stream_id, known = 0
        cdef InboundStream stream = None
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
                    known, stream = stream_id, self.streams.get(stream_id)
                if stream is not None and self.put_data(stream, p[4], p + FRAME_HEADER, length):
                    continue
            self.notify_streams()
            if not stream_id and self.flow is not None and not self.in_header_block and self.flow.take_receipt(p):
                continue
            if p[3] == FRAME_HEADERS and p[4] == FLAG_END_HEADERS and self.take_whole_call(p, length, stream_id):
                known, stream = 0, None
                continue
            return p[3], p[4], stream_id, PyBytes_FromStringAndSize(<char*> p + FRAME_HEADER, length)
        self.keep_rest()
        self.notify_streams()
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
        if length > min(left - FRAME_HEADER, self.max_frame_size, SMALLEST_WINDOW) or <int64_t> length > self.window:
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

    cdef int put_data(self, InboundStream stream, uint8_t flags, const uint8_t* data, size_t length) except -1:
        """Give a stream the payload of a DATA frame. Returns 0 without any effect if the frame is unusual."""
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
        stream.append(data, size, length - size)
        self.window -= length
        stream.receive_window -= length
        if not stream.touched:
            stream.touched = True
            self.touched.append(stream)
        return 1

    cdef int notify_streams(self) except -1:
        """Call the streams that got data."""
        cdef InboundStream stream
        cdef list touched
        if self.touched:
            touched, self.touched = self.touched, []
            for stream in touched:
                stream.touched = False
                stream.on_data()
        return 0

    cdef int keep_rest(self) except -1:
        cdef size_t left = self.size - self.position
        if left and not self.rest.length:
            if bytes_reserve(&self.rest, left) < 0:
                raise MemoryError("no memory for what a client sends")
            put(&self.rest, self.p + self.position, left)
        if not self.rest.length and self.rest.capacity > KEPT_BUFFER:
            bytes_free(&self.rest)
        self.received = None
        self.p = NULL
        self.size = self.position = 0
        return 0
