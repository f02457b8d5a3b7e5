cdef class InlineRequestHandler:
    # Internal to this part:
    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1


cdef class GrpcCallStream(InboundHttp2Stream):
    cdef readonly ConnectionFlowControl flow
    cdef readonly uint32_t id
    cdef public int64_t send_window  # how many bytes the client accepts
    cdef public size_t max_message  # the maximum size of a request in bytes
    cdef public int64_t needed  # how many bytes the waiting handler needs, 0 while it does not wait
    cdef public bint responding  # whether the response has begun
    cdef public bint mid_message  # whether a task has sent only part of a message
    # An `InlineRequestHandler`, or a function that gets the requests and returns how many bytes it has handled.
    cdef public object intake
    cdef int64_t full_window
    cdef int64_t extra_window  # the part of `full_window` that it has gained
    cdef int64_t owed
    cdef int64_t ahead  # waiting bytes whose window was already given back
    cdef int64_t kept  # see `keep`

    cpdef on_data(self)
    cpdef int consumed(self, int64_t size) except -1
    cpdef bint keep(self, int64_t size) noexcept
    cpdef int give_back_ahead(self) except -1
    cdef bint put_at_once(self, const uint8_t* data, size_t size) except -1

    # Internal to this part:
    cdef bint take_in(self) except -1
    cdef int remove_consumed(self, int64_t size) except -1
    cdef void resize_window(self, int64_t change) noexcept
    cdef int give_back(self, int64_t size) except -1
    cdef int put_frames(self, const uint8_t* data, size_t size) except -1
    cdef int64_t free_room(self) noexcept
