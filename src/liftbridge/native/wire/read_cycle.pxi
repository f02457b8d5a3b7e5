# Read cycles, the send buffers that are flushed at their end, and the server-wide limit on buffered bytes.
#
# Waking a task takes twice as long as the system call that sends a message. A reader therefore handles its data inline,
# in a read cycle (`ReadCycle`). The `SendBuffer` of each socket collects what is written during the cycle, and is
# flushed with one system call when the cycle ends.
#
# Invariants:
# - A read cycle contains no Trio checkpoint.
# - An exception at the end of a cycle is reported, and the remaining callbacks and flushes still run.
#
# Uses: bytes, socket

cdef enum:
    MIN_SHARE_BYTES = 65536  # the bytes of responses that a connection may always buffer


cdef int call_contained(call) except -1:
    try:
        call()
    except Exception as error:
        report_callback_failure(error)
    return 0


cdef int report_callback_failure(error) except -1:
    # That module imports Trio, which not every user of this extension needs.
    from liftbridge.util.containment import report_failure

    report_failure("callback", None, error)
    return 0


cdef class ReadCycle:
    """The handling of one socket read, with writes deferred to its end.

    All readers of an event loop share one instance, and each `with` block is one read cycle.
    """

    def __cinit__(self):
        self.outgoing = []
        self.last = {}
        self.calls = {}
        self.resting = {}

    def __enter__(self) -> None:
        self.begin()

    def __exit__(self, kind, error, trace) -> None:
        self.end()

    cpdef int begin(self) except -1:
        assert not self.is_open, "a read cycle is already open; code inside a read cycle must not await"
        self.is_open = True
        return 0

    cpdef int end(self) except -1:
        """End the read cycle: run its callbacks and flush the send buffers."""
        cdef SendBuffer output
        while self.last:
            last = self.last
            self.last = {}
            for call in last:
                call_contained(call)
        self.is_open = self.stored = False
        if self.outgoing:
            outgoing = self.outgoing
            self.outgoing = []
            for output in outgoing:
                output.due = False
                try:
                    output.flush()
                except Exception as error:
                    report_callback_failure(error)
        if self.calls:
            calls = self.calls
            self.calls = {}
            for call in calls:
                call_contained(call)
        return 0

    def before_end(self, call) -> bool:
        """Schedule `call` to run once before the send buffers are flushed. Returns False outside a read cycle.

        `call` must not raise.
        """
        if self.is_open:
            self.last[call] = None
        return self.is_open

    def later(self, call) -> bool:
        """Schedule `call` to run once after the send buffers are flushed. Returns False outside a read cycle.

        `call` must not raise.
        """
        if self.is_open:
            self.calls[call] = None
        return self.is_open

    cpdef int when_idle(self, call) except -1:
        """Schedule `call` to run once, in its own read cycle, when the poller waits for a sync or returns to Trio.

        One call can then handle the work of many read cycles. If the poller did not begin the current cycle, `call`
        runs before the cycle ends; outside a cycle it runs immediately.

        `call` must not raise.
        """
        if self.polled:
            self.resting[call] = None
        elif not self.before_end(call):
            call()
        return 0

    cdef int rest(self) except -1:
        self.last = self.resting
        self.resting = {}
        self.begin()
        return self.end()


cdef class SendBuffer:
    """The outgoing bytes of one connection.

    Writing never blocks or fails: writers must limit the buffer's size themselves, with `has_room` or flow control. A
    buffer can outlive its connection: after a reconnect to NATS, it continues on the new connection.
    """

    def __cinit__(self, ReadCycle read_cycle not None, *args, **kwargs):
        self.read_cycle = read_cycle
        self.waiters = {}

    def __dealloc__(self):
        bytes_free(&self.data)

    cpdef bint has_room(self) noexcept:
        """Return whether more may be written."""
        return self.is_open and <size_t> self.queued < self.limit

    cpdef int write(self, bytes data) except -1:
        """Queue bytes for sending."""
        return self.send(<const uint8_t*> PyBytes_AS_STRING(data), len(data))

    def write_urgent(self, bytes data not None) -> None:
        """Send `data` ahead of the bytes queued here while the socket is full. It never splits an earlier write."""
        if self.connection is not None and self.connection.unsent.length:
            self.connection.send(<const uint8_t*> PyBytes_AS_STRING(data), len(data))
        else:
            self.write(data)

    cdef int send(self, const uint8_t* data, size_t length) except -1:
        if length >= DIRECT_WRITE_BYTES and self.connection is not None and not self.connection.unsent.length:
            # The queued bytes may end with the frame header for `data`. Pass both to the connection, even if the socket
            # fills up, so that `write_urgent` cannot insert bytes between the header and `data`.
            self.hand_over()
            return self.connection.send(data, length)
        if bytes_reserve(&self.data, length) < 0:
            raise MemoryError("no memory for the send buffer")
        put(&self.data, data, length)
        self.count(length)
        if not self.due and self.connection is not None:
            if not self.read_cycle.is_open and not self.read_cycle.outgoing:
                self.connection.schedule_read_cycle()
            self.due = True
            self.read_cycle.outgoing.append(self)
        return 0

    cpdef int flush(self) except -1:
        """Send the bytes now, unless the socket is full."""
        if self.connection is not None and not self.connection.unsent.length:
            self.hand_over()
        return 0

    cdef int hand_over(self) except -1:
        cdef size_t length = self.data.length
        if length and self.connection is not None:
            self.data.length = 0
            self.count(-<int64_t> length)
            self.connection.send(self.data.data, length)
            if self.data.capacity > IDLE_BUFFER_BYTES:
                bytes_free(&self.data)
        return self.notify()

    def take(self) -> bytes:
        """Remove and return the queued bytes that have not been passed to a connection yet."""
        self.count(-<int64_t> self.data.length)
        return bytes_take(&self.data)

    def close(self) -> None:
        """Discard the queued bytes, and run the callbacks of `when_sent`."""
        self.is_open = False
        self.take()
        self.notify()

    def when_sent(self, call) -> None:
        """Schedule `call` to run once when the queue shrinks or the buffer closes. It must not raise or write."""
        self.waiters[call] = None

    cdef int notify(self) except -1:
        if self.waiters:
            waiters = self.waiters
            self.waiters = {}
            for call in waiters:
                call()
        return 0

    cdef inline void count(self, int64_t change) noexcept:
        self.queued += change
        if self.account is not None:
            self.account.unsent += change

    cdef void charge(self, RequestBudgetBase account) noexcept:
        cdef int64_t queued = self.queued
        self.count(-queued)
        self.account = account
        self.count(queued)


cdef class RequestBudgetBase:
    """The request and response bytes that all connections of a server buffer, and the limits on them.

    Responses stay below their limit plus MIN_SHARE_BYTES per connection. Requests stay below theirs because clients get
    windows only out of it. The rules depend on the share of `max_held` that is held or promised as windows:

        up to 3/8    windows grow
        above 1/2    connections become narrow (http2.pxi), so that each large request needs a reservation
        above 3/4    reservations wait (stream.pxi); the rest is for what handlers make of their requests

    `RequestBudget` (net/rpc/request_budget.py) has the calls that wait.
    """

    def __init__(self, int64_t max_held, int64_t max_unsent, int64_t write_buffer):
        self.max_held = max_held
        self.max_unsent = max_unsent
        self.write_buffer = write_buffer

    cdef int64_t window_room(self) noexcept:
        return max(self.max_held // 8 * 3 - self.held - self.extra_window, 0)

    cdef bint is_short(self) noexcept:
        return self.held + self.extra_window > self.max_held // 2

    cpdef bint has_room(self, int64_t size) noexcept:
        """Return whether `size` more bytes may be reserved. One request at a time always may, however large it is."""
        return not self.granted or self.held + self.extra_window + size <= self.max_held // 4 * 3

    cpdef enqueue(self, stream):
        """Let a call wait for its reservation."""
        raise NotImplementedError

    cpdef dequeue(self, stream):
        """Remove a call that no longer needs its reservation."""
        raise NotImplementedError

    cpdef serve_waiters(self):
        """Grant the reservations for which there is room."""
        raise NotImplementedError

    cpdef on_shortage(self):
        """Note that a connection gets a smaller window than it could use."""

    cpdef int64_t write_room(self, int64_t unsent) noexcept:
        """Return how many more response bytes a connection may buffer if it has `unsent` bytes already."""
        cdef int64_t room = max(self.max_unsent - self.unsent, MIN_SHARE_BYTES - unsent)
        return min(room, self.write_buffer - unsent)
