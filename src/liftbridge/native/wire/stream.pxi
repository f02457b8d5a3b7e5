# Flow control of HTTP/2 streams, limits for buffered bytes, and answers that can be sent immediately. Included by
# _wire.pyx. `Stream` in net/rpc/stream.py is a `CallStream`, and has everything that waits.
#
# Invariants:
# - The client gets its window back for bytes that the handler has read. One exception: a message may be longer than the
#   window. So while the handler waits for the rest of a message, the window for its first part is given back. A stream
#   holds at most one window and one message.
# - The bytes of a call also count for its connection, and those of a connection for the server.

cdef enum:
    # The maximum number of bytes per write, so that the streams of a connection take turns.
    CHUNK_BYTES = 262144
    # A window is given back in parts of at least a quarter.
    WORTH_AN_UPDATE = 4
    # The minimum size of a window update from a client that gets much data.
    USUAL_UPDATE = 2048
    SMALL_SHARE = 65536
    MAX_WINDOW = 0x7FFFFFFF

STREAM_CHUNK = CHUNK_BYTES


cdef class Account:
    """Limits the bytes that all connections of a server hold together.

    Below the limit, each connection may use any part of it. Above the limit, only connections with more than an equal
    share are refused. So the total stays below about the limit plus SMALL_SHARE for each connection, and a connection
    that holds little is never refused.

    Attributes:
        connections: the number of connections.
        held: bytes of requests.
        unsent: bytes of responses.
    """

    cdef public int64_t connections
    cdef public int64_t held
    cdef public int64_t unsent
    cdef int64_t max_held
    cdef int64_t max_unsent
    cdef int64_t write_buffer

    def __init__(self, limits):
        self.max_held = limits.max_held
        self.max_unsent = limits.max_unsent
        self.write_buffer = limits.write_buffer

    cdef int64_t share(self, int64_t limit) noexcept:
        cdef int64_t equal = limit // (2 * (self.connections if self.connections > 1 else 1))
        return equal if equal > SMALL_SHARE else SMALL_SHARE

    cpdef bint too_much(self, int64_t held) noexcept:
        """Return whether a connection with so many bytes of requests holds too many."""
        return self.held > self.max_held and held > self.share(self.max_held)

    cpdef int64_t write_room(self, int64_t unsent) noexcept:
        """Return how many more bytes of responses a connection may hold that has so many."""
        cdef int64_t room = self.write_buffer
        if self.unsent > self.max_unsent and self.share(self.max_unsent) < room:
            room = self.share(self.max_unsent)
        return room - unsent


cdef class Flow:
    """The flow-control windows of one connection.

    Attributes:
        send_window: how many bytes the client accepts.
        frame_size: the maximum size of a frame for the client.
        held: bytes of requests that no handler has read.
        partial_bytes: bytes of incomplete messages beyond the window, at most `max_partial_bytes`.
        due_updates: the number of window updates that the client may send for what it got.
        answered: whether a frame of a call was sent since somebody has set this to False.
    """

    cdef readonly SendBuffer writer
    cdef RequestReader reader
    cdef readonly Account account
    cdef public int64_t send_window
    cdef public size_t frame_size
    cdef readonly int64_t held
    cdef public int64_t partial_bytes
    cdef public int64_t max_partial_bytes
    cdef public int64_t due_updates
    cdef public bint answered
    cdef bint due_ping  # whether DATA was sent since the last PING
    cdef int64_t full_window
    cdef int64_t owed

    def __init__(
        self, SendBuffer writer not None, RequestReader reader not None, Account account not None, *,
        int64_t send_window, size_t frame_size, int64_t max_partial_bytes,
    ):
        self.writer = writer
        self.reader = reader
        reader.flow = self
        self.account = account
        writer.charge(account)
        self.send_window = send_window
        self.frame_size = frame_size
        self.max_partial_bytes = max_partial_bytes
        self.full_window = reader.window

    cpdef int64_t send_room(self) noexcept:
        """Return how many bytes of DATA may be written now: the minimum of window and buffer."""
        cdef int64_t room = self.account.write_room(self.writer.queued)
        return room if room < self.send_window else self.send_window

    cpdef bint hold(self, int64_t change) noexcept:
        """Count bytes of requests that wait for a handler. Returns whether this connection holds too many."""
        self.held += change
        self.account.held += change
        return change > 0 and self.account.too_much(self.held)

    def move_to(self, Account account not None) -> None:
        """Count the bytes in another account."""
        self.account.held -= self.held
        account.held += self.held
        self.writer.charge(account)
        self.account = account

    cpdef int give_back(self, int64_t size) except -1:
        """Give bytes of the receive window back to the client. Small amounts are sent together."""
        self.owed += size
        if self.owed * WORTH_AN_UPDATE >= self.full_window:
            self.reader.window += self.owed
            self.writer.write_urgent(window_update(0, self.owed))
            self.owed = 0
        return 0

    cpdef int write(self, bytes frames) except -1:
        """Send frames of a call."""
        self.writer.write(frames)
        self.answered = True
        return 0

    def respond(self, uint32_t stream_id, bytes head, bytes data, bytes trailers) -> None:
        """Send a whole response: the header block, one DATA frame, and the trailers. There has to be room."""
        cdef size_t size = 3 * FRAME_HEADER + len(head) + len(data) + len(trailers)
        cdef bytes frames = PyBytes_FromStringAndSize(NULL, size)
        cdef uint8_t* p = <uint8_t*> PyBytes_AS_STRING(frames)
        p = put_frame(p, head, FRAME_HEADERS, FLAG_END_HEADERS, stream_id)
        p = put_frame(p, data, FRAME_DATA, 0, stream_id)
        put_frame(p, trailers, FRAME_HEADERS, FLAG_END_HEADERS | FLAG_END_STREAM, stream_id)
        self.send_window -= len(data)
        self.expect_updates(len(data), True)
        self.write(frames)

    cpdef int expect_updates(self, int64_t size, bint whole) except -1:
        """Count bytes that were sent. The client will send window updates for them.

        The client may send one for each write with `whole` messages, even if it is small. But if the window has cut a
        message, an update of one byte must not allow the next update.
        """
        self.due_updates += 2 * whole + size // USUAL_UPDATE
        self.due_ping = True
        return 0

    cdef bint take_receipt(self, const uint8_t* frame) except -1:
        """Handle a whole frame of stream 0 if it is the PING or WINDOW_UPDATE that grpc-go sends for each response.

        Returns False without any effect for other frames, also if they count as a flood or have to wake a sender.
        """
        cdef uint8_t response[FRAME_HEADER + 8]
        cdef int64_t increment
        if frame[3] == FRAME_PING and frame_length(frame) == 8 and not frame[4] & FLAG_ACK and self.due_ping:
            self.due_ping = False
            put_frame_header(response, 8, FRAME_PING, FLAG_ACK, 0)
            memcpy(response + FRAME_HEADER, frame + FRAME_HEADER, 8)
            self.writer.write_urgent(response[:FRAME_HEADER + 8])
            return True
        if frame[3] != FRAME_WINDOW_UPDATE or frame_length(frame) != 4 or not self.due_updates:
            return False
        increment = (<int64_t> frame[9] << 24) | (frame[10] << 16) | (frame[11] << 8) | frame[12]
        if not increment or self.send_window <= 0 or self.send_window + increment > MAX_WINDOW:
            return False
        self.due_updates -= 1
        self.send_window += increment
        return True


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


cdef class Intake:
    """Handles whole requests in the turn that has read them, while the handler waits for some."""

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        """Return how many bytes were handled. The handler gets the rest."""
        return 0


cdef class CallStream(InboundStream):
    """The server side of an HTTP/2 stream, for everything that needs no task.

    Subclasses define `wake`, which wakes the waiting handler; `refuse_held` and `refuse_partial`, which end the call of
    a client that makes the server hold too much; and `response_headers`, the frame before the first answer.

    Attributes:
        send_window: how many bytes the client accepts.
        max_message: the maximum size of a request in bytes.
        needed: how many bytes the waiting handler needs, 0 while it does not wait.
        responding: whether the response has begun.
        mid_item: whether a task is sending a message.
        intake: an `Intake`, or a function that gets the requests and returns how many bytes it has handled.
    """

    cdef readonly Flow flow
    cdef readonly uint32_t id
    cdef public int64_t send_window
    cdef public size_t max_message
    cdef public int64_t needed
    cdef public bint responding
    cdef public bint mid_item
    cdef public object intake
    cdef int64_t full_window
    cdef int64_t owed
    cdef int64_t ahead  # waiting bytes whose window was already given back

    def __cinit__(self, Flow flow not None, uint32_t stream_id, *args, **kwargs):
        self.flow = flow
        self.id = stream_id

    def open_windows(self, int64_t send_window, int64_t receive_window) -> None:
        """Set the initial windows."""
        self.send_window = send_window
        self.receive_window = self.full_window = receive_window

    # -- receiving --

    cpdef on_data(self):
        """Count new DATA. Let `intake` handle it, or wake the handler if it waits for it."""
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
        """Let `intake` handle requests while the handler waits. Returns False if the handler has to do the rest."""
        cdef Whole found
        cdef size_t used
        cdef const uint8_t* data = self.inbound.data + self.start
        find_whole(data, self.inbound.length - self.start, self.max_message, &found)
        if found.end:
            if isinstance(self.intake, Intake):
                used = (<Intake> self.intake).take_in(data, found.end)
            else:
                used = self.intake(self.peek(found.end))
            self.take(used, used)
            self.consumed(used)
            if used < found.end:
                return False
        if found.flag or found.length > <int64_t> self.max_message:
            return False
        self.needed = GRPC_PREFIX + (found.length if found.length > 0 else 0)
        self.give_back_ahead()
        return True

    cpdef int consumed(self, int64_t size) except -1:
        """The handler has read so many bytes of requests."""
        cdef int64_t ahead = size if size < self.ahead else self.ahead
        self.flow.hold(-size)
        self.ahead -= ahead
        self.flow.partial_bytes -= ahead
        if size > ahead:
            self.give_back(size - ahead)
        return 0

    cpdef int give_back_ahead(self) except -1:
        """Give back the window of an incomplete message, so that the client can send the rest."""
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
        if not self.ended and self.owed * WORTH_AN_UPDATE >= self.full_window:
            self.receive_window += self.owed
            self.flow.writer.write_urgent(window_update(self.id, self.owed))
            self.owed = 0
        return 0

    def release(self) -> None:
        """Give back the window for bytes that the handler did not read."""
        cdef int64_t dropped, unread
        self.flow.partial_bytes -= self.ahead
        dropped = self.drop()
        unread = dropped - self.ahead
        self.flow.hold(-dropped)
        self.ahead = 0
        if unread:
            self.flow.give_back(unread)

    # -- sending --

    cdef int64_t free_room(self) noexcept:
        cdef int64_t room
        if self.finished or self.mid_item:
            return 0
        room = self.flow.send_room()
        if self.send_window < room:
            room = self.send_window
        return room if room < CHUNK_BYTES else CHUNK_BYTES

    @property
    def room(self) -> int:
        """Return how many bytes `send_at_once` accepts now."""
        return self.free_room()

    def send_at_once(self, bytes data not None) -> bool:
        """Send whole messages if windows and buffer have space for all of them. Otherwise return False without any
        effect: then use `send`. No other task may be sending."""
        return self.put_at_once(<const uint8_t*> PyBytes_AS_STRING(data), len(data))

    def flush(self) -> None:
        """Send what this turn has written to the connection, without waiting for the end of the turn."""
        self.flow.writer.flush()

    cdef bint put_at_once(self, const uint8_t* data, size_t size) except -1:
        cdef uint8_t header[FRAME_HEADER]
        cdef SendBuffer writer = self.flow.writer
        if <int64_t> size > self.free_room():
            return False
        self.send_window -= size
        self.flow.send_window -= size
        if not self.responding:
            writer.write(self.response_headers())
        if size <= self.flow.frame_size:
            put_frame_header(header, size, FRAME_DATA, 0, self.id)
            writer.send(header, FRAME_HEADER)
            writer.send(data, size)
        else:
            writer.write(cut_into_frames(self.id, data, size, self.flow.frame_size))
        self.flow.expect_updates(size, True)
        self.flow.answered = True
        return True
