# The system calls and the TLS records of a connection. Included by _wire.pyx. `SocketConnection` in sockets.py is a
# `SocketCore`, and has everything that waits.
#
# Invariants:
# - Bytes are encrypted in the order in which they are sent, and only when they leave the send buffer.
# - A read decrypts every complete record, because the poller only knows about bytes that are still in the socket.
# - A failed write raises nothing. It shuts the socket down, so that the reader gets the rest and then the error.

cdef enum:
    MAX_READ_BYTES = 524288
    # The size of a read, unless the previous one has filled it. A busy peer gets less time before the others.
    SMALL_READ_BYTES = 65536
    TLS_RECORD_BYTES = 16384
    # The most that goes into a memory BIO at a time, because a BIO never shrinks.
    TLS_SLICE_BYTES = 65536
    # A read may also complete a record that the previous one has begun.
    PLAINTEXT_BYTES = MAX_READ_BYTES + 2 * TLS_RECORD_BYTES

cdef extern from "Python.h":
    object PyMemoryView_FromMemory(char* memory, Py_ssize_t size, int flags)
    Py_buffer* PyMemoryView_GET_BUFFER(object view)
    int PyBUF_READ


cdef class SocketCore:
    """Reads and writes a non-blocking socket, through TLS if there is a session.

    Subclasses define `wait_writable`, which has `on_writable` called when the socket has room; `schedule_turn`, which
    runs a turn soon to flush what a task has written; and `break_off`, which gets the error of a write.

    Attributes:
        output: the send buffer.
        session: the `ssl.SSLObject` after its handshake, or None. `tls_input` and `tls_output` are its memory BIOs.
        at_eof: whether the peer has sent everything, or reading has failed.
        error: the first error of the socket or the session, or None.
        max_read: the maximum size of a read in bytes.
    """

    cdef readonly int fd
    cdef readonly Turn turn
    cdef readonly SendBuffer output
    cdef public object session, tls_input, tls_output
    cdef readonly bint at_eof
    cdef public object error
    cdef public size_t max_read
    cdef bint read_was_full
    cdef Bytes unsent  # what the socket has refused; encrypted, so nothing can overtake it
    cdef size_t start  # of the rest of `unsent`

    def __init__(self, int fd, Turn turn not None):
        self.fd = fd
        self.turn = turn
        self.max_read = MAX_READ_BYTES // 2
        self.output = SendBuffer(turn)
        self.output.connection = self
        self.output.is_open = True

    def __dealloc__(self):
        bytes_free(&self.unsent)

    def replace_output(self, SendBuffer output not None) -> SendBuffer:
        """Continue with another send buffer, and return the old one. What was written to that is still sent here."""
        cdef SendBuffer old = self.output
        old.hand_over()
        old.count(-<int64_t> (self.unsent.length - self.start))
        old.connection = None
        old.notify()
        self.output, output.connection, output.is_open = output, self, self.error is None
        output.count(self.unsent.length - self.start)
        output.flush()
        return old

    def detach(self) -> None:
        """Discard all bytes and stop using the descriptor. Call this before the socket is closed."""
        self.fd = -1
        self.at_eof = True
        self.drop_unsent()
        self.output.connection = None
        self.output.close()

    # -- reading

    def read_once(self):
        """Read from the socket. Returns a view of the plaintext that is valid until the next read of any connection,
        or None if there is nothing to handle. The end of the stream and errors set `at_eof`."""
        cdef size_t offset = 0 if self.session is None else PLAINTEXT_BYTES
        cdef size_t most = min(self.max_read, MAX_READ_BYTES) if self.read_was_full else SMALL_READ_BYTES
        cdef ssize_t count = 0
        cdef uint8_t* target
        if self.turn.buffer is None:
            self.turn.buffer = memoryview(mmap(-1, PLAINTEXT_BYTES + MAX_READ_BYTES, flags=MAP_PRIVATE))
        buffer = self.turn.buffer
        target = <uint8_t*> PyMemoryView_GET_BUFFER(buffer).buf + offset
        if self.session is None or not self.tls_input.pending:  # otherwise records came with the handshake
            with nogil:
                count = read_file(self.fd, target, most)
            if count < 0 and (errno == EAGAIN or errno == EINTR):
                return None
            if count <= 0:
                self.end_input(OSError(errno, os.strerror(errno)) if count else None)
                return None
            self.read_was_full = count >= SMALL_READ_BYTES
        return buffer[:count] if self.session is None else self.decrypt(buffer, offset, offset + count)

    cdef object decrypt(self, buffer, size_t position, size_t end):
        """Decrypt the bytes of the buffer from `position` to `end` into its beginning."""
        cdef size_t size = 0, count
        while not self.at_eof:
            if not self.tls_input.pending:
                if position == end:
                    break
                position += <size_t> self.tls_input.write(buffer[position:min(position + TLS_SLICE_BYTES, end)])
            try:
                count = self.session.read(TLS_RECORD_BYTES, buffer[size:PLAINTEXT_BYTES])
            except SSLWantReadError:
                continue  # the session keeps the beginning of a record
            except OSError as error:
                self.end_input(error)
            else:
                size += count
                self.at_eof = count == 0  # close_notify
        # An alert, or the response to a key update. The reader is called even without data, to apply back-pressure.
        return buffer[:size] if self.send_tls_output() or size else None

    cdef void end_input(self, error):
        self.at_eof = True
        if self.error is None:
            self.error = error

    # -- writing

    cdef int send(self, const uint8_t* data, size_t length) except -1:
        """Send plaintext after everything that the connection has taken before."""
        cdef size_t done = 0
        if self.session is None:
            return self.transmit(data, length)
        while done < length and self.error is None:
            view = PyMemoryView_FromMemory(<char*> data + done, min(length - done, TLS_SLICE_BYTES), PyBUF_READ)
            try:
                done += <size_t> self.session.write(view)
            except OSError as error:
                self.break_off(error)
            self.send_tls_output()
        return 0

    cpdef bint send_tls_output(self) except -1:
        """Send the records that the session has produced. Returns whether there were any."""
        cdef bytes records = self.tls_output.read()
        self.transmit(<const uint8_t*> PyBytes_AS_STRING(records), len(records))
        return len(records) > 0

    cdef int transmit(self, const uint8_t* data, size_t length) except -1:
        """Write bytes to the socket, and keep what it does not accept."""
        cdef bint was_full = self.unsent.length > 0
        cdef size_t sent = 0 if was_full or not length else self.write_socket(data, length)
        if sent < length:
            if bytes_reserve(&self.unsent, length - sent) < 0:
                raise MemoryError("no memory for the send buffer")
            put(&self.unsent, data + sent, length - sent)
            self.output.count(length - sent)
            if not was_full:
                self.wait_writable()
        return 0

    def on_writable(self) -> None:
        """Continue to write, because the socket has room again."""
        cdef size_t left = self.unsent.length - self.start
        cdef size_t sent = self.write_socket(self.unsent.data + self.start, left) if left else 0
        if sent == left:
            self.drop_unsent()
            self.output.hand_over()
            return
        self.start += sent
        self.output.count(-<int64_t> sent)
        if self.start > left - sent:  # urgent writes could keep it from ever becoming empty
            memmove(self.unsent.data, self.unsent.data + self.start, left - sent)
            self.start, self.unsent.length = 0, left - sent
        self.wait_writable()
        self.output.notify()

    cdef ssize_t write_socket(self, const uint8_t* data, size_t length) except -1:
        """Return how many bytes the socket has accepted. A broken one discards them all."""
        cdef ssize_t sent
        with nogil:
            sent = write_file(self.fd, data, length)
        if sent >= 0:
            return sent
        if errno == EAGAIN or errno == EINTR:
            return 0
        self.break_off(OSError(errno, os.strerror(errno)))
        return length

    cdef void drop_unsent(self) noexcept:
        self.output.count(-<int64_t> (self.unsent.length - self.start))
        self.start = 0
        bytes_free(&self.unsent)
