cdef enum:
    # At this size and above, a system call is cheaper than a copy into the send buffer.
    DIRECT_WRITE_BYTES = 32768
    # A send buffer of this size is flushed before the read cycle ends. A burst of commits would otherwise fill it, and
    # leave the rest to the readers' tasks.
    EARLY_FLUSH_BYTES = 131072


cdef class ReadCycle:
    cdef readonly bint is_open
    cdef list outgoing  # the send buffers to flush
    cdef dict last  # the callbacks of `before_end`
    cdef dict calls  # the callbacks of `later`
    cdef dict resting  # the callbacks of `when_idle`
    cdef public bint stored  # whether a publish call has used the direct path in this cycle
    cdef bint polled  # whether the poller began this cycle
    cdef object buffer  # a memoryview of the receive buffer that all connections share

    cpdef int begin(self) except -1
    cpdef int end(self) except -1
    cpdef int when_idle(self, call) except -1
    # Run the callbacks of `when_idle`. The poller calls this when it is idle.
    cdef int rest(self) except -1


cdef class SendBuffer:
    cdef ReadCycle read_cycle
    cdef SocketConnectionBase connection
    cdef RequestBudgetBase account  # the account to which the `queued` bytes are charged, or None
    cdef ByteBuffer data
    cdef bint due  # whether the end of the read cycle will flush this buffer
    cdef dict waiters
    cdef readonly int64_t queued  # how many bytes the socket has not accepted yet, here and in the connection
    cdef public bint is_open  # whether writers may use the buffer; without a connection, bytes wait for the next one
    cdef public size_t max_message  # the maximum size of a message for the peer, in bytes
    cdef public size_t limit  # how many bytes may be queued before `has_room` returns False
    cdef public bytes closed_reason  # if set, publishers get PUBLISH_AGAIN with this text while the buffer is closed

    cpdef bint has_room(self) noexcept
    cpdef int write(self, bytes data) except -1
    # Queue bytes for sending, like `write`.
    cdef int send(self, const uint8_t* data, size_t length) except -1
    cpdef int flush(self) except -1
    # Pass all queued bytes to the connection.
    cdef int hand_over(self) except -1
    cdef int notify(self) except -1
    cdef inline void count(self, int64_t change) noexcept
    # Count the queued bytes in `account` from now on.
    cdef void charge(self, RequestBudgetBase account) noexcept


cdef class RequestBudgetBase:
    cdef public int64_t held  # bytes of requests
    cdef public int64_t unsent  # bytes of responses
    cdef readonly int64_t extra_window  # bytes that clients may still send without asking: the sum of funded windows
    cdef int64_t call_windows  # the part of `extra_window` by which the windows of calls have grown
    cdef int64_t wide_connections
    cdef int64_t granted  # the part of `held` that handlers have reserved, or are working on
    cdef public bint has_granted  # set by each reservation; the owner resets it
    cdef public bint has_waiters  # whether calls wait for a reservation
    cdef public bint is_watched  # whether `on_shortage` need not be called
    cdef int64_t max_held
    cdef int64_t max_unsent
    cdef int64_t write_buffer

    # Return by how many bytes windows may grow.
    cdef int64_t window_room(self) noexcept
    # Return whether wide connections have to become narrow.
    cdef bint is_short(self) noexcept
    cpdef bint has_room(self, int64_t size) noexcept
    cpdef enqueue(self, stream)
    cpdef dequeue(self, stream)
    cpdef serve_waiters(self)
    cpdef on_shortage(self)
    cpdef int64_t write_room(self, int64_t unsent) noexcept


cdef int call_contained(call) except -1
