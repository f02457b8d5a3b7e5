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
            self.refusal = field.data
            self.refusal_size = field.value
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


ctypedef object MessageTemplate  # liftbridge.bench.messages.MessageTemplate


cdef struct BatchEntry:
    const uint8_t* data
    size_t size
    Py_ssize_t stamp_at
    Py_ssize_t key_at


cdef class GrpcBatchPublisher(GrpcPublisher):
    """A publisher for `PublishBatches`. A batch has the messages that may be sent now, and never waits for more.

    The template has the size of the largest request. Its first `head_size` bytes are a request without messages.

    Args:
        entries: the encoded messages, as `MessageTemplate`s. The serial number modulo their count selects one.
        batch: the most messages in a request.
        keys: the key of a message is its serial number modulo this, as 16 hexadecimal digits.
    """

    cdef list encoded  # owns the data of `entries`
    cdef BatchEntry* entries
    cdef size_t entry_count
    cdef size_t head_size
    cdef size_t full_size
    cdef int64_t batch
    cdef uint64_t keys

    def __cinit__(
        self,
        bytes template,
        *,
        size_t head_size,
        entries,
        int64_t batch,
        uint64_t keys=1,
        int64_t receive_window,
        int64_t max_frame=16384,
        **other,
    ):
        cdef bytes data
        cdef MessageTemplate entry
        if batch < 1 or not keys or not entries or head_size < PREFIX:
            raise ValueError("a batch needs a head, a message and a key")
        self.encoded = [entry.data for entry in entries]
        self.entry_count = len(entries)
        self.entries = <BatchEntry*> calloc(self.entry_count, sizeof(BatchEntry))
        if self.entries == NULL:
            raise MemoryError
        for i, entry in enumerate(entries):
            data = self.encoded[i]
            if head_size + len(data) > self.size:
                raise ValueError(f"a message of {len(data)} bytes does not fit into the template")
            if entry.stamp_at >= 0 and entry.stamp_at + STAMP_BYTES > len(data):
                raise ValueError("a stamp lies outside of its message")
            if entry.key_at >= 0 and entry.key_at + SERIAL_DIGITS > len(data):
                raise ValueError("a key lies outside of its message")
            self.entries[i] = BatchEntry(<const uint8_t*> <const char*> data, len(data), entry.stamp_at, entry.key_at)
        self.head_size = head_size
        self.full_size = self.size
        self.batch = batch
        self.keys = keys
        self.responses = BatchResponseParser(self.acks, receive_window, max_frame)

    def __dealloc__(self):
        free(self.entries)

    cdef bint append(self, int64_t due) noexcept nogil:
        """Append the next message to the request. Returns False if it does not fit."""
        cdef uint64_t serial = self.first_serial + <uint64_t> self.count
        cdef BatchEntry* entry = &self.entries[serial % self.entry_count]
        if self.size + entry.size > self.full_size:
            return False
        memcpy(self.template + self.size, entry.data, entry.size)
        if entry.key_at >= 0:
            put_serial(self.template + self.size + entry.key_at, serial % self.keys)
        self.stamp_at = <Py_ssize_t> self.size + entry.stamp_at if entry.stamp_at >= 0 else -1
        self.add_message(due)
        self.size += entry.size
        return True

    cdef void patch(self, int64_t due) noexcept nogil:
        cdef int64_t now = monotonic_ns()
        cdef int64_t end = min(self.messages, self.count + self.batch)
        cdef int i
        if self.serial_at >= 0:
            put_serial(self.template + self.serial_at, self.first_serial + <uint64_t> self.count)
        self.size = self.head_size
        while self.append(due) and self.count < end and not self.acks.full():
            if self.interval_ns:
                due = self.due_ns()
                if due > now:
                    break
        self.patched = True
        for i in range(4):
            self.template[PREFIX - 1 - i] = <uint8_t> ((self.size - PREFIX) >> 8 * i)


cdef class RecordCounter(SubscribeMessageCounter):
    """A counter of the records of a SubscribeBatches call. A response without records counts as one message."""

    cdef bint stamped

    def __cinit__(self):
        self.stamped = self.whole
        self.whole = True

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
