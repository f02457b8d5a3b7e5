# Plain copies. If a stream has the setting `nats-plain`, NATS subscribers receive a message that was published through
# gRPC as an ordinary NATS message, without an envelope.
#
# A copy has the value and the headers of its message, and one more header:
#
#   Liftbridge-Copy-Of: <UUID of the stream>:<CRC-32C of the subject and the value>:2<tab>
#
# The stream drops its copies, because it has their messages. Content does not identify a copy: NATS may map it to
# another subject, and a subscriber may publish an equal message. The tab does. NATS forwards header bytes unchanged,
# whereas client libraries strip the whitespace around a value. This needs no state, so it also holds for a new leader
# and for a resent copy.
#
# No server checks the checksum. It stays because subscribers see the header, and servers expect the tab after it.
#
# The copy of a stored message (copies.pxi) also has the numbers of its mark (copy_marks.pxi) in hexadecimal digits, by
# which other streams recognize a repetition:
#
#   Liftbridge-Copy-Id: <producer id, 16 digits><offset, 16><offsets that may arrive again, 8>
#
# A message of `PublishToSubject` is sent twice instead. Besides its copy, its envelope goes to a private subject, which
# is a prefix for its partition followed by the original subject (broker/partitions/nats/plain_subjects.py).
#
# A copy is published with this server's NATS login, so it leaves out the headers that could make NATS act for a client.
#
# Uses: bytes, nats_headers, ttl, envelope

cdef extern from "string.h" nogil:
    void* memmem(const void* data, size_t length, const void* needle, size_t needle_length)

cdef enum:
    PLAIN_MARK = 55  # the length of `\r\nLiftbridge-Copy-Of: <UUID>:`
    PLAIN_MARK_NAME = 22  # its length without the UUID and the colon
    PLAIN_CHECKSUM = 8
    PLAIN_SUFFIX = 3  # the length of `:2<tab>`
    PLAIN_BLOCK = 12  # the length of the fixed parts of a NATS header block: `NATS/1.0` and two line breaks

INVALID_PLAIN_HEADER = (
    b"the header of a message for a stream with nats-plain has to be valid in NATS: its name cannot be empty or "
    b"contain a colon or a space, and its value cannot contain a line break"
)


cdef bytes plain_copy_mark(bytes stream_id):
    assert len(stream_id) == 16, "the stream id must be a 16-byte UUID"
    return b"\r\nLiftbridge-Copy-Of: %s:" % stream_id.hex().encode()


@cython.final
cdef class PlainNatsRoute:
    """The private subject prefix and the copy header of a stream with `nats-plain`.

    Arguments:
        prefix: the part of the stream's private subjects that precedes the partition number.
    """

    def __init__(self, bytes prefix not None, bytes stream_id not None):
        self.prefix = prefix
        self.mark = plain_copy_mark(stream_id)


cdef bint instructs_nats(const uint8_t* name, size_t length) noexcept nogil:
    """Return whether a header has the prefix that NATS reserves, and is not one that only describes its message.

    `Nats-Trace-Dest` publishes to any subject, `Nats-Rollup` purges a JetStream stream, and new releases add more.
    """
    return (
        length >= 5 and is_header(name, 5, b"nats-", 5)
        and not is_ttl_header(name, length) and not is_header(name, length, b"nats-msg-id", 11)
    )


cdef const uint8_t* next_plain_header(const PlainMessage* message, const uint8_t* p, NatsHeader* header) noexcept nogil:
    """Find the next header at or after `p` that belongs in a plain copy. Returns its end, or NULL if there is none."""
    cdef ProtoField entry, field
    cdef const uint8_t* inner
    while p != NULL and p < message.end:
        p = get_field(p, message.end, &entry)
        if p == NULL or entry.number != message.headers_field or entry.wire != 2:
            continue
        header.name = header.value = inner = entry.data
        header.name_length = header.value_length = 0
        while inner != NULL and inner < p:
            inner = get_field(inner, p, &field)
            if inner != NULL and field.wire == 2 and field.number == MAP_KEY_FIELD:
                header.name = field.data
                header.name_length = field.length
            elif inner != NULL and field.wire == 2 and field.number == MAP_VALUE_FIELD:
                header.value = field.data
                header.value_length = field.length
        if not (
            bytes_equal(header.name, header.name_length, b"subject", 7)
            or bytes_equal(header.name, header.name_length, b"reply", 5)
            or bytes_equal(header.name, header.name_length, b"Liftbridge-Copy-Of", 18)
            or bytes_equal(header.name, header.name_length, b"Liftbridge-Copy-Id", 18)
            or instructs_nats(header.name, header.name_length)
        ):
            return p
    return NULL


cdef Py_ssize_t plain_block_size(const PlainMessage* message, size_t marks_length) noexcept nogil:
    cdef NatsHeader header
    cdef size_t i
    cdef size_t size = PLAIN_BLOCK + marks_length // PLAIN_MARK * (PLAIN_MARK + PLAIN_CHECKSUM + PLAIN_SUFFIX)
    cdef const uint8_t* p = next_plain_header(message, message.fields, &header)
    while p != NULL:
        for i in range(header.name_length):
            if header.name[i] <= 32 or header.name[i] == c":":
                return -1
        if (
            header.name_length == 0 or memchr(header.value, 13, header.value_length) != NULL
            or memchr(header.value, 10, header.value_length) != NULL
        ):
            return -1
        size += header.name_length + header.value_length + 4
        p = next_plain_header(message, p, &header)
    return size


cdef void put_hex(ByteBuffer* b, uint64_t value, int digits) noexcept nogil:
    cdef const char* alphabet = b"0123456789abcdef"
    cdef int i
    for i in range(digits):
        put_byte(b, alphabet[(value >> (4 * (digits - 1 - i))) & 15])


cdef bint get_hex(const uint8_t* p, int digits, uint64_t* value) noexcept nogil:
    cdef int i
    for i in range(digits):
        if not (c"0" <= p[i] <= c"9" or c"a" <= p[i] <= c"f"):
            return False
        value[0] = value[0] << 4 | (p[i] - c"0" if p[i] <= c"9" else p[i] - c"a" + 10)
    return True


cdef int put_plain(
    ByteBuffer* b, bytes subject, bytes marks, const PlainMessage* message, size_t block_size,
    const ProducerNumber* numbered=NULL,
) except -1:
    cdef NatsHeader header
    cdef uint32_t checksum
    cdef const uint8_t* name = <const uint8_t*> PyBytes_AS_STRING(subject)
    cdef const uint8_t* p = next_plain_header(message, message.fields, &header)
    cdef size_t i
    if numbered != NULL:
        block_size += PLAIN_ID
    if bytes_reserve(b, len(subject) + block_size + message.value_length + 64) < 0:
        raise MemoryError
    checksum = crc32c_update(crc32c_update(0, name, len(subject)), message.value, message.value_length)
    put(b, b"HPUB ", 5)
    put(b, name, len(subject))
    put_byte(b, c' ')
    put_decimal(b, block_size)
    put_byte(b, c' ')
    put_decimal(b, block_size + message.value_length)
    put(b, b"\r\nNATS/1.0", 10)
    while p != NULL:
        put(b, b"\r\n", 2)
        put(b, header.name, header.name_length)
        put(b, b": ", 2)
        put(b, header.value, header.value_length)
        p = next_plain_header(message, p, &header)
    if numbered != NULL:
        put(b, b"\r\nLiftbridge-Copy-Id: ", PLAIN_MARK_NAME)
        put_hex(b, numbered.producer, 16)
        put_hex(b, numbered.number, 16)
        put_hex(b, numbered.unacked, 8)
    for i in range(<size_t> len(marks) // PLAIN_MARK):
        put(b, PyBytes_AS_STRING(marks) + i * PLAIN_MARK, PLAIN_MARK)
        put_hex(b, checksum, PLAIN_CHECKSUM)
        put(b, b":2\t", PLAIN_SUFFIX)
    put(b, b"\r\n\r\n", 4)
    put(b, message.value, message.value_length)
    put(b, b"\r\n", 2)
    return 0


cdef bint is_plain_copy(const uint8_t* mark, const uint8_t* block, size_t block_size) noexcept nogil:
    cdef const uint8_t* end = block + block_size
    cdef const uint8_t* mark_at = <const uint8_t*> memmem(block, block_size, mark, PLAIN_MARK)
    cdef const uint8_t* suffix
    if mark_at == NULL or end - mark_at < PLAIN_MARK + PLAIN_CHECKSUM + PLAIN_SUFFIX:
        return False
    suffix = mark_at + PLAIN_MARK + PLAIN_CHECKSUM
    return memcmp(suffix, b":2\t", PLAIN_SUFFIX) == 0 and not has_added_header(suffix, end)


cdef bint is_any_plain_copy(const uint8_t* block, size_t block_size) noexcept nogil:
    cdef const char* name = b"\r\nLiftbridge-Copy-Of: "
    cdef const uint8_t* mark
    if block_size < PLAIN_MARK:
        return False
    mark = <const uint8_t*> memmem(block, block_size, name, PLAIN_MARK_NAME)
    return mark != NULL and block + block_size - mark >= PLAIN_MARK and is_plain_copy(mark, block, block_size)


cdef void number_plain_copy(const uint8_t* block, size_t block_size, ProducerNumber* numbered) noexcept nogil:
    cdef const char* name = b"\r\nLiftbridge-Copy-Id: "
    cdef const uint8_t* p
    cdef uint64_t producer = 0, number = 0, unacked = 0
    if not is_any_plain_copy(block, block_size):
        return
    p = <const uint8_t*> memmem(block, block_size, name, PLAIN_MARK_NAME)
    if p == NULL or block + block_size - p < PLAIN_ID:
        return
    p += PLAIN_MARK_NAME
    if get_hex(p, 16, &producer) and get_hex(p + 16, 16, &number) and get_hex(p + 32, 8, &unacked):
        numbered[0] = ProducerNumber(producer, number, <uint32_t> unacked, 0)


cdef bint has_added_header(const uint8_t* p, const uint8_t* end) noexcept nogil:
    """Return whether a header after `p` is neither a mark nor one that NATS adds in transit. A program without a client
    library has then appended it to the bytes of a copy."""
    while True:
        p = <const uint8_t*> memchr(p, 10, end - p)
        if p == NULL or end - p <= 5:
            return False
        p += 1
        if memcmp(p, b"Nats-", 5) != 0 and (end - p < 19 or memcmp(p, b"Liftbridge-Copy-Of:", 19) != 0):
            return True
