from posix.uio cimport iovec, writev

ctypedef object TlsSession  # ssl.SSLObject
ctypedef object TlsBuffer  # ssl.MemoryBIO


cdef class SocketConnectionBase:
    cdef readonly int fd
    cdef readonly ReadCycle read_cycle
    cdef readonly SendBuffer output
    cdef public TlsSession session  # None without TLS, and until the handshake has ended
    cdef public TlsBuffer tls_input, tls_output
    cdef readonly bint at_eof  # whether the peer has sent everything, or reading has failed
    cdef public object error  # the first error of the socket or the session, or None
    cdef bint read_was_full
    cdef ByteBuffer unsent  # bytes that the socket has not accepted; already encrypted, so their order is fixed
    cdef size_t start  # the position in `unsent` of the first byte still to send

    # Encrypt and send bytes, after all bytes that were passed to the connection earlier.
    cdef int send(self, const uint8_t* data, size_t length) except -1
    # Like `send` for each part, with one system call. Only without TLS.
    cdef int send_parts(self, const iovec* parts, int count) except -1
    cpdef bint send_tls_output(self) except -1

    # Internal to this part:
    cdef object decrypt(self, buffer, size_t position, size_t end)
    cdef void end_input(self, error)
    cdef int transmit(self, const uint8_t* data, size_t length) except -1
    cdef ssize_t write_socket(self, const uint8_t* data, size_t length) except -1
    cdef void drop_unsent(self) noexcept
