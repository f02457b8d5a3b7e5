cdef enum:
    PLAIN_ID = 62  # the length of the header `Liftbridge-Copy-Id` with its line break

cdef bytes INVALID_PLAIN_HEADER

cdef bytes plain_copy_mark(bytes stream_id)


cdef class PlainNatsRoute:
    cdef readonly bytes prefix
    cdef readonly bytes mark


cdef struct PlainMessage:
    const uint8_t* fields  # of a serialized protobuf message
    const uint8_t* end
    uint64_t headers_field
    const uint8_t* value
    size_t value_length

# Return the size of the header block of the plain copy, or -1 if NATS cannot represent a header.
cdef Py_ssize_t plain_block_size(const PlainMessage* message, size_t marks_length) noexcept nogil
# Append the HPUB command of a plain copy. `marks` has the mark of each stream that stores the envelope.
# `numbered` adds the copy's id, which `block_size` does not include.
cdef int put_plain(
    ByteBuffer* b, bytes subject, bytes marks, const PlainMessage* message, size_t block_size,
    const ProducerNumber* numbered=*,
) except -1
# Read the id from the header block of a plain copy, if it is one and has an id.
cdef void number_plain_copy(const uint8_t* block, size_t block_size, ProducerNumber* numbered) noexcept nogil
# Return whether the header block of a NATS message is that of a plain copy with this mark.
cdef bint is_plain_copy(const uint8_t* mark, const uint8_t* block, size_t block_size) noexcept nogil
# Return whether it is that of a plain copy with the mark of any stream.
cdef bint is_any_plain_copy(const uint8_t* block, size_t block_size) noexcept nogil
