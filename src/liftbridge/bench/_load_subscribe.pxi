# A gRPC subscriber that counts messages and optionally measures their latency.

cdef class SubscribeMessageCounter(GrpcReceiver):
    """A counter of the messages of a Subscribe call on stream 1 of an HTTP/2 connection.

    Args:
        window: the flow-control window in bytes that the caller has granted for the stream and, if it is above 65535,
            for the connection.
        max_frame: SETTINGS_MAX_FRAME_SIZE in bytes, as the caller has announced it.
        stamped: the number of messages whose values begin with a stamp (see `DeliveryTracker`). With 0, messages are
            not parsed.
    """

    cdef readonly DeliveryTracker stamps

    def __cinit__(self, *, int64_t window, int64_t max_frame=16384, int64_t stamped=0):
        self.offer(window, max_frame)
        self.whole = stamped > 0
        self.stamps = DeliveryTracker(stamped)

    cdef int take_message(self, const uint8_t* p, size_t size) noexcept nogil:
        """Record the stamp in the value (field 3) of a protobuf `Message`."""
        cdef const uint8_t* end = p + size
        cdef Field field
        while p < end:
            p = get_field(p, end, &field)
            if p == NULL:
                return BAD_PROTOBUF
            if field.number == MESSAGE_VALUE_FIELD and field.wire == 2:
                return self.stamps.take(field.data, <size_t> field.value, self.now)
        return OK  # the empty message that confirms the subscription
