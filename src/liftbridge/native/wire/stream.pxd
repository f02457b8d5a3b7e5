ctypedef object MessageCompressor  # liftbridge.net.rpc.compression.MessageCompressor
ctypedef object MessageCodec  # liftbridge.protocol.grpc_compression.MessageCodec


cdef class InlineRequestHandler:
    # Internal to this part:
    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1


cdef class Http2MessageStreamBase(InboundHttp2Stream):
    cdef readonly ConnectionFlowControl flow
    cdef readonly uint32_t id
    cdef public size_t max_message  # the maximum size of a request in bytes
    cdef public int64_t needed  # how many bytes the waiting handler needs, 0 while it does not wait
    cdef public bint responding  # whether the response has begun
    cdef public bint mid_message  # whether a task has sent only part of a message
    # An `InlineRequestHandler`, or a function that gets the requests and returns how many bytes it has handled.
    cdef public object inline_handler
    cdef public MessageCompressor compressor  # None if the caller has not asked for one
    cdef public MessageCodec request_codec  # None if there must be no compressed requests
    cdef int64_t full_window
    cdef int64_t extra_window  # the part of `full_window` that it has gained
    cdef readonly int64_t wanted  # the size of the reservation for which the call waits, or 0
    cdef public bint is_stalled  # set by the owner, and reset whenever the handler reads a request
    cdef int64_t reserved  # bytes for the next request
    cdef int64_t kept  # bytes of the requests that the handler is working on
    cdef readonly int64_t held  # this and the next are the call's parts of those in `RequestBudgetBase`
    cdef readonly int64_t granted

    cpdef on_data(self)
    cdef int shift_window(self, int64_t change) except -1
    cpdef bint reserve(self, int64_t size) except -1
    cpdef int grant(self) except -1
    cpdef int replenish(self) except -1
    cdef bint put_at_once(self, const uint8_t* data, size_t size) except -1

    # Internal to this part:
    cdef bint take_in(self) except -1
    cdef Py_ssize_t offer(self, const uint8_t* data, size_t size) except -1
    cdef Py_ssize_t offer_compressed(self, size_t length) except -1
    cdef int end_reservation(self) except -1
    cdef int update_charge(self) except -1
    cdef void resize_window(self, int64_t change) noexcept
    cdef int put_frames(self, const uint8_t* data, size_t size) except -1
    cdef int64_t free_room(self) noexcept
