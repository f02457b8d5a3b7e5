# The number of a message among those of its producer, in publish requests and envelopes. Included by _wire.pyx.

cdef enum:
    PRODUCER_FIELD = 1001  # of PublishRequest and Message, and the three after it
    NUMBER_BITS = 40  # as PLACE_BITS in batch.h
    LARGEST_UNACKED = 0xFFFFFF


cdef struct Numbered:
    uint64_t producer  # 0 without a number
    uint64_t number
    uint32_t unacked
    uint32_t age       # ms


cdef void get_numbered(const Field* field, Numbered* numbered) noexcept nogil:
    """Take the field if it is one of the four."""
    if field.number == PRODUCER_FIELD and field.wire == 1:
        memcpy(&numbered.producer, field.data, 8)
    elif field.number == PRODUCER_FIELD + 1 and field.wire == 1:
        memcpy(&numbered.number, field.data, 8)
    elif field.number == PRODUCER_FIELD + 2 and field.wire == 5:
        memcpy(&numbered.unacked, field.data, 4)
    elif field.number == PRODUCER_FIELD + 3 and field.wire == 5:
        memcpy(&numbered.age, field.data, 4)


cdef inline size_t numbered_size(const Numbered* numbered) noexcept nogil:
    if not numbered.producer:
        return 0
    return 2 * (2 + 8) + (2 + 4 if numbered.unacked else 0) + (2 + 4 if numbered.age else 0)


cdef inline void put_numbered(Bytes* b, const Numbered* numbered) noexcept nogil:
    if numbered.producer:
        put_varint(b, (PRODUCER_FIELD << 3) | 1)
        put(b, <const uint8_t*> &numbered.producer, 8)
        put_varint(b, ((PRODUCER_FIELD + 1) << 3) | 1)
        put(b, <const uint8_t*> &numbered.number, 8)
        if numbered.unacked:
            put_varint(b, ((PRODUCER_FIELD + 2) << 3) | 5)
            put(b, <const uint8_t*> &numbered.unacked, 4)
        if numbered.age:
            put_varint(b, ((PRODUCER_FIELD + 3) << 3) | 5)
            put(b, <const uint8_t*> &numbered.age, 4)


cdef inline uint64_t number_place(const Numbered* numbered) noexcept nogil:
    """Return the number in the form of the log."""
    cdef uint64_t number = numbered.number & ((<uint64_t> 1 << NUMBER_BITS) - 1)
    return number | <uint64_t> min(numbered.unacked, LARGEST_UNACKED) << NUMBER_BITS
