# Unlike `str`, this type admits subclasses, such as `Reason`.
ctypedef object Text  # builtins.str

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
    REASON_CODE_TAG_BYTES = 2

# Why the leader of a partition has not stored a message.
cdef struct Refusal:
    int error  # an Ack.Error, or one of the errors in jetstream.pxd
    const char* reason  # the name of a `Reason`, or of a PublishAsyncError.Code if none is more specific
    const char* text
    size_t length  # of `text`

cdef Refusal refusal_for(const char* reason, const char* text, int error) noexcept nogil
# Return the code, the reason and the text of the PublishAsyncError for the fields of a negative ack.
cdef tuple error_of_ack(uint64_t error, bytes reason, bytes text)
# Return a serialized PublishAsyncError.
cdef bytes encode_error(int code, bytes reason, bytes text, uint64_t newest=*)
cdef bint is_valid_error(const uint8_t* p, const uint8_t* end) noexcept
# Return the code, the reason and the text of a serialized PublishAsyncError.
cdef tuple decode_error(bytes error)
# `offset` is the newest one of the key in a conflict.
cdef bytes error_of_refusal(const Refusal* refusal, int64_t offset)
# Return a cause, followed by the advice for its reason.
cdef bytes text_with_advice(reason, cause)
# Return the cause in the result of `text_with_advice`.
cdef str without_advice(bytes reason, bytes text)
# Return the error for a message that is not stored and may be published again.
cdef bytes temporary_error(str cause)
# Return the error for a `Reason` and a text.
cdef bytes error_of_failure(tuple failure)
cdef bytes readonly_error()
cdef bytes too_large_for_nats(size_t size, size_t limit)
# These two look an error up in the table of protocol/reasons.py.
cdef bint is_temporary(bytes error) except -1
cdef bint needs_reconnect(bytes error) except -1
# Return the text of an error without its advice.
cdef str cause_of(bytes error)
# Return the error for a message that an earlier attempt may have stored.
cdef bytes with_unknown_outcome(bytes error)
cdef size_t reason_code_size(size_t length) noexcept nogil
# Append the `reasonCode` field, for which the caller has reserved `reason_code_size` bytes.
cdef void put_reason_code(ByteBuffer* b, const char* reason, size_t length) noexcept nogil
