cdef extern from "native/shared/grpc.h" nogil:
    enum: GRPC_PREFIX
    uint8_t* grpc_prefix_write(uint8_t* out, uint32_t length)

cdef struct MessageScan:  # the result of `find_whole`; `whole_messages` explains the fields
    size_t end
    int flag
    int64_t length

cdef size_t message_length(const uint8_t* p) noexcept nogil
cdef void find_whole(const uint8_t* data, size_t size, size_t max_message, MessageScan* scan) noexcept nogil
cdef void put_grpc_prefix(ByteBuffer* b, size_t length) noexcept nogil
