# Messages from log files of the original Liftbridge server, for `liftbridge import`.
#
# Such a file has one message after the other. Integers are big-endian:
#
#    0  i64  offset
#    8  i64  timestamp, ns since the epoch
#   16  u64  leader epoch
#   24  u32  size of what follows
#   28  u32  CRC-32C of everything after this field
#   32  u8   format, 1
#   33  u8   attributes, 0
#   34  i32  length of the key, -1 for none; the key
#       i32  length of the value, -1 for none; the value
#       u16  number of headers, and of each: u16 length of the name, the name, u32 length of the value, the value
#
# The NATS subject and reply subject are the headers `subject` and `reply`.
#
# Invariant: no field is used before its bounds are checked. Any input results in a stored message or an error reason.

cdef extern from "native/shared/batch.h" nogil:
    uint8_t* varint_write(uint8_t* out, uint64_t number)
    uint8_t* field_write(uint8_t* out, uint8_t tag, const uint8_t* data, size_t length)
    size_t field_size(size_t length)

cdef enum:
    ORIGINAL_FRAME = 28  # bytes before the CRC
    ORIGINAL_MIN_BYTES = 16  # a message without key, value and headers
    ORIGINAL_HEADER_ROOM = 32  # an upper bound on the encoding overhead of one header
    TAG_HEADERS_ENTRY = 0x4A  # field 9 of the client's Message
    TAG_ENTRY_NAME = 0x0A
    TAG_ENTRY_VALUE = 0x12


cdef size_t ORIGINAL_MAX_BYTES = BATCH_MAX // 2  # the maximum size of a message


cdef inline uint32_t _big16(const uint8_t* p) noexcept nogil:
    return <uint32_t>p[0] << 8 | p[1]


cdef inline uint32_t _big32(const uint8_t* p) noexcept nogil:
    return _big16(p) << 16 | _big16(p + 2)


cdef inline uint64_t _big64(const uint8_t* p) noexcept nogil:
    return <uint64_t>_big32(p) << 32 | _big32(p + 4)


cdef struct original_field:
    const uint8_t* data  # NULL for none
    size_t length


cdef const uint8_t* _original_field(const uint8_t* p, const uint8_t* end, original_field* field) noexcept nogil:
    """Read a field with a length of 32 bits. Returns the end of the field, or NULL if it does not fit."""
    cdef uint32_t length
    field.data = NULL
    field.length = 0
    if end - p < 4:
        return NULL
    length = _big32(p)
    p += 4
    if length == UINT32_MAX:
        return p
    if length > <size_t>(end - p):
        return NULL
    field.data = p
    field.length = length
    return p + length


cdef class GoServerLogParser:
    """A parser that converts one partition's log files of the original server into batches.

    Arguments:
        decrypt: returns the plain form of a stored value. None if no value is encrypted.
    """

    cdef object decrypt
    cdef list repaired      # owns the current message's fields in which invalid UTF-8 was replaced
    cdef uint8_t* headers  # the current message's headers, in this server's record format
    cdef size_t capacity
    cdef public int64_t last_offset  # the offset of the last message, -1 before the first
    cdef readonly int64_t offset  # the offset of the last message examined, even if it was rejected
    cdef public int64_t limit  # every valid message has an offset below this
    cdef public int64_t count  # how many messages were taken or skipped
    cdef readonly int64_t altered  # how many subjects and header names had invalid UTF-8 replaced with U+FFFD

    def __cinit__(self, decrypt=None):
        self.decrypt = decrypt
        self.repaired = []
        self.last_offset = self.offset = -1
        self.limit = INT64_MAX

    def __dealloc__(self):
        free(self.headers)

    def take(
        self, BatchBuilder builder not None, const uint8_t[::1] data not None, size_t position, int64_t base_offset,
        size_t max_bytes,
    ):
        """Add the messages from `position` on, until the batch has `max_bytes` or the data ends within a message.

        Arguments:
            builder: the batch to add to. Gaps in the file's offsets become gaps in the batch.
            base_offset: the offset at which the batch will be appended. Messages before it are skipped.

        Returns the position after the last message taken, and an error message if the next message is invalid,
        otherwise "". Raises what `decrypt` raises.
        """
        cdef const uint8_t* start = &data[0] if data.shape[0] else NULL
        cdef size_t size = data.shape[0], length
        cdef const uint8_t* p
        cdef int64_t offset, missing
        cdef const char* reason
        while size - position >= ORIGINAL_FRAME and builder.length < max_bytes:
            p = start + position
            length = _big32(p + 24)
            offset = self.offset = <int64_t>_big64(p)
            if length < ORIGINAL_MIN_BYTES or length > ORIGINAL_MAX_BYTES:
                return position, "its length is impossible"
            if not self.last_offset < offset < self.limit or (
                # The checksum does not cover the offset, and a corrupt offset that is too high would make all later
                # messages look out of order. So an offset that jumps ahead is accepted only if the next one is higher.
                offset > self.last_offset + 1 and size - position >= length + 2 * ORIGINAL_FRAME
                and offset >= <int64_t>_big64(p + length + ORIGINAL_FRAME)
            ):
                return position, f"offset {offset} is out of order or out of range"
            if length > size - position - ORIGINAL_FRAME:
                break
            if offset >= base_offset:
                missing = offset - base_offset - builder.count - builder.skipped
                if missing > INT32_MAX or builder.skipped + missing > INT32_MAX:
                    break  # a batch cannot skip this many offsets
                if builder.count and builder.length + length > ORIGINAL_MAX_BYTES:
                    break
                builder.skipped += <uint32_t>missing
                reason = self._add(builder, p + ORIGINAL_FRAME, length, <int64_t>_big64(p + 8))
                if reason != NULL:
                    builder.skipped -= <uint32_t>missing
                    return position, reason.decode()
            self.last_offset = offset
            self.count += 1
            position += ORIGINAL_FRAME + length
        return position, ""

    cdef const char* _add(self, BatchBuilder builder, const uint8_t* p, size_t length, int64_t timestamp) except? NULL:
        """Add one message. Returns what is wrong with it, or NULL."""
        cdef const uint8_t* end = p + length
        cdef original_field key, value
        cdef original_field subject, reply
        cdef size_t headers
        cdef bytes plain
        if crc32c_any(0, p + 4, length - 4) != _big32(p):
            return b"its checksum does not match"
        p = _original_field(p + 6, end, &key)
        if p != NULL:
            p = _original_field(p, end, &value)
        if p == NULL or end - p < 2:
            return b"its key or value is longer than the message"
        self.repaired.clear()
        subject.length = reply.length = 0
        subject.data = reply.data = p
        if not self._encode_headers(p, end, &subject, &reply, &headers):
            return b"its headers are longer than the message"
        if self.decrypt is not None and value.data != NULL:
            plain = self.decrypt(value.data[:value.length])
            value.data = <const uint8_t*> PyBytes_AS_STRING(plain)
            value.length = len(plain)
        self._make_text(&subject)
        self._make_text(&reply)
        builder.add(
            subject.data, subject.length, reply.data, reply.length,
            key.data, <Py_ssize_t>key.length if key.data != NULL else -1,
            value.data, value.length, self.headers, headers, timestamp, 0, 0, 0,
        )
        return NULL

    cdef bint _encode_headers(
        self, const uint8_t* p, const uint8_t* end, original_field* subject, original_field* reply, size_t* length,
    ) except -1:
        """Convert the headers to the record format. Returns False if they extend past the end of the message."""
        cdef uint32_t number = _big16(p)
        cdef original_field name, value
        cdef uint8_t* out
        self._make_room(3 * <size_t>(end - p) + number * ORIGINAL_HEADER_ROOM)
        out = self.headers
        p += 2
        for _ in range(number):
            if end - p < 2 or _big16(p) > end - p - 2:
                return False
            name.length = _big16(p)
            name.data = p + 2
            p = _original_field(name.data + name.length, end, &value)
            if p == NULL:
                return False
            if name.length == 7 and memcmp(name.data, b"subject", 7) == 0:
                if value.data != NULL:
                    subject[0] = value
                continue
            if name.length == 5 and memcmp(name.data, b"reply", 5) == 0:
                if value.data != NULL:
                    reply[0] = value
                continue
            self._make_text(&name)
            out[0] = TAG_HEADERS_ENTRY
            out = varint_write(out + 1, field_size(name.length) + field_size(value.length))
            out = field_write(out, TAG_ENTRY_NAME, name.data, name.length)
            out = field_write(out, TAG_ENTRY_VALUE, value.data if value.data != NULL else p, value.length)
        length[0] = out - self.headers
        return True

    cdef int _make_text(self, original_field* field) except -1:
        """Replace invalid UTF-8 in a field with U+FFFD, because clients could not decode the field otherwise."""
        cdef size_t i = 0
        cdef bytes text, repaired
        while i < field.length and field.data[i] < 0x80:
            i += 1
        if i == field.length:
            return 0
        text = field.data[:field.length]
        repaired = text.decode(errors="replace").encode()
        if repaired != text:
            self.altered += 1
            self.repaired.append(repaired)
            field.data = <const uint8_t*> PyBytes_AS_STRING(repaired)
            field.length = len(repaired)
        return 0

    cdef int _make_room(self, size_t needed) except -1:
        if needed > self.capacity:
            free(self.headers)
            self.capacity = 0
            self.headers = <uint8_t*>malloc(needed)
            if self.headers == NULL:
                raise MemoryError
            self.capacity = needed
        return 0
