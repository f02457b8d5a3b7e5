# Read cycles, and the send buffers that are flushed at their end. Included by _wire.pyx.
#
# Waking a task takes twice as long as the system call that sends a message. So a reader handles its data in a `Turn`,
# one read cycle. The `SendBuffer` of each socket collects what is written meanwhile, and is flushed at the end of the
# turn with one system call.
#
# Invariant: a turn has no checkpoint.

cdef extern from "<unistd.h>" nogil:
    ssize_t write_file "write"(int fd, const void* data, size_t size)
    ssize_t read_file "read"(int fd, void* data, size_t size)
    int close_file "close"(int fd)

cdef enum:
    # From this size on, a system call is cheaper than a copy into the send buffer.
    DIRECT_WRITE_BYTES = 32768


cdef class Turn:
    """The turns of the readers of one event loop. `with turn:` is one turn."""

    cdef readonly bint is_open
    cdef list outgoing  # the send buffers to flush
    cdef dict last
    cdef dict calls
    cdef dict resting  # see `at_rest`
    cdef bint stored   # whether a publish call has stored a message directly in it
    cdef bint polled   # whether the poller has begun it
    cdef bint lingers  # see `linger`
    cdef object buffer  # into which all connections read; a memoryview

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
        """Begin a turn."""
        assert not self.is_open, "turns do not nest: nothing in a turn waits"
        self.is_open = True
        return 0

    cpdef int end(self) except -1:
        """Send everything that was written in this turn."""
        cdef SendBuffer each
        while self.last:
            last, self.last = self.last, {}
            for call in last:
                call()
        self.is_open = self.stored = False
        if self.outgoing:
            outgoing, self.outgoing = self.outgoing, []
            for each in outgoing:
                each.due = False
                each.flush()
        if self.calls:
            calls, self.calls = self.calls, {}
            for call in calls:
                call()
        return 0

    def before_end(self, call) -> bool:
        """Call `call` once before the turn ends, so that its writes are sent, too. Returns False outside of turns.

        `call` must not raise.
        """
        if self.is_open:
            self.last[call] = None
        return self.is_open

    def later(self, call) -> bool:
        """Call `call` once after everything was sent at the end of the turn. Returns False outside of turns.

        `call` must not raise.
        """
        if self.is_open:
            self.calls[call] = None
        return self.is_open

    def linger(self) -> None:
        """Another server is about to send something. If the poller has begun this turn, it waits longer."""
        self.lingers = True

    cpdef int at_rest(self, call) except -1:
        """Call `call` once in a turn of its own, when the poller waits for a sync or returns to Trio. So it handles
        what many turns have gathered. Without the poller, it is called before this turn ends; outside of turns at once.

        `call` must not raise.
        """
        if self.polled:
            self.resting[call] = None
        elif not self.before_end(call):
            call()
        return 0

    cdef int rest(self) except -1:
        """The poller has nothing else to do."""
        self.last, self.resting = self.resting, {}
        self.begin()
        return self.end()


cdef class SendBuffer:
    """The bytes that wait for one connection.

    Writing never blocks or fails: the writers limit the size, with `has_room` or flow control. A buffer can outlive
    its connection and continue on another one, as that of a NATS connection does.

    Attributes:
        queued: how many bytes the socket has not accepted yet, here and in the connection.
        is_open: whether writers may use it. Without a connection, their bytes wait for the next one.
        max_message: the maximum size of a message for the peer, in bytes.
        limit: how many bytes may wait before `has_room` returns False.
        closed_reason: what publishers are told while it is not open, or "".
    """

    cdef Turn turn
    cdef SocketCore connection
    cdef Account account  # also counts `queued`, if it is set
    cdef Bytes data
    cdef bint due         # whether the end of the turn will flush it
    cdef dict waiters
    cdef readonly int64_t queued
    cdef public bint is_open
    cdef public size_t max_message
    cdef public size_t limit
    cdef public bytes closed_reason

    def __cinit__(self, Turn turn not None, *args, **kwargs):
        self.turn = turn
        self.waiters = {}

    def __dealloc__(self):
        bytes_free(&self.data)

    cpdef bint has_room(self) noexcept:
        """Return whether more may be written."""
        return self.is_open and <size_t> self.queued < self.limit

    cpdef int write(self, bytes data) except -1:
        """Send bytes after everything that waits."""
        return self.send(<const uint8_t*> PyBytes_AS_STRING(data), len(data))

    def write_urgent(self, bytes data not None) -> None:
        """Send bytes before those that wait here for a full socket. They never interrupt an earlier write."""
        if self.connection is not None and self.connection.unsent.length:
            self.connection.send(<const uint8_t*> PyBytes_AS_STRING(data), len(data))
        else:
            self.write(data)

    cdef int send(self, const uint8_t* data, size_t length) except -1:
        """As `write`, for bytes in C."""
        if length >= DIRECT_WRITE_BYTES and self.connection is not None:
            self.flush()
            if not self.connection.unsent.length:
                return self.connection.send(data, length)
        if bytes_reserve(&self.data, length) < 0:
            raise MemoryError("no memory for the send buffer")
        put(&self.data, data, length)
        self.count(length)
        if not self.due and self.connection is not None:
            if not self.turn.is_open and not self.turn.outgoing:
                self.connection.schedule_turn()
            self.due = True
            self.turn.outgoing.append(self)
        return 0

    cpdef int flush(self) except -1:
        """Send the bytes now, unless the socket is full."""
        if self.connection is not None and not self.connection.unsent.length:
            self.hand_over()
        return 0

    cdef int hand_over(self) except -1:
        """Give all bytes to the connection."""
        cdef size_t length = self.data.length
        if length:
            self.data.length = 0
            self.count(-<int64_t> length)
            self.connection.send(self.data.data, length)
            if self.data.capacity > KEPT_BUFFER:
                bytes_free(&self.data)
        return self.notify()

    def take(self) -> bytes:
        """Remove and return the bytes that no connection has taken."""
        self.count(-<int64_t> self.data.length)
        return bytes_take(&self.data)

    def close(self) -> None:
        """Discard the bytes, and wake those who wait for room."""
        self.is_open = False
        self.take()
        self.notify()

    def when_sent(self, call) -> None:
        """Call `call` once, when fewer bytes wait or the buffer is closed. It must neither raise nor write."""
        self.waiters[call] = None

    cdef int notify(self) except -1:
        if self.waiters:
            waiters, self.waiters = self.waiters, {}
            for call in waiters:
                call()
        return 0

    cdef inline void count(self, int64_t change) noexcept:
        self.queued += change
        if self.account is not None:
            self.account.unsent += change

    cdef void charge(self, Account account) noexcept:
        """Count the waiting bytes on this account from now on."""
        cdef int64_t queued = self.queued
        self.count(-queued)
        self.account = account
        self.count(queued)
