# Encodes stored records as the NATS commands of their copies (broker/partitions/copies).
#
# Only records that are marked for NATS are copied. The fields of a record from its key on are those of the
# envelope, so they are copied as they are.
#
# Uses: bytes, envelope, plain, copy_marks

cdef extern from "native/shared/batch.h" nogil:
    ctypedef struct record_ref:
        const uint8_t* payload
        int64_t offset
        uint32_t payload_len, subject_at, reply_at
        uint16_t subject_len, reply_len

    ctypedef struct record_list:
        record_ref* refs
        size_t count

    bint record_is_for_nats(const record_ref* ref)

cdef packed struct CopyMark:
    uint8_t start[31]  # the result of `copy_mark`
    uint64_t producer
    uint64_t number
    uint32_t unconfirmed

cdef enum:
    CONTINUED_BYTES = 3  # the field `continued`, which is the last of its record
    ANY_OFFSET_BYTES = 11  # the field `offset` with -1, which no stream takes for a condition
    COMMAND_OVERHEAD = 32  # of a PUB command, without its subject and its payload


cdef inline const uint8_t* fields_of(const record_ref* ref) noexcept nogil:
    """Return where the key, the value and the headers of a record begin."""
    cdef uint64_t timestamp
    if ref.reply_len:
        return ref.payload + ref.reply_at + ref.reply_len
    if ref.subject_len:
        return ref.payload + ref.subject_at + ref.subject_len
    return varint_read(ref.payload + 1, ref.payload + ref.payload_len, &timestamp)


cdef inline const uint8_t* end_of_fields(const record_ref* ref) noexcept nogil:
    """Return where they end, which is before the field `continued` if the record has it."""
    cdef const uint8_t* end = ref.payload + ref.payload_len
    cdef const uint8_t* p
    cdef ProtoField field
    if (end - 1)[0] != 1:
        return end
    p = fields_of(ref)
    while p != NULL and p < end:
        p = get_field(p, end, &field)
        if p != NULL and field.number == MESSAGE_CONTINUED_FIELD:
            return end - CONTINUED_BYTES
    return end


cdef inline const uint8_t* after_key(const uint8_t* p, const uint8_t* end) noexcept nogil:
    cdef ProtoField field
    cdef const uint8_t* next_field = get_field(p, end, &field) if p < end else NULL
    return next_field if next_field != NULL and field.number == MESSAGE_KEY_FIELD else p


cdef inline size_t event_length(const record_ref* ref) noexcept nogil:
    """Return the size of a record as an `Event`, whose fields have the numbers of the value and the headers."""
    cdef const uint8_t* end = end_of_fields(ref)
    return end - after_key(fields_of(ref), end)


@cython.final
cdef class CopyEncoder(RecordEncoder):
    """The `Framing` of one read of a partition, within one leader epoch.

    Arguments:
        repeats_from: the lowest offset whose copy may still be sent again.

    Attributes:
        messages: how many records the read has copied.
        largest: the size of the largest copy, as NATS counts it.
        unfit: the offset of the last record that was left out because NATS cannot carry it, or -1.
    """

    cdef CopyMark mark
    cdef bytes stream, subject, plain_mark
    cdef size_t max_payload
    cdef int64_t repeats_from
    cdef ByteBuffer out
    cdef readonly int64_t messages, unfit
    cdef readonly size_t largest

    def __init__(
        self, bytes stream_id not None, uint32_t partition, uint64_t epoch, *, bytes stream not None,
        bytes subject not None, bint is_plain, size_t max_payload, int64_t repeats_from,
    ):
        cdef bytes start = copy_mark(stream_id, partition)
        cdef uint64_t halves[2]
        memcpy(self.mark.start, <const char*> start, MARKED_START)
        memcpy(halves, <const char*> stream_id, 16)
        self.mark.producer = sequence_id(sequence_id(halves[0], mix_bits(halves[1]), partition), 0, epoch)
        self.stream = stream
        self.subject = subject
        self.plain_mark = plain_copy_mark(stream_id) if is_plain else None
        self.max_payload = max_payload
        self.repeats_from = repeats_from
        self.unfit = -1

    def __dealloc__(self):
        bytes_free(&self.out)

    cdef bytes encode(self, const void* records, size_t size):
        cdef const record_ref* ref = (<const record_list*> records).refs
        cdef const record_ref* end = ref + (<const record_list*> records).count
        cdef size_t count
        if bytes_reserve(&self.out, size + (end - ref) * (len(self.stream) + MARK_BYTES)) < 0:
            raise MemoryError
        while ref < end:
            count = 1
            if record_is_for_nats(ref):
                if self.plain_mark is not None:
                    self.put_plain_copy(ref)
                else:
                    while ref + count < end and continues(ref + count - 1):
                        count += 1
                    if count == 1 or not self.put_copy(ref, count):
                        count = 1  # an append that is too large for NATS is copied message by message
                        if not self.put_copy(ref, 1):
                            self.unfit = ref.offset
            ref += count
        return bytes_take(&self.out) if self.out.length else b""

    cdef bint put_copy(self, const record_ref* ref, size_t count) except -1:
        """Append the envelope of a message, or of `count` messages of an append. Returns whether it fits."""
        cdef ByteBuffer* out = &self.out
        cdef const uint8_t* start = fields_of(ref)
        cdef const uint8_t* end = end_of_fields(ref)
        cdef size_t i, length, stream_length = len(self.stream), subject_length = len(self.subject)
        cdef size_t size = COPY_OVERHEAD + field_size(subject_length)
        if count > 1:
            end = after_key(start, end)
            for i in range(count):
                length = event_length(ref + i)
                size += varint_size(MESSAGE_EVENTS_FIELD << 3) + varint_size(length) + length
        size += end - start
        if size > self.max_payload:
            return False
        if size + field_size(stream_length) > self.max_payload:
            stream_length = 0
        size += field_size(stream_length)
        if bytes_reserve(out, size + subject_length + COMMAND_OVERHEAD) < 0:
            raise MemoryError
        put(out, b"PUB ", 4)
        put(out, PyBytes_AS_STRING(self.subject), subject_length)
        put_byte(out, c" ")
        put_decimal(out, size)
        put(out, b"\r\n", 2)
        self.number(ref[count - 1].offset)
        put(out, &self.mark, sizeof(CopyMark))
        put(out, b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", ANY_OFFSET_BYTES)
        put_field(out, MESSAGE_STREAM_FIELD, self.stream, stream_length)
        put_field(out, MESSAGE_SUBJECT_FIELD, self.subject, subject_length)
        put(out, start, end - start)
        for i in range(count if count > 1 else 0):
            length = event_length(ref + i)
            put_varint(out, (MESSAGE_EVENTS_FIELD << 3) | 2)
            put_varint(out, length)
            put(out, end_of_fields(ref + i) - length, length)
        put(out, b"\r\n", 2)
        self.messages += count
        self.largest = max(self.largest, size)
        return True

    cdef inline void number(self, int64_t offset) noexcept:
        self.mark.number = offset
        self.mark.unconfirmed = min(max(offset - self.repeats_from, 0), <int64_t> MAX_UNACKED)

    cdef int put_plain_copy(self, const record_ref* ref) except -1:
        cdef const uint8_t* end = end_of_fields(ref)
        cdef const uint8_t* p = after_key(fields_of(ref), end)
        cdef PlainMessage plain = PlainMessage(p, end, MESSAGE_HEADERS_FIELD, p, 0)
        cdef ProtoField field
        cdef ProducerNumber numbered
        cdef Py_ssize_t block
        if p < end and get_field(p, end, &field) != NULL and field.number == MESSAGE_VALUE_FIELD:
            plain.value = field.data
            plain.value_length = field.length
        block = plain_block_size(&plain, len(self.plain_mark))
        if block < 0 or block + plain.value_length > self.max_payload:
            self.unfit = ref.offset
            return 0
        self.number(ref.offset)
        numbered = ProducerNumber(self.mark.producer, self.mark.number, self.mark.unconfirmed, 0)
        has_room = block + PLAIN_ID + plain.value_length <= self.max_payload
        put_plain(&self.out, self.subject, self.plain_mark, &plain, block, &numbered if has_room else NULL)
        self.messages += 1
        self.largest = max(self.largest, block + PLAIN_ID + plain.value_length)
        return 0


cdef inline bint continues(const record_ref* ref) noexcept nogil:
    """Return whether the next record of a list belongs to the same append. It may have expired, for example."""
    return end_of_fields(ref) != ref.payload + ref.payload_len and ref[1].offset == ref.offset + 1
