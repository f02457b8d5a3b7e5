# The system calls and TLS records of a connection. The subclass `SocketConnection` (net/sockets.py) adds the async API.
#
# Invariants:
# - Bytes are encrypted in the order in which they are sent, and only when they leave the send buffer.
# - A read decrypts every complete record, because the poller only knows about bytes that are still in the socket.
# - A failed write does not raise. It shuts the socket down, so the reader gets the remaining input and then the error.
#
# Uses: bytes, read_cycle

cdef enum:
    MAX_READ_BYTES = 524288
    # The usual read size, which limits how long one busy peer delays the others. A read is larger only if the previous
    # one returned at least this many bytes.
    SMALL_READ_BYTES = 65536
    TLS_RECORD_BYTES = 16384
    # The maximum number of bytes written to a memory BIO at a time, because a BIO never shrinks.
    TLS_SLICE_BYTES = 65536
    # The space for decrypted data. It is larger than one read, because a read may also complete a TLS record that began
    # in the previous one.
    PLAINTEXT_BYTES = MAX_READ_BYTES + 2 * TLS_RECORD_BYTES


cdef class SocketConnectionBase:
    """The synchronous reading and writing of a non-blocking socket, with optional TLS.

    `SocketConnection` (net/sockets.py) adds what needs Trio: the handshake, waiting and closing.
    """

    def __init__(self, int fd, ReadCycle read_cycle not None):
        self.fd = fd
        self.read_cycle = read_cycle
        self.output = SendBuffer(read_cycle)
        self.output.connection = self
        self.output.is_open = True

    def __dealloc__(self):
        bytes_free(&self.unsent)

    def replace_output(self, SendBuffer output not None) -> SendBuffer:
        """Switch to another send buffer and return the old one, whose queued bytes this connection still sends."""
        cdef SendBuffer old = self.output
        old.hand_over()
        old.count(-<int64_t> (self.unsent.length - self.start))
        old.connection = None
        old.notify()
        self.output = output
        output.connection = self
        output.is_open = self.error is None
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
        cdef size_t most = MAX_READ_BYTES if self.read_was_full else SMALL_READ_BYTES
        cdef ssize_t count = 0
        cdef uint8_t* target
        if self.read_cycle.buffer is None:
            self.read_cycle.buffer = memoryview(mmap(-1, PLAINTEXT_BYTES + MAX_READ_BYTES, flags=MAP_PRIVATE))
        buffer = self.read_cycle.buffer
        target = <uint8_t*> PyMemoryView_GET_BUFFER(buffer).buf + offset
        if self.session is None or not self.tls_input.pending:  # first decrypt TLS data left from the handshake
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
        """Decrypt `buffer[position:end]`, and write the plaintext to the start of `buffer`."""
        cdef size_t size = 0, count
        while not self.at_eof:
            if not self.tls_input.pending:
                if position == end:
                    break
                position += <size_t> self.tls_input.write(buffer[position:min(position + TLS_SLICE_BYTES, end)])
            try:
                count = self.session.read(TLS_RECORD_BYTES, buffer[size:PLAINTEXT_BYTES])
            except SSLWantReadError:
                continue  # the TLS record is incomplete; the session buffers it
            except OSError as error:
                self.end_input(error)
            else:
                size += count
                self.at_eof = count == 0  # close_notify
        # Reading may make TLS send an alert or a key update. In that case, return an empty view rather than None, so
        # that the caller runs and can stop reading if the send buffer is full.
        return buffer[:size] if self.send_tls_output() or size else None

    cdef void end_input(self, error):
        self.at_eof = True
        if self.error is None:
            self.error = error

    # -- writing

    cdef int send(self, const uint8_t* data, size_t length) except -1:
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

    cdef int send_parts(self, const iovec* parts, int count) except -1:
        cdef ssize_t written = 0
        cdef size_t sent, skipped
        cdef int i
        if not self.unsent.length:
            with nogil:
                written = writev(self.fd, parts, count)
        sent = max(written, 0)  # `transmit` keeps the rest, and handles a broken connection
        for i in range(count):
            skipped = min(sent, parts[i].iov_len)
            sent -= skipped
            self.transmit(<const uint8_t*> parts[i].iov_base + skipped, parts[i].iov_len - skipped)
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
        if self.start > left - sent:  # compact the buffer, because urgent writes could keep it from ever draining
            memmove(self.unsent.data, self.unsent.data + self.start, left - sent)
            self.start = 0
            self.unsent.length = left - sent
        self.wait_writable()
        self.output.notify()

    cdef ssize_t write_socket(self, const uint8_t* data, size_t length) except -1:
        """Return how many bytes the socket accepted. After a write error, all bytes count as accepted."""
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

    # -- for the subclass to define

    def wait_writable(self):
        """Arrange a call of `on_writable` when the socket has room."""
        raise NotImplementedError

    def schedule_read_cycle(self):
        """Schedule a read cycle, which flushes what a task has written."""
        raise NotImplementedError

    def break_off(self, error):
        """Handle a write error."""
        raise NotImplementedError


@cython.final
cdef class SocketReader:
    """Passes each read of a connection to `on_data`, until that returns False. The poller calls `on_readable`."""

    cdef SocketConnectionBase connection
    cdef object on_data
    cdef readonly bint wants_more  # the last result of `on_data`

    def __init__(self, SocketConnectionBase connection not None, on_data):
        self.connection = connection
        self.on_data = on_data
        self.wants_more = True

    def on_readable(self) -> bool:
        if (data := self.connection.read_once()) is not None:
            self.wants_more = self.on_data(data)
        return self.wants_more and not self.connection.at_eof
