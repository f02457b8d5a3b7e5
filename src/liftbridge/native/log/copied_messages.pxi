# Turns the messages that a mirror or a restore has received into records, with their offsets and timestamps.
#
# Invariants:
# - A message is checked when it is added, so every protobuf library can decode the record that it becomes.
# - The offsets of the messages ascend.

cdef extern from "native/shared/headers.h" nogil:
    enum:
        GROUP_START
        GROUP_END
        TAG_VALUE
        TAG_REPLY
        TAG_HEADERS
        MESSAGE_CONTINUED_FIELD

    ctypedef struct header_entry:
        stored_field name
        stored_field value

    const uint8_t* varint_read(const uint8_t* p, const uint8_t* end, uint64_t* value)
    uint8_t* varint_write(uint8_t* out, uint64_t value)
    bint header_read(const uint8_t* p, size_t length, header_entry* header)
    uint8_t* header_write(uint8_t* out, const header_entry* header)

cdef extern from "native/log/frames.h" nogil:
    enum:
        TAG_OFFSET
        TAG_RECORDS

cdef extern from "<strings.h>" nogil:
    int strncasecmp(const char* one, const char* other, size_t length)

cdef enum:
    CONTINUED_BYTES = 3  # the encoded field `continued`

cdef struct copied_message:
    stored_field encoded, key, value, subject, reply
    int64_t offset, timestamp
    size_t header_bytes  # an upper bound for the headers that are stored, or 0 if there are none
    bint continued


cdef const uint8_t* next_field(
    const uint8_t* p, const uint8_t* end, stored_field* field, uint64_t* number,
) except NULL:
    """Read the field at `p`, with the `number` of a varint, and return its end. A group counts as one field."""
    cdef stored_field inner
    cdef const uint8_t* after = stored_field_read(p, end, field)
    cdef size_t depth = field.tag & 7 == GROUP_START if after != NULL else 0
    while depth and after != NULL:
        after = stored_field_read(after, end, &inner)
        if after != NULL:
            depth = depth + (inner.tag & 7 == GROUP_START) - (inner.tag & 7 == GROUP_END)
    if after == NULL or not 8 <= field.tag <= UINT32_MAX or field.tag & 7 == GROUP_END:
        raise ValueError("one of its fields is malformed")
    if field.tag & 7 == 0:
        varint_read(varint_read(p, end, number), end, number)
    return after


cdef int check_text(const stored_field* field) except -1:
    cdef uint8_t bits = 0
    cdef size_t at
    for at in range(field.length):
        bits |= field.data[at]
    if bits & 0x80:
        try:
            (<const char*> field.data)[:field.length].decode("utf-8")
        except UnicodeDecodeError:
            raise ValueError("a subject or the name of a header is not UTF-8") from None
    return 0


cdef int read_own_header(const stored_field* field, header_entry* header) except -1:
    """Decode an entry of the headers. Return whether it is the publisher's, and not one that delivery adds."""
    if not header_read(field.data, field.length, header):
        raise ValueError("one of its headers is malformed")
    return not (
        (header.name.length == 7 and memcmp(header.name.data, b"subject", 7) == 0)
        or (header.name.length == 5 and memcmp(header.name.data, b"reply", 5) == 0)
    )


cdef int read_copied_message(const uint8_t* p, size_t length, copied_message* message) except -1:
    """Decode a `Message` or a `Record`, whose fields have the same numbers."""
    cdef const uint8_t* end = p + length
    cdef const uint8_t* after
    cdef stored_field field
    cdef header_entry header
    cdef uint64_t number = 0
    memset(message, 0, sizeof(copied_message))
    message.encoded = stored_field(0, p, length)
    message.key = message.value = message.subject = message.reply = stored_field(0, p, 0)
    while p < end:
        after = next_field(p, end, &field, &number)
        if field.tag == TAG_OFFSET:
            message.offset = <int64_t> number
        elif field.tag == TAG_TIMESTAMP:
            message.timestamp = <int64_t> number
        elif field.tag == TAG_KEY:
            message.key = field
        elif field.tag == TAG_VALUE:
            message.value = field
        elif field.tag == TAG_SUBJECT:
            message.subject = field
        elif field.tag == TAG_REPLY:
            message.reply = field
        elif field.tag == MESSAGE_CONTINUED_FIELD << 3:
            message.continued = number != 0
        elif field.tag == TAG_HEADERS and read_own_header(&field, &header):
            check_text(&header.name)
            message.header_bytes += after - p
        p = after
    check_text(&message.subject)
    check_text(&message.reply)
    return 0


cdef inline bint is_same_field(const stored_field* one, const stored_field* other) noexcept:
    return one.length == other.length and (one.length == 0 or memcmp(one.data, other.data, one.length) == 0)


@cython.final
cdef class CopiedMessages:
    """Encoded messages of another log. `ttl_of` returns the TTL in ns that a header sets, or 0.

    The methods that add messages raise ValueError if one is invalid, or if its offset is not above the previous one.

    Attributes:
        size: the bytes of the encoded messages.
        has_appends: whether any of them is continued by the next message.
    """

    cdef list buffers  # keeps alive what `messages` point into
    cdef copied_message* messages
    cdef size_t count, capacity
    cdef bytearray headers  # space for those of one record
    cdef object ttl_of
    cdef stored_field ttl_text  # the last value that `ttl_of` was asked about, because most messages repeat it
    cdef int64_t ttl
    cdef readonly size_t size
    cdef readonly bint has_appends

    def __cinit__(self, ttl_of):
        self.buffers = []
        self.headers = bytearray()
        self.ttl_of = ttl_of

    def __dealloc__(self):
        free(self.messages)

    def __len__(self):
        return self.count

    def add_messages(self, messages):
        """Add encoded `Message`s."""
        cdef bytes message
        for message in messages:
            self.buffers.append(message)
            self._add(message, len(message))

    def add_batch(self, bytes batch not None):
        """Add the records of an encoded `RecordBatch`."""
        cdef const uint8_t* p = batch
        cdef const uint8_t* end = p + len(batch)
        cdef stored_field field
        cdef uint64_t number
        self.buffers.append(batch)
        while p < end:
            p = next_field(p, end, &field, &number)
            if field.tag == TAG_RECORDS:
                self._add(field.data, field.length)

    cdef int _add(self, const uint8_t* data, size_t length) except -1:
        cdef copied_message* message
        cdef int64_t last = self.messages[self.count - 1].offset if self.count else -1
        if self.count == self.capacity:
            message = <copied_message*> realloc(self.messages, (2 * self.count + 4) * sizeof(copied_message))
            if message == NULL:
                raise MemoryError
            self.messages = message
            self.capacity = 2 * self.count + 4
        message = &self.messages[self.count]
        read_copied_message(data, length, message)
        if message.offset <= last:
            raise ValueError(f"offset {message.offset} comes after offset {last}; offsets must ascend")
        self.count += 1
        self.size += length
        self.has_appends |= message.continued
        return 0

    cdef copied_message* _at(self, Py_ssize_t index) except NULL:
        if not -<Py_ssize_t> self.count <= index < <Py_ssize_t> self.count:
            raise IndexError(index)
        return &self.messages[index if index >= 0 else <Py_ssize_t> self.count + index]

    def offset(self, Py_ssize_t index):
        return self._at(index).offset

    def timestamp(self, Py_ssize_t index):
        return self._at(index).timestamp

    def encoded(self, Py_ssize_t index):
        """Return a message as it has arrived, which decodes as a `Message`."""
        cdef copied_message* message = self._at(index)
        return PyBytes_FromStringAndSize(<const char*> message.encoded.data, message.encoded.length)

    cpdef size_t index_of(self, int64_t offset) noexcept:
        """Return the number of messages before an offset."""
        cdef size_t low = 0, high = self.count, middle
        while low < high:
            middle = (low + high) // 2
            if self.messages[middle].offset < offset:
                low = middle + 1
            else:
                high = middle
        return low

    def split_incomplete(self):
        """Remove and return the messages of an append whose last message is missing."""
        cdef CopiedMessages rest = CopiedMessages(self.ttl_of)
        cdef size_t whole = self.count
        while whole and self.messages[whole - 1].continued:
            whole -= 1
        rest.add_messages([self.encoded(index) for index in range(whole, self.count)])
        self.count = whole
        self.size -= rest.size
        return rest

    def has_misplaced_key(self, size_t first, uint32_t partition, uint32_t partitions):
        """Return whether a keyed stream keeps the key of a message, from index `first` on, in another partition."""
        cdef const stored_field* key
        assert partitions > 0
        for index in range(first, self.count):
            key = &self.messages[index].key
            if key.length and partition_of_key(key.data, key.length, partitions) != partition:
                return True
        return False

    def fill(self, BatchBuilder builder not None, size_t first, size_t max_bytes):
        """Add messages with consecutive offsets to a batch, from index `first` on. Raises ValueError.

        The batch ends with the first complete append that brings it to `max_bytes`. Returns whether any of its
        records has headers.
        """
        cdef copied_message* message
        cdef bint has_headers = False
        for index in range(first, self.count):
            message = &self.messages[index]
            if index > first and (
                message.offset - 1 != (message - 1).offset
                or (builder.length >= max_bytes and not (message - 1).continued)
            ):
                break
            self._add_record(builder, message)
            has_headers |= message.header_bytes > 0
        return has_headers

    cdef int _add_record(self, BatchBuilder builder, const copied_message* message) except -1:
        cdef int64_t ttl = 0
        cdef uint8_t* headers
        cdef uint8_t* end
        cdef const uint8_t* value = message.value.data
        if message.key.length and not message.value.length:
            value = NULL  # a tombstone
        if <size_t> len(self.headers) < message.header_bytes + CONTINUED_BYTES:
            self.headers = bytearray(2 * message.header_bytes + CONTINUED_BYTES)
        headers = end = self.headers
        if message.header_bytes:
            end = self._write_headers(headers, message, &ttl)
        if builder.linked and message.continued:
            end = varint_write(varint_write(end, MESSAGE_CONTINUED_FIELD << 3), 1)
        if ttl and message.timestamp > INT64_MAX - ttl:
            raise ValueError("its timestamp is out of range")
        return builder.add(
            message.subject.data, message.subject.length,
            message.reply.data, message.reply.length,
            message.key.data, <Py_ssize_t> message.key.length if message.key.length else -1,
            value, message.value.length,
            headers, end - headers,
            message.timestamp, message.timestamp + ttl if ttl else 0,
            0, 0,
        )

    cdef uint8_t* _write_headers(self, uint8_t* out, const copied_message* message, int64_t* ttl) except NULL:
        """Write the publisher's headers in their canonical form, find the TTL, and return the end."""
        cdef const uint8_t* p = message.encoded.data
        cdef const uint8_t* end = p + message.encoded.length
        cdef stored_field field
        cdef stored_field ttl_name = stored_field(0, p, 0)
        cdef header_entry header
        cdef uint64_t number
        while p < end:
            p = next_field(p, end, &field, &number)
            if field.tag != TAG_HEADERS or not read_own_header(&field, &header):
                continue
            out = header_write(out, &header)
            if header.name.length == 8 and strncasecmp(<const char*> header.name.data, b"nats-ttl", 8) == 0:
                if not is_same_field(&header.value, &self.ttl_text):
                    self.ttl = self.ttl_of("Nats-TTL", (<const char*> header.value.data)[:header.value.length])
                    self.ttl_text = header.value
                # A header replaces one of the same name. Backups do not keep the order of other spellings, so the
                # longest of their TTLs counts.
                ttl[0] = self.ttl if is_same_field(&header.name, &ttl_name) else max(ttl[0], self.ttl)
                ttl_name = header.name
        return out
