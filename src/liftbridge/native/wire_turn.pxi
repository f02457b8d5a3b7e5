# Sends everything that a socket read has caused, without waking a task. Included by _wire.pyx.
#
# Waking a task takes twice as long as the system call that sends a message. So a reader handles its data in a `Turn`.
# The `Outgoing` of each socket collects what is written meanwhile, and sends it at the end of the turn, with one system
# call per socket. Tasks send the rest: what a socket does not accept immediately, writes outside of turns, and TLS.
#
# Invariants: a turn has no checkpoint. While a task has bytes for a socket, `queued` is above 0, and turns send nothing
# there. So the order is kept.

cdef extern from "<unistd.h>" nogil:
    ssize_t write_file "write"(int fd, const void* data, size_t size)
    ssize_t read_file "read"(int fd, void* data, size_t size)
    int close_file "close"(int fd)

cdef enum:
    TURN_BYTES = 262144

MAX_TURN_BYTES = TURN_BYTES
"""The maximum number of bytes that the end of a turn sends to one socket. A task sends the rest, so turns stay
short."""


cdef class Turn:
    """The turns of the readers of one event loop. `with turn:` is one turn."""

    cdef readonly bint is_open
    cdef list outgoing
    cdef dict last
    cdef dict calls
    cdef dict resting  # see `at_rest`
    cdef bint stored   # whether a publish call has stored a message directly in it
    cdef bint polled   # whether the poller has begun it
    cdef bint lingers  # see `linger`
    cdef uint8_t* buffer  # see `room`

    def __cinit__(self):
        self.outgoing = []
        self.last = {}
        self.calls = {}
        self.resting = {}

    def __dealloc__(self):
        free(self.buffer)

    cdef uint8_t* room(self, size_t size) except NULL:
        """Return a buffer that all readers use. Its content is valid until the end of the turn."""
        if self.buffer == NULL:
            self.buffer = <uint8_t*> malloc(size)
            if self.buffer == NULL:
                raise MemoryError
        return self.buffer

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
        cdef Outgoing each
        while self.last:
            last, self.last = self.last, {}
            for call in last:
                call()
        self.is_open = self.stored = False
        if self.outgoing:
            outgoing, self.outgoing = self.outgoing, []
            for each in outgoing:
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


cdef class Outgoing:
    """The bytes for one socket.

    Subclasses have a task that sends. `queue` gives it bytes, and `queue_first` gives it the rest of a partial write.
    `note_sent` is called after a turn has sent something, if somebody has set `awaited`.

    Attributes:
        queued: how many bytes the task still has to send. The subclass updates it.
        is_open: whether there is a connection.
        max_message: the maximum size of a message for the peer, in bytes.
        limit: how many bytes may wait before `has_room` returns False.
        closed_reason: what publishers are told while it is not open, or "".
    """

    cdef Turn turn
    cdef readonly bint is_open
    cdef public size_t max_message
    cdef public bytes closed_reason
    cdef public size_t limit
    cdef int fd          # -1 if only the task may send
    cdef public int64_t queued
    cdef public bint awaited
    cdef bint due        # whether the end of the turn will send
    cdef bytes only      # the first bytes of a turn, while there are no others
    cdef Bytes fresh     # all bytes of a turn after several writes

    def __cinit__(self, Turn turn not None, *args, **kwargs):
        self.turn = turn
        self.fd = -1
        bytes_init(&self.fresh)

    def __dealloc__(self):
        bytes_free(&self.fresh)

    def begin(self, int fd) -> None:
        """Set the socket, which is non-blocking, and to which turns may write. -1 if only the task may write."""
        self.is_open = True
        self.fd = fd

    def end(self) -> None:
        """Discard all bytes, and write no more. Call this before the socket is closed."""
        self.is_open = False
        self.fd = -1
        self.only = None
        self.fresh.length = 0

    @property
    def size(self) -> int:
        """Return how many bytes wait."""
        return self.queued + self.gathered()

    cdef inline size_t gathered(self) noexcept:
        return self.fresh.length if self.only is None else len(self.only)

    cpdef bint has_room(self) noexcept:
        """Return whether more may be written."""
        return self.is_open and self.queued + self.gathered() < self.limit

    cdef inline bint takes(self, size_t length) noexcept:
        """Return whether the end of the turn can send so many more bytes."""
        return (
            self.turn.is_open and self.fd >= 0 and self.queued == 0 and self.gathered() + length <= TURN_BYTES
        )

    cdef int gather(self, const uint8_t* data, size_t length) except -1:
        """Add bytes for the end of the turn. `takes` has returned True."""
        cdef bytes only
        if self.only is not None:
            only, self.only = self.only, None
            self.gather(<const uint8_t*> PyBytes_AS_STRING(only), len(only))
        if bytes_reserve(&self.fresh, length) < 0:
            raise MemoryError("no memory for what is to be sent")
        put(&self.fresh, data, length)
        self.note_due()
        return 0

    cdef void note_due(self):
        if not self.due:
            self.due = True
            self.turn.outgoing.append(self)

    def write(self, bytes data not None) -> None:
        """Send bytes after everything that waits."""
        if self.takes(len(data)):
            if self.only is None and self.fresh.length == 0:
                self.only = data
                self.note_due()
            else:
                self.gather(<const uint8_t*> PyBytes_AS_STRING(data), len(data))
            return
        if self.gathered():
            self.queue(self.take_gathered())
        self.queue(data)

    cdef int send(self, const uint8_t* data, size_t length) except -1:
        """As `write`, for bytes in C."""
        if self.takes(length):
            self.gather(data, length)
        else:
            self.write(PyBytes_FromStringAndSize(<char*> data, length))
        return 0

    cdef bytes take_gathered(self):
        cdef bytes taken
        if self.only is None:
            taken = bytes_take(&self.fresh)
        else:
            taken, self.only = self.only, None
        return taken

    cdef int flush(self) except -1:
        """Send the bytes at the end of the turn."""
        cdef const uint8_t* data = self.fresh.data
        cdef size_t length = self.gathered()
        cdef ssize_t sent
        cdef int fd = self.fd
        self.due = False
        if length == 0:
            return 0
        if self.only is not None:
            data = <const uint8_t*> PyBytes_AS_STRING(self.only)
        with nogil:
            sent = write_file(fd, data, length)
        if sent < 0:
            sent = 0  # the socket is full or broken, and the task handles that
        if <size_t> sent < length:
            self.queue_first(PyBytes_FromStringAndSize(<char*> data + sent, length - sent))
        self.only = None
        self.fresh.length = 0
        if self.fresh.capacity > KEPT_BUFFER:
            bytes_free(&self.fresh)
        if sent and self.awaited:
            self.note_sent()
        return 0

    def queue(self, bytes data) -> None:
        raise NotImplementedError

    def queue_first(self, bytes data) -> None:
        self.queue(data)

    def note_sent(self) -> None:
        raise NotImplementedError
