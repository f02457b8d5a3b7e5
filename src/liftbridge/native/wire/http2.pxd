cdef enum:
    FRAME_HEADER = 9
    FRAME_DATA = 0
    # A WINDOW_UPDATE is sent when at least a quarter of the window has been consumed.
    WINDOW_UPDATE_DIVISOR = 4
    # The window of a call on a narrow connection. So many bytes of requests belong to the fixed cost of a call, and no
    # budget counts them.
    CALL_BYTES = 16384

cdef void put_frame_header(
    uint8_t* out, size_t length, uint8_t kind, uint8_t flags, uint32_t stream_id,
) noexcept
cdef bytes window_update(uint32_t stream_id, int64_t increment)
cdef bytes cut_into_frames(uint32_t stream_id, const uint8_t* data, size_t size, size_t max_frame_size)


cdef class InboundHttp2Stream:
    cdef public bint ended  # whether the client has ended its side of the stream
    cdef public bint finished  # whether the handler has stopped reading
    cdef public int64_t receive_window  # how many bytes the client may send
    cdef public int64_t send_window  # how many bytes the client accepts
    cdef ByteBuffer inbound
    cdef size_t start
    cdef size_t fresh  # bytes received since the last `on_data`
    cdef bint touched

    cpdef on_data(self)
    # Apply a change of the connection's SETTINGS_INITIAL_WINDOW_SIZE.
    cdef int shift_window(self, int64_t change) except -1

    # Internal to this part:
    cdef int append(self, const uint8_t* data, size_t size) except -1
    cdef int move_to_smaller_buffer(self) except -1


cdef class Http2FrameReader:
    cdef dict streams
    cdef ConnectionFlowControl flow
    cdef size_t max_frame_size
    cdef object too_long
    cdef ByteBuffer rest  # the incomplete frame at the end of the previous read
    cdef object received  # a memoryview of the last read
    cdef size_t taken  # how many of its bytes were moved to `rest`
    cdef const uint8_t* p  # the bytes being parsed: `rest` or `received`
    cdef size_t size
    cdef size_t position
    cdef list touched
    cdef public int64_t window  # how many bytes the client may send on the connection
    cdef public bint in_header_block  # set by the owner while only CONTINUATION frames may follow
    cdef readonly bint progress  # whether the last call of `frames` has completed a frame
    # If set, called with the stream id, header block and message of a unary request that arrived as one HEADERS and one
    # DATA frame. It must handle the HEADERS, and returns whether it handled the DATA too.
    cdef public object on_whole_call

    # Internal to this part:
    cdef int fill_rest(self, size_t length) except -1
    cdef inline bint has_header(self) noexcept
    cdef bint take_whole_call(self, const uint8_t* headers, size_t block_length, uint32_t stream_id) except -1
    cdef int put_data(self, InboundHttp2Stream stream, uint8_t flags, const uint8_t* data, size_t length) except -1
    cdef int notify_streams(self) except -1
    cdef int keep_rest(self) except -1


cdef class ConnectionFlowControl:
    cdef readonly SendBuffer writer
    cdef Http2FrameReader reader
    cdef readonly RequestBudgetBase account
    cdef public int64_t send_window  # how many bytes the client accepts
    cdef public int64_t max_queued  # a limit of the send buffer besides that of the account
    cdef readonly int64_t sent  # bytes of DATA so far
    cdef public size_t frame_size  # the maximum size of a frame for the client
    cdef readonly int64_t held  # bytes of requests that are unread, being handled, or waiting for acks
    cdef int64_t granted  # see `RequestBudgetBase`
    cdef readonly int64_t partial_bytes  # bytes that are reserved for requests which no handler has taken yet
    cdef public int64_t max_partial_bytes
    cdef public int64_t progress  # bytes that were reserved or have filled a reservation; the owner resets it
    cdef public bint has_used_window  # set whenever the window of a wide connection is renewed; the owner resets it
    cdef readonly int64_t stream_window  # the receive window of a new call
    cdef int64_t extra_window  # by how much the receive windows of its calls have grown
    cdef int64_t max_window
    cdef public int64_t due_updates  # how many window updates the client may send before they count as a flood
    cdef public bint answered  # set whenever a frame of a call is sent; the owner resets it
    cdef bint due_ping  # whether DATA was sent since the last PING
    cdef bint probe_waits  # whether the answer to a bandwidth probe is delayed
    cdef int64_t sent_since_probe  # bytes of DATA since the last answer to a probe
    cdef object on_probe_delayed
    cdef int64_t full_window  # the receive window after its last renewal
    cdef int64_t funded  # the part of the account's `extra_window` that is for the connection's own window
    cdef int64_t wide_window  # `stream_window` while the connection is wide
    cdef bint is_wide
    cdef int unacked_settings

    cpdef int64_t send_room(self) noexcept
    cpdef void adjust_held(self, int64_t change) noexcept
    cpdef bint may_reserve(self, int64_t size) noexcept
    cpdef int replenish(self) except -1
    cpdef int narrow(self) except -1
    cpdef int write(self, bytes frames) except -1
    cpdef int count_sent(self, int64_t size, bint whole) except -1
    cpdef int answer_probe(self) except -1

    # Internal to this part:
    cdef int64_t wide_target(self, int64_t wanted) except -1
    cdef void fund(self, int64_t window) noexcept
    cdef int announce(self, int64_t stream_window) except -1
    cdef int set_stream_window(self, int64_t stream_window) except -1
    cdef bint handle_control_frame(self, const uint8_t* frame, uint32_t stream_id) except -1
