# The publisher and the subscriber for the calls with batches. Both still count and check single messages.

cdef class BatchResponseParser(AckResponseParser):
    """The parser of `PublishBatchResponse`, whose correlation id is the serial number of the batch's first message."""

    def __cinit__(self):
        self.refusal_kind = "error"

    cdef int take_message(self, const uint8_t* p, size_t size) noexcept nogil:
        cdef Field field, offsets
        cdef uint64_t serial = 0
        cdef uint64_t offset = 0
        cdef int error = OK
        # `error`, or the error of the first of `refusals`
        if find_bytes(p, size, 2, &field) or (
            find_bytes(p, size, 8, &field) and find_bytes(field.data, field.value, 3, &field)
        ):
            self.refusal, self.refusal_size = field.data, field.value
            return REFUSED
        if not find_bytes(p, size, 4, &offsets):
            return OK if find_bytes(p, size, 1011, &field) else BAD_PROTOBUF  # `delay`
        if not find_bytes(p, size, 3, &field) or not get_serial(field.data, field.value, &serial):
            return NO_SERIAL
        p = offsets.data
        while error == OK and p < offsets.data + offsets.value:
            p = varint_read(p, offsets.data + offsets.value, &offset)
            error = BAD_PROTOBUF if p == NULL else self.acks.take(serial, <int64_t> offset)
            serial += 1
        return error


cdef class GrpcBatchPublisher(GrpcPublisher):
    """A publisher for `PublishBatches`. A batch has the messages that may be sent now, and never waits for more.

    The template is the largest request. It ends with `batch` equal messages of `entry_size` bytes, and `stamp_at`
    lies in the first.
    """

    cdef size_t head_size
    cdef size_t entry_size
    cdef size_t full_size

    def __cinit__(
        self, bytes template, *, batch, entry_size, int64_t receive_window, int64_t max_frame=16384, **other
    ):
        head_size = len(template) - batch * entry_size
        if min(batch, entry_size) < 1 or head_size < PREFIX or self.stamp_at + STAMP_BYTES > head_size + entry_size:
            raise ValueError(f"the template does not end with {batch} messages of {entry_size} bytes")
        self.head_size, self.entry_size, self.full_size = head_size, entry_size, len(template)
        self.responses = BatchResponseParser(self.acks, receive_window, max_frame)

    cdef void patch(self, int64_t due) noexcept nogil:
        cdef int64_t now = monotonic_ns()
        cdef int i
        GrpcPublisher.patch(self, due)
        self.size = self.head_size + self.entry_size
        while self.size < self.full_size and self.count < self.messages and not self.acks.full():
            if self.interval_ns:
                due = self.due_ns()
                if due > now:
                    break
            self.add_message(due, self.size - self.head_size)
            self.size += self.entry_size
        for i in range(4):
            self.template[PREFIX - 1 - i] = <uint8_t> ((self.size - PREFIX) >> 8 * i)


cdef class RecordCounter(SubscribeMessageCounter):
    """A counter of the records of a SubscribeBatches call. A response without records counts as one message."""

    cdef bint stamped

    def __cinit__(self):
        self.stamped, self.whole = self.whole, True

    cdef int take_message(self, const uint8_t* p, size_t size) noexcept nogil:
        cdef const uint8_t* end = p + size
        cdef Field field
        cdef int64_t records = 0
        cdef int error = OK
        while p < end and error == OK:
            p = get_field(p, end, &field)
            if p == NULL:
                return BAD_PROTOBUF
            if field.number == RECORD_BATCH_RECORDS_FIELD and field.wire == 2:
                records += 1
                if self.stamped:
                    error = SubscribeMessageCounter.take_message(self, field.data, field.value)
        self.messages += max(0, records - 1)  # the caller counts the response itself
        return error


cdef bint find_bytes(const uint8_t* p, size_t size, uint32_t number, Field* field) noexcept nogil:
    """Find the first length-delimited field with this number."""
    cdef const uint8_t* end = p + size
    while p != NULL and p < end:
        p = get_field(p, end, field)
        if p != NULL and field.number == number and field.wire == 2:
            return True
    return False
