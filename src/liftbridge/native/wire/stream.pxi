# HTTP/2 at the stream level: flow control, and requests and responses that are handled inline, without a task. The
# subclass `Http2MessageStream` (net/rpc/message_stream.py) adds the async API.
#
# A receive window limits a call's rate on a link with long round trips. It grows while large requests are handled as
# they arrive, and shrinks while they have to wait for the handler's task.
#
# A handler that needs more than CALL_BYTES for its next request reserves all of that at once, and only then does the
# client get the window for the rest of it. Every reserved request can therefore be completed, however many are partial.
#
# Invariants:
# - A stream buffers at most one window and the request that it has reserved memory for.
# - A call's requests count towards the server's budget until its handler is done with them, except for CALL_BYTES.
#
# Uses: bytes, grpc, read_cycle, socket, http2

cdef enum:
    # The maximum number of bytes per write, so that the streams of a connection share it fairly.
    CHUNK_BYTES = 262144
    BUSY_READ_BYTES = 8192  # smaller reads do not make a window grow
    # After so many bytes have come out of the compressed requests of one read, the rest is left to the task.
    MAX_INLINE_DECOMPRESSED = 2097152
    CHUNK_FRAMES = 16  # of the smallest size that HTTP/2 allows

STREAM_CHUNK = CHUNK_BYTES


cdef class InlineRequestHandler:
    """The base of objects that process requests inline, in the read cycle that received them."""

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        """Process complete gRPC messages and return the number of bytes used. The handler task gets the rest."""
        return 0


@cython.final
cdef class MessageDispatcher(InlineRequestHandler):
    """Passes each message of a call between servers to `handle`, which may return how much work it was.

    Arguments:
        on_invalid: is called with a ValueError of `handle`. Later messages are dropped then.
        max_work: the work after which the remaining messages have to wait for other tasks.
    """

    cdef object handle, on_invalid
    cdef double max_work

    def __init__(self, handle, on_invalid, double max_work):
        self.handle = handle
        self.on_invalid = on_invalid
        self.max_work = max_work

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        cdef size_t used = 0, length
        cdef double work = 0
        while used < size and work < self.max_work and self.handle is not None:
            length = message_length(data + used)
            used += GRPC_PREFIX + length
            try:
                work += self.handle(PyBytes_FromStringAndSize(<char*> data + used - length, length)) or 0
            except ValueError as error:
                self.close()
                self.on_invalid(error)
        return size if self.handle is None else used

    def take(self, bytes messages not None, size_t start) -> int:
        """Handle some of the complete `messages` from the position `start` on, and return the next position."""
        cdef MessageScan scan
        cdef const uint8_t* data = <const uint8_t*> PyBytes_AS_STRING(messages) + start
        assert start <= <size_t> len(messages), start
        find_whole(data, len(messages) - start, len(messages), &scan)
        assert start + scan.end == <size_t> len(messages), "the last message is incomplete"
        return start + self.take_in(data, scan.end)

    cpdef close(self):
        """Drop all further messages."""
        self.handle = None


cdef class Http2MessageStreamBase(InboundHttp2Stream):
    """One end of an HTTP/2 stream, limited to the operations that do not wait.

    `Http2MessageStream` (net/rpc/message_stream.py) adds those that do.
    """

    def __cinit__(self, ConnectionFlowControl flow not None, uint32_t stream_id, *args, **kwargs):
        self.flow = flow
        self.id = stream_id

    def open_windows(self, int64_t send_window, int64_t receive_window) -> None:
        self.send_window = send_window
        self.receive_window = self.full_window = receive_window

    # -- receiving --

    cpdef on_data(self):
        """Account for newly received DATA. If the task waits for it, pass it to `inline_handler` or wake the task."""
        if self.reserved:
            self.flow.progress += self.fresh
        self.fresh = 0
        if self.needed and <int64_t> (self.inbound.length - self.start) >= self.needed:
            if self.inline_handler is None or not self.take_in():
                self.wake()
        self.update_charge()
        self.replenish()

    cdef bint take_in(self) except -1:
        """Pass the complete requests to `inline_handler`, without waking the handler task.

        Returns False if the task must be woken, because a request was left unprocessed or is invalid.
        """
        cdef MessageScan scan
        cdef size_t size, used, total = 0, decompressed = 0, expanded
        while True:
            find_whole(self.inbound.data + self.start, self.inbound.length - self.start, self.max_message, &scan)
            if scan.end:
                size = scan.end
                used = self.offer(self.inbound.data + self.start, size)
            elif scan.flag > (self.request_codec is not None) or scan.length > <int64_t> self.max_message:
                return False
            else:
                size = GRPC_PREFIX + max(scan.length, 0)
                if self.inbound.length - self.start < size:
                    if scan.flag and size > CALL_BYTES:
                        return False  # the task reserves memory for its content too, and must do so in one step
                    break
                if self.finished or decompressed >= MAX_INLINE_DECOMPRESSED:
                    return False
                expanded = self.offer_compressed(scan.length)
                decompressed += expanded
                used = size if expanded else 0
            if used:
                self.take(used, used)
                self.end_reservation()
            if used < size:
                return False
            total += used
        if total >= BUSY_READ_BYTES and not self.finished:
            self.resize_window(total)
        self.needed = size
        if self.needed > CALL_BYTES:
            self.update_charge()
            self.reserve(self.needed)
        return True

    cdef Py_ssize_t offer(self, const uint8_t* data, size_t size) except -1:
        """Pass complete, uncompressed requests to `inline_handler`, and return how many bytes it has handled."""
        if isinstance(self.inline_handler, InlineRequestHandler):
            return (<InlineRequestHandler> self.inline_handler).take_in(data, size)
        return self.inline_handler(PyBytes_FromStringAndSize(<char*> data, size))

    cdef Py_ssize_t offer_compressed(self, size_t length) except -1:
        """Pass the first request, which has `length` compressed bytes, to `inline_handler`.

        Returns its uncompressed size if it was handled, and otherwise 0. The task then reserves memory for it or
        reports what is wrong with it.
        """
        cdef uint8_t prefix[GRPC_PREFIX]
        cdef bytes request = PyBytes_FromStringAndSize(<char*> self.inbound.data + self.start + GRPC_PREFIX, length)
        if self.flow.account.has_waiters:
            return 0
        try:
            request = self.request_codec.decompress(request, self.max_message)
        except ValueError:
            return 0
        if len(request) > CALL_BYTES and not self.flow.account.has_room(len(request) - self.held):
            return 0
        grpc_prefix_write(prefix, len(request))
        request = PyBytes_FromStringAndSize(<char*> prefix, GRPC_PREFIX) + request
        return self.offer(<const uint8_t*> PyBytes_AS_STRING(request), len(request))

    def consumed(self, int64_t size, int64_t kept) -> None:
        """Record that the handler's task has read `size` bytes of requests, which take `kept` bytes until `handled`."""
        self.resize_window(-(size // 4))
        self.kept += kept
        self.end_reservation()
        self.update_charge()
        self.replenish()

    def handled(self) -> None:
        """Record that the handler is done with the requests that it has read."""
        self.kept = 0
        self.update_charge()

    def release(self) -> None:
        """Discard the bytes that the handler did not read, and return the call's memory to the budget."""
        bytes_free(&self.inbound)
        self.start = self.fresh = self.kept = 0
        self.resize_window(-self.extra_window)
        self.end_reservation()
        self.update_charge()

    # -- memory --

    cpdef bint reserve(self, int64_t size) except -1:
        """Reserve `size` bytes for the next request, including those that have arrived.

        Returns False if the call has to wait. It is woken once it has both the reservation and the `needed` bytes.
        """
        cdef RequestBudgetBase account = self.flow.account
        if size <= max(CALL_BYTES, self.reserved, <int64_t> (self.inbound.length - self.start)):
            return True
        if not self.wanted:
            self.wanted = size
            if not account.has_waiters and self.flow.may_reserve(size) and account.has_room(size - self.held):
                self.grant()
            else:
                account.enqueue(self)
        return not self.wanted

    cpdef int grant(self) except -1:
        """Give the call the reservation that it has asked for."""
        self.flow.partial_bytes += self.wanted - self.reserved
        self.flow.progress += self.wanted
        self.flow.account.has_granted = True
        self.reserved = self.wanted
        self.wanted = 0
        self.update_charge()
        if 0 < self.needed <= <int64_t> (self.inbound.length - self.start):
            self.wake()
        self.replenish()
        return self.flow.replenish()

    cdef int end_reservation(self) except -1:
        self.is_stalled = False
        self.flow.partial_bytes -= self.reserved
        self.reserved = 0
        if self.wanted:  # the request has fitted into the window
            self.flow.account.dequeue(self)
            self.wanted = 0
        return 0

    cdef int update_charge(self) except -1:
        cdef RequestBudgetBase account = self.flow.account
        cdef int64_t buffered = self.inbound.length - self.start
        cdef int64_t held = max(self.kept + max(buffered, self.reserved) - CALL_BYTES, 0)
        cdef int64_t granted = max(self.kept + self.reserved - CALL_BYTES, 0)
        cdef bint has_freed = held < self.held or granted < self.granted
        self.flow.adjust_held(held - self.held)
        self.flow.granted += granted - self.granted
        account.granted += granted - self.granted
        self.held = held
        self.granted = granted
        if has_freed and account.has_waiters:
            account.serve_waiters()
        return 0

    # -- the receive window --

    cpdef int replenish(self) except -1:
        """Renew the receive window if enough of it is free, or if the handler waits for more than it allows."""
        cdef int64_t allowed = self.receive_window + <int64_t> (self.inbound.length - self.start)
        cdef int64_t limit = self.full_window + (self.needed if self.reserved else 0)
        if self.ended or self.finished or limit <= allowed:
            return 0
        if (limit - allowed) * WINDOW_UPDATE_DIVISOR >= self.full_window or allowed < self.needed:
            self.receive_window += limit - allowed
            self.flow.writer.write_urgent(window_update(self.id, limit - allowed))
        return 0

    cdef int shift_window(self, int64_t change) except -1:
        self.full_window += change
        self.receive_window += change
        return self.replenish()

    cdef void resize_window(self, int64_t change) noexcept:
        """Change the receive window, within half of the connection's largest one.

        An idle call keeps what it has gained, so all calls together get only an eighth of the server's budget.
        """
        cdef RequestBudgetBase account = self.flow.account
        change = min(change, self.flow.max_window // 2 - self.flow.extra_window)
        change = min(change, account.max_held // 8 - account.call_windows, account.window_room())
        change = max(change, -self.extra_window)
        account.extra_window += change
        account.call_windows += change
        self.flow.extra_window += change
        self.extra_window += change
        self.full_window += change

    # -- sending --

    cdef int64_t free_room(self) noexcept:
        cdef int64_t room
        if self.finished or self.mid_message:
            return 0
        room = self.flow.send_room()
        if self.send_window < room:
            room = self.send_window
        return room if room < CHUNK_BYTES else CHUNK_BYTES

    @property
    def room(self) -> int:
        """The number of bytes that `send_at_once` accepts now."""
        return self.free_room()

    def send_at_once(self, bytes data not None) -> bool:
        """Send whole messages if windows and buffer have space for all of them. Otherwise send nothing and return
        False; the caller then uses `send`. No other task may be sending."""
        if self.compressor is not None and self.free_room() > 0:
            data = self.compressor.compress(data)
        return self.put_at_once(<const uint8_t*> PyBytes_AS_STRING(data), len(data))

    def flush(self) -> None:
        """Flush the connection's send buffer without waiting for the end of the read cycle."""
        self.flow.writer.flush()

    cdef bint put_at_once(self, const uint8_t* data, size_t size) except -1:
        cdef SendBuffer writer = self.flow.writer
        if <int64_t> size > self.free_room():
            return False
        self.send_window -= size
        self.flow.send_window -= size
        if not self.responding:
            writer.write(self.response_headers())
        self.put_frames(data, size)
        self.flow.count_sent(size, True)
        self.flow.answered = True
        return True

    def write_data(self, const uint8_t[::1] data not None) -> None:
        """Write 1 to `STREAM_CHUNK` bytes as DATA frames. The caller has reserved room for them."""
        self.put_frames(&data[0], data.shape[0])

    cdef int put_frames(self, const uint8_t* data, size_t size) except -1:
        """Write DATA frames. Large ones are not copied if the socket can take them as they are."""
        cdef uint8_t headers[CHUNK_FRAMES][FRAME_HEADER]
        cdef iovec parts[2 * CHUNK_FRAMES]
        cdef SendBuffer writer = self.flow.writer
        cdef SocketConnectionBase socket = writer.connection
        cdef size_t most = self.flow.frame_size, count = 0, length
        if size < DIRECT_WRITE_BYTES or socket is None or socket.session is not None or socket.unsent.length:
            if size > most and size >= DIRECT_WRITE_BYTES:
                return writer.write(cut_into_frames(self.id, data, size, most))
            while size:
                length = min(size, most)
                put_frame_header(headers[0], length, FRAME_DATA, 0, self.id)
                writer.send(headers[0], FRAME_HEADER)
                writer.send(data, length)
                data += length
                size -= length
            return writer.flush() if writer.data.length >= EARLY_FLUSH_BYTES else 0
        assert size <= CHUNK_FRAMES * most, (size, most)
        while size:
            length = min(size, most)
            put_frame_header(headers[count], length, FRAME_DATA, 0, self.id)
            parts[2 * count] = iovec(&headers[count][0], FRAME_HEADER)
            parts[2 * count + 1] = iovec(<void*> data, length)
            data = data + length
            size = size - length
            count = count + 1
        writer.hand_over()
        return socket.send_parts(parts, 2 * count)

    # -- for the subclass to define

    def wake(self):
        """Wake the handler, which waits for more data."""
        raise NotImplementedError

    def response_headers(self):
        """Set `responding`, and return the HEADERS frame that precedes the first response."""
        raise NotImplementedError
