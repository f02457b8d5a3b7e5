cdef enum:
    # Ack.Error
    ACK_OK = 0
    ACK_UNKNOWN = 1
    ACK_INCORRECT_OFFSET = 2
    ACK_TOO_LARGE = 3
    ACK_ENCRYPTION = 4

cdef enum:
    # PublishAsyncError.Code
    ERROR_UNKNOWN = 0
    ERROR_BAD_REQUEST = 1
    ERROR_NOT_FOUND = 2
    ERROR_INTERNAL = 3
    ERROR_READONLY = 4
    ERROR_INCORRECT_OFFSET = 5
    ERROR_ENCRYPTION = 6
    ERROR_PERMISSION_DENIED = 7

cdef enum:
    REASON_FIELD = 1001  # of Ack
    REASON_CODE_FIELD = 1085
    REASON_CODE_TAG_BYTES = 2
    MAX_CACHED_REFUSALS = 256

# Return the PublishAsyncError code of a negative ack, and set `text` to its message. `reason` is the text that
# the leader wrote into the ack. The caller appends it to `text`, unless `length` is set to 0. Most causes share the
# code ACK_UNKNOWN, so invalid messages and readonly partitions are recognised by how `reason` begins.
cdef int refusal_of(uint64_t error, const uint8_t* reason, size_t* length, const char** text) noexcept nogil
# Return the reason code of a PublishAsyncError whose message is `text` followed by `rest`.
cdef const char* reason_code(int code, const char* text, const uint8_t* rest, size_t rest_length) noexcept nogil
# Return the reason code for an Ack with the given `ackError` and `reason` fields, or NULL for a positive ack.
cdef const char* reason_code_of_ack(uint64_t error, const uint8_t* reason, size_t length) noexcept nogil
# Return the size of the encoded `reasonCode` field. Reason codes are shorter than 128 bytes.
cdef size_t reason_code_size(const char* reason) noexcept nogil
# Append the `reasonCode` field, for which the caller has reserved `reason_code_size` bytes.
cdef void put_reason_code(ByteBuffer* b, const char* reason) noexcept nogil
