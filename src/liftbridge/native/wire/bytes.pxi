# A growable byte buffer, the protobuf wire format, and validation of untrusted text.
#
# Readers return NULL or -1 for invalid data and never read past the given end. The `put` functions do not check the
# capacity: the caller must have called `bytes_reserve`.
#
# Uses: nothing

cdef inline void bytes_init(ByteBuffer* b) noexcept nogil:
    b.data = NULL
    b.length = 0
    b.capacity = 0


cdef inline void bytes_free(ByteBuffer* b) noexcept nogil:
    free(b.data)
    bytes_init(b)


cdef inline int bytes_reserve(ByteBuffer* b, size_t more) noexcept nogil:
    return 0 if b.length + more <= b.capacity else bytes_grow(b, b.length + more)


cdef int bytes_grow(ByteBuffer* b, size_t needed) noexcept nogil:
    cdef size_t capacity = b.capacity * 2 if b.capacity else 128
    cdef uint8_t* grown
    if capacity < needed:
        capacity = needed
    grown = <uint8_t*> realloc(b.data, capacity)
    if grown == NULL:
        return -1
    b.data = grown
    b.capacity = capacity
    return 0


cdef inline void put(ByteBuffer* b, const void* data, size_t length) noexcept nogil:
    if length:
        memcpy(b.data + b.length, data, length)
        b.length += length


cdef inline int add_bytes(ByteBuffer* b, const void* data, size_t length) except -1 nogil:
    if bytes_reserve(b, length) < 0:
        return out_of_memory()
    put(b, data, length)
    return 0


cdef inline void put_byte(ByteBuffer* b, uint8_t value) noexcept nogil:
    b.data[b.length] = value
    b.length += 1


cdef object bytes_take(ByteBuffer* b):
    cdef object taken = PyBytes_FromStringAndSize(<char*> b.data, b.length)
    bytes_clear(b)
    return taken


cdef inline void bytes_clear(ByteBuffer* b) noexcept nogil:
    b.length = 0
    if b.capacity > IDLE_BUFFER_BYTES:
        bytes_free(b)


cdef int out_of_memory() except -1 nogil:
    with gil:
        raise MemoryError("no memory for the messages of a socket read")


cdef inline void put_varint(ByteBuffer* b, uint64_t value) noexcept nogil:
    b.length = varint_write(b.data + b.length, value) - b.data


cdef inline void write_padded_varint(uint8_t* p, uint64_t value, int size) noexcept nogil:
    cdef int i
    for i in range(size - 1):
        p[i] = <uint8_t> (value | 0x80)
        value >>= 7
    p[size - 1] = <uint8_t> value


cdef inline size_t field_size(size_t length) noexcept nogil:
    return 1 + varint_size(length) + length if length else 0


cdef inline void put_field(ByteBuffer* b, uint8_t number, const uint8_t* data, size_t length) noexcept nogil:
    if length:
        put_byte(b, (number << 3) | 2)
        put_varint(b, length)
        put(b, data, length)


cdef inline size_t number_size(uint64_t value) noexcept nogil:
    return 1 + varint_size(value) if value else 0


cdef inline void put_number(ByteBuffer* b, uint8_t number, uint64_t value) noexcept nogil:
    if value:
        put_byte(b, number << 3)
        put_varint(b, value)


cdef const uint8_t* skip_group(const uint8_t* p, const uint8_t* end, uint64_t number, int depth) noexcept nogil:
    """Skip the rest of a group after its start tag. Returns NULL if it is invalid or nested too deeply."""
    cdef ProtoField field
    while depth:
        p = get_scalar(p, end, &field)
        if p == NULL:
            return NULL
        if field.wire == 4:
            return p if field.number == number else NULL
        if field.wire == 3:
            p = skip_group(p, end, field.number, depth - 1)
            if p == NULL:
                return NULL
    return NULL


cdef inline const uint8_t* get_scalar(const uint8_t* p, const uint8_t* end, ProtoField* field) noexcept nogil:
    cdef uint64_t tag = 0, length = 0
    p = varint_read_short(p, end, &tag)
    if p == NULL or tag >> 3 == 0 or tag >> 3 > 0x1FFFFFFF:
        return NULL
    field.number = tag >> 3
    field.wire = tag & 7
    field.length = 0
    field.data = p
    if field.wire == 0:
        return varint_read(p, end, &field.value)
    if field.wire == 2:
        p = varint_read_short(p, end, &length)
        if p == NULL or length > <uint64_t> (end - p):
            return NULL
        field.data = p
        field.length = <size_t> length
        return p + length
    if field.wire == 1:
        return p + 8 if end - p >= 8 else NULL
    if field.wire == 5:
        return p + 4 if end - p >= 4 else NULL
    if field.wire == 3 or field.wire == 4:
        return p
    return NULL


cdef inline const uint8_t* get_field(const uint8_t* p, const uint8_t* end, ProtoField* field) noexcept nogil:
    p = get_scalar(p, end, field)
    if p == NULL or field.wire == 4:
        return NULL
    if field.wire == 3:
        field.wire = -1
        return skip_group(p, end, field.number, 64)
    return p


cdef inline int is_utf8(const uint8_t* p, size_t length) noexcept nogil:
    cdef const uint8_t* end = p + length
    cdef const uint8_t* word_end
    cdef uint64_t word
    cdef uint8_t c, second
    while p < end:
        if length >= 8:
            word_end = p + 8 if end - p >= 8 else end  # the last word overlaps the one before it
            memcpy(&word, word_end - 8, 8)
            if word & <uint64_t> 0x8080808080808080 == 0:
                p = word_end
                continue
        c = p[0]
        if c < 0x80:
            p += 1
            continue
        if c < 0xC2 or c > 0xF4:
            return 0
        if c < 0xE0:
            if end - p < 2 or (p[1] & 0xC0) != 0x80:
                return 0
            p += 2
            continue
        if end - p < 3:
            return 0
        second = p[1]
        if (second & 0xC0) != 0x80 or (p[2] & 0xC0) != 0x80:
            return 0
        if c < 0xF0:
            if (c == 0xE0 and second < 0xA0) or (c == 0xED and second > 0x9F):
                return 0
            p += 3
            continue
        if end - p < 4 or (p[3] & 0xC0) != 0x80:
            return 0
        if (c == 0xF0 and second < 0x90) or (c == 0xF4 and second > 0x8F):
            return 0
        p += 4
    return 1


cdef int is_publish_subject(const uint8_t* p, size_t length, size_t limit) noexcept nogil:
    cdef size_t i
    cdef uint8_t bad = 0
    if length == 0 or length > limit or p[0] <= 32 or p[0] == 127 or p[0] == 46 or p[length - 1] == 46:
        return 0
    for i in range(1, length):  # without branches, so that the compiler checks many bytes at a time
        bad |= (p[i] <= 32) | (p[i] == 127) | ((p[i] == 46) & (p[i - 1] == 46))
    return not bad


cdef inline int get_decimal(const uint8_t* p, size_t length, uint64_t* value) noexcept nogil:
    cdef uint64_t result = 0
    cdef size_t i
    if length == 0 or length > 18:
        return -1
    for i in range(length):
        if p[i] < 48 or p[i] > 57:
            return -1
        result = result * 10 + (p[i] - 48)
    value[0] = result
    return 0


cdef inline size_t decimal_size(uint64_t value) noexcept nogil:
    cdef size_t size = 1
    cdef uint64_t limit = 10
    while value >= limit and size < 20:
        limit *= 10
        size += 1
    return size


cdef inline void put_decimal(ByteBuffer* b, size_t value) noexcept nogil:
    cdef uint8_t* first = b.data + b.length
    cdef uint8_t* p = first + decimal_size(value)
    b.length = p - b.data
    while p > first:
        p -= 1
        p[0] = <uint8_t> (48 + value % 10)
        value //= 10


cdef inline bint bytes_equal(const void* data, size_t length, const void* other, size_t other_length) noexcept nogil:
    return length == other_length and memcmp(data, other, length) == 0


cdef inline uint64_t mix_bits(uint64_t value) noexcept nogil:
    value = (value ^ (value >> 30)) * 0xBF58476D1CE4E5B9ULL
    value = (value ^ (value >> 27)) * 0x94D049BB133111EBULL
    return value ^ (value >> 31)
