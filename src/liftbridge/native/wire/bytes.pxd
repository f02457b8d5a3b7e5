cdef extern from "native/shared/varint.h" nogil:
    size_t varint_size(uint64_t value)
    uint8_t* varint_write(uint8_t* out, uint64_t value)
    const uint8_t* varint_read(const uint8_t* p, const uint8_t* end, uint64_t* value)
    const uint8_t* varint_read_short(const uint8_t* p, const uint8_t* end, uint64_t* value)

cdef extern from * nogil:
    void prefetch "__builtin_prefetch" (const void* address)

cdef enum:
    # An empty buffer above this capacity is freed, because thousands of partitions and calls may be idle.
    IDLE_BUFFER_BYTES = 4096

cdef struct ByteBuffer:
    uint8_t* data
    size_t length
    size_t capacity

cdef void bytes_init(ByteBuffer* b) noexcept nogil
cdef void bytes_free(ByteBuffer* b) noexcept nogil
# Allocate space for `more` bytes. Returns 0, or -1 if out of memory.
cdef int bytes_reserve(ByteBuffer* b, size_t more) noexcept nogil
cdef void put(ByteBuffer* b, const void* data, size_t length) noexcept nogil
# Allocate space for the data, and append it. Raises MemoryError.
cdef int add_bytes(ByteBuffer* b, const void* data, size_t length) except -1 nogil
cdef void put_byte(ByteBuffer* b, uint8_t value) noexcept nogil
# Return the content as bytes, and empty the buffer.
cdef object bytes_take(ByteBuffer* b)
# Empty the buffer, and free its memory if that exceeds IDLE_BUFFER_BYTES.
cdef void bytes_clear(ByteBuffer* b) noexcept nogil
cdef int out_of_memory() except -1 nogil
# The finalizer of SplitMix64. Stored producer ids depend on it.
cdef uint64_t mix_bits(uint64_t value) noexcept nogil
cdef void put_varint(ByteBuffer* b, uint64_t value) noexcept nogil
# Write a varint of exactly `size` bytes, into space that was left for it.
cdef void write_padded_varint(uint8_t* p, uint64_t value, int size) noexcept nogil
# Return the size of a field with a one-byte tag, or 0 if it is empty and left out.
cdef size_t field_size(size_t length) noexcept nogil
cdef void put_field(ByteBuffer* b, uint8_t number, const uint8_t* data, size_t length) noexcept nogil
cdef size_t number_size(uint64_t value) noexcept nogil
cdef void put_number(ByteBuffer* b, uint8_t number, uint64_t value) noexcept nogil

cdef struct ProtoField:
    uint64_t number
    int wire  # 0 varint, 1 fixed64, 2 length-delimited, 5 fixed32, -1 a skipped group
    uint64_t value  # of a varint
    const uint8_t* data
    size_t length  # of a length-delimited field

# Read a field of a message. Returns its end, or NULL if the message is invalid.
cdef const uint8_t* get_field(const uint8_t* p, const uint8_t* end, ProtoField* field) noexcept nogil
# Return whether the bytes are valid UTF-8 (RFC 3629: no surrogates, no overlong forms).
cdef int is_utf8(const uint8_t* p, size_t length) noexcept nogil
# Return whether the bytes can be the subject in a PUB command: limited length, no white space or control characters, no
# empty token. Wildcards are allowed, because nats-server takes them literally.
cdef int is_publish_subject(const uint8_t* p, size_t length, size_t limit) noexcept nogil
# Parse 1 to 18 decimal digits. Returns -1 for anything else.
cdef int get_decimal(const uint8_t* p, size_t length, uint64_t* value) noexcept nogil
cdef size_t decimal_size(uint64_t value) noexcept nogil
cdef void put_decimal(ByteBuffer* b, size_t value) noexcept nogil
cdef bint bytes_equal(const void* data, size_t length, const void* other, size_t other_length) noexcept nogil
