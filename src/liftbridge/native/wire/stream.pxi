# HTTP/2 at the stream level: flow control, and requests and responses that are handled inline, without a task. The
# subclass `Stream` (net/rpc/stream.py) adds the async API.
#
# A receive window limits a call's rate on a link with long round trips. It grows while large requests are handled as
# they arrive, and shrinks while they have to wait for the handler's task.
#
# Invariants:
# - The receive window is replenished only for bytes that the handler has read, except while the handler waits for the
#   rest of a message, which may be longer than the window. A stream thus buffers at most one window and one message.
# - A call's requests count towards the limits of its connection and of the server until its handler is done with them.
#
# Uses: grpc, read_cycle, socket, http2

cdef enum:
    # The maximum number of bytes per write, so that the streams of a connection share it fairly.
    CHUNK_BYTES = 262144
    BUSY_READ_BYTES = 8192  # smaller reads do not make a window grow
    CHUNK_FRAMES = 16  # of the smallest size that HTTP/2 allows

STREAM_CHUNK = CHUNK_BYTES


cdef class InlineRequestHandler:
    """The base of objects that process requests inline, in the read cycle that received them."""

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        """Process complete gRPC messages and return the number of bytes used. The handler task gets the rest."""
        return 0


@cython.final
cdef class MessageIntake(InlineRequestHandler):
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
        cdef MessageScan found
        cdef const uint8_t* data = <const uint8_t*> PyBytes_AS_STRING(messages) + start
        assert start <= <size_t> len(messages), start
        find_whole(data, len(messages) - start, len(messages), &found)
        assert start + found.end == <size_t> len(messages), "the last message is incomplete"
        return start + self.take_in(data, found.end)

    cpdef close(self):
        """Drop all further messages."""
        self.handle = None


cdef class GrpcCallStream(InboundHttp2Stream):
    """One end of an HTTP/2 stream, limited to the operations that do not wait.

    Subclasses define `wake`, which wakes the waiting handler; `refuse_held` and `refuse_partial`, which end a call
    whose buffered requests exceed a memory limit; and `response_headers`, which returns the frame that precedes the
    first response.
    """

    def __cinit__(self, ConnectionFlowControl flow not None, uint32_t stream_id, *args, **kwargs):
        self.flow = flow
        self.id = stream_id

    def open_windows(self, int64_t send_window, int64_t receive_window) -> None:
        self.send_window = send_window
        self.receive_window = self.full_window = receive_window

    # -- receiving --

    cpdef on_data(self):
        """Account for newly received DATA. If the handler task waits for it, pass it to `intake` or wake the task."""
        cdef int64_t size = self.fresh, padding = self.padding
        self.fresh = self.padding = 0
        if padding:
            self.give_back(padding)
        if self.flow.hold(size):
            self.refuse_held()
        if self.needed:
            if <int64_t> (self.inbound.length - self.start) < self.needed:
                self.give_back_ahead()
            elif self.intake is None or not self.take_in():
                self.wake()

    cdef bint take_in(self) except -1:
        """Pass the complete requests to the inline handler `intake`, without waking the handler task.

        Returns False if the task must be woken, because a request was left unprocessed or is invalid.
        """
        cdef MessageScan found
        cdef size_t used
        cdef const uint8_t* data = self.inbound.data + self.start
        find_whole(data, self.inbound.length - self.start, self.max_message, &found)
        if found.end:
            if isinstance(self.intake, InlineRequestHandler):
                used = (<InlineRequestHandler> self.intake).take_in(data, found.end)
            else:
                used = self.intake(self.peek(found.end))
            self.take(used, used)
            if used == found.end and used >= BUSY_READ_BYTES and not self.finished:
                self.resize_window(used)
            self.remove_consumed(used)
            if used < found.end:
                return False
        if found.flag or found.length > <int64_t> self.max_message:
            return False
        self.needed = GRPC_PREFIX + (found.length if found.length > 0 else 0)
        self.give_back_ahead()
        return True

    cpdef int consumed(self, int64_t size) except -1:
        """Record that the handler's task has read `size` bytes of requests."""
        self.resize_window(-(size // 4))
        return self.remove_consumed(size)

    cdef void resize_window(self, int64_t change) noexcept:
        """Change the receive window, within half of the connection's and a quarter of the server's budget."""
        cdef SharedBufferBudget account = self.flow.account
        change = min(change, self.flow.full_window // 2 - self.flow.extra_window)
        change = min(change, account.max_held // 4 - account.extra_window)
        change = max(change, -self.extra_window)
        account.extra_window += change
        self.flow.extra_window += change
        self.extra_window += change
        self.full_window += change
        self.owed += change

    cdef int remove_consumed(self, int64_t size) except -1:
        cdef int64_t ahead = size if size < self.ahead else self.ahead
        self.flow.hold(-size)
        self.ahead -= ahead
        self.flow.partial_bytes -= ahead
        return self.give_back(size - ahead)

    cpdef bint keep(self, int64_t size) noexcept:
        """Set how many bytes of requests the handler has in memory. Returns whether that exceeds the budget."""
        cdef int64_t change = size - self.kept
        self.kept = size
        return self.flow.hold(change)

    cpdef int give_back_ahead(self) except -1:
        """Replenish the receive window for the buffered part of a message, so that the client can send the rest."""
        cdef int64_t size = self.inbound.length - self.start - self.ahead
        if not size:
            return 0
        if self.flow.partial_bytes + size > self.flow.max_partial_bytes:
            self.refuse_partial()
            return 0
        self.ahead += size
        self.flow.partial_bytes += size
        return self.give_back(size)

    cdef int give_back(self, int64_t size) except -1:
        self.flow.give_back(size)
        self.owed += size
        if not self.ended and self.owed * WINDOW_UPDATE_DIVISOR >= self.full_window:
            self.receive_window += self.owed
            self.flow.writer.write_urgent(window_update(self.id, self.owed))
            self.owed = 0
        return 0

    def release(self) -> None:
        """Discard the bytes that the handler did not read, and return them to the connection's receive window."""
        cdef int64_t dropped, unread
        self.flow.partial_bytes -= self.ahead
        dropped = self.drop()
        unread = dropped - self.ahead
        self.flow.hold(-dropped)
        self.keep(0)
        self.resize_window(-self.extra_window)
        self.ahead = 0
        if unread:
            self.flow.give_back(unread)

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
        cdef NonBlockingSocket socket = writer.connection
        cdef size_t most = self.flow.frame_size, count = 0, length
        if size < DIRECT_WRITE_BYTES or socket is None or socket.session is not None or socket.unsent.length:
            if size > most:
                return writer.write(cut_into_frames(self.id, data, size, most))
            put_frame_header(headers[0], size, FRAME_DATA, 0, self.id)
            writer.send(headers[0], FRAME_HEADER)
            return writer.send(data, size)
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
