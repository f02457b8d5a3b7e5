# Selects the messages of a partition that lie in the offset and time range that a table scan has requested.


cdef class PartitionScanCursor:
    """The offset and time range of one partition that a table reads, and the read position in it.

    Arguments:
        first, last: the first and last offset, inclusive.
        since: the range begins at the first message that is not older than this time (ns).
        until: the range ends before the first message that is newer than this time (ns).
        max_message_bytes: a longer message is an error.
    """

    cdef readonly int64_t next_offset  # where reading continues
    cdef readonly int64_t first_taken  # the offset of the first message that was taken, -1 before it
    cdef readonly int64_t last, since
    cdef readonly bint done  # whether the end is reached
    cdef int64_t until, gap_first
    cdef size_t limit
    cdef bint notice_follows

    def __init__(
        self, int64_t first, int64_t last, int64_t since=INT64_MIN, int64_t until=INT64_MAX,
        size_t max_message_bytes=UINT32_MAX,
    ):
        self.next_offset = first
        self.first_taken = -1
        self.last = min(last, INT64_MAX - 1)
        self.since = since
        self.until = until
        self.limit = max_message_bytes
        self.done = first > last

    def restart(self):
        """Reset the parser, because the following data comes from a new Subscribe call."""
        self.notice_follows = False

    def skip_to(self, int64_t offset):
        """Move the read position forward to `offset`. Returns the range of offsets that were skipped."""
        cdef int64_t first = self.next_offset
        self._move(offset)
        return range(first, self.next_offset)

    cdef inline void _move(self, int64_t offset) noexcept nogil:
        self.next_offset = max(self.next_offset, min(offset, self.last + 1))
        self.done = self.done or self.next_offset > self.last

    def take(self, const uint8_t[::1] data not None):
        """Return the gRPC messages in `data` that lie in the range, the number of bytes consumed, and the
        ranges of offsets that the server has announced as removed.

        An incomplete message at the end is not consumed. A progress report from a server-side filter advances the
        position. Raises ValueError for invalid data.
        """
        cdef slice_t rest = _slice_of(data)
        cdef bytearray taken = PyByteArray_FromStringAndSize(NULL, rest.size)
        cdef uint8_t* out = <uint8_t*>PyByteArray_AS_STRING(taken)
        cdef size_t size = 0
        cdef int found = 1
        cdef list gaps = []
        while found > 0:
            with nogil:
                found = self._copy(&rest, out, &size)
            if found > 0 and self.next_offset > self.gap_first:
                gaps.append(range(self.gap_first, self.next_offset))
        if found == -1:
            raise ValueError(f"a message is compressed or has more than {self.limit} bytes (max_message_bytes)")
        if found < 0:
            raise ValueError("a message is not valid protobuf")
        PyByteArray_Resize(taken, size)
        return taken, data.shape[0] - rest.size, gaps

    cdef int _copy(self, slice_t* rest, uint8_t* out, size_t* size) noexcept nogil:
        """Copy the messages that lie in the range to `out`.

        Returns 1 after a notice of removed offsets, 0 at the end of the data or range, -1 for an invalid gRPC prefix,
        and -2 for an invalid message.
        """
        cdef slice_t body
        cdef message m
        cdef int found
        while not self.done:
            found = frame_next(rest, self.limit, &body)
            if found <= 0:
                return found
            if body.size == 0:
                self.notice_follows = True
                continue
            if not (message_read(body, &m) if self.notice_follows else message_read_place(body, &m)):
                return -2
            if m.offset < 0:  # a heartbeat
                continue
            if self.notice_follows:
                self.notice_follows = False
                if m.skipped:
                    self._move(min(m.offset, self.last) + 1)
                    continue
                self.gap_first = self.next_offset
                self._move(m.offset)
                return 1
            if m.offset < self.next_offset:
                continue
            if m.offset > self.last or m.timestamp > self.until:
                self.done = True
                break
            self._move(m.offset + 1)
            if m.timestamp >= self.since:
                self.since = INT64_MIN
                if self.first_taken < 0:
                    self.first_taken = m.offset
                memcpy(out + size[0], body.at - FRAME_PREFIX, FRAME_PREFIX + body.size)
                size[0] += FRAME_PREFIX + body.size
        return 0


def frames_of_backup(const uint8_t[::1] encoded not None):
    """Return the messages in encoded `Messages` of proto/backup.proto as gRPC messages. Raises ValueError."""
    cdef slice_t rest = _slice_of(encoded)
    cdef proto_field field
    cdef cbool failed = False, valid = True
    cdef buffer_t out = buffer_t(NULL, 0, 0, &failed)
    cdef uint8_t prefix[5]
    cdef int i
    prefix[0] = 0
    with nogil:
        buffer_room(&out, rest.size + rest.size // 8)
        while valid and rest.size:
            valid = proto_next(&rest, &field)
            if valid and field.tag == 3 << 3 | WIRE_BYTES:
                for i in range(4):
                    prefix[4 - i] = field.bytes.size >> (8 * i) & 0xFF
                buffer_add(&out, prefix, FRAME_PREFIX)
                buffer_add(&out, field.bytes.at, field.bytes.size)
    try:
        if failed:
            raise MemoryError
        if not valid:
            raise ValueError("a block of the backup is not valid protobuf")
        return PyBytes_FromStringAndSize(<char*>out.data, out.size)
    finally:
        free(out.data)
