# The field `reasonCode` of PublishAsyncError and Ack. Included by _wire.pyx.
#
# Refusals travel between servers as a code and a text, also from earlier releases, so the reason comes from the table
# in reasons.py. Only refused messages get here, and a repeated text costs one dictionary lookup.

from liftbridge.protocol.reasons import reason_in_text

cdef enum:
    REASON_CODE_FIELD = 1085
    REASON_CODE_TAG_BYTES = 2
    MAX_CACHED_REFUSALS = 256

cdef tuple ERROR_NAMES = (  # of PublishAsyncError.Code, by number
    "UNKNOWN", "BAD_REQUEST", "NOT_FOUND", "INTERNAL", "READONLY", "INCORRECT_OFFSET", "ENCRYPTION_FAILED",
    "PERMISSION_DENIED",
)
cdef dict reasons_by_refusal = {}
cdef dict encoded_reasons = {}  # never cleared, because callers keep pointers into the values


cdef const char* reason_code(int code, const char* text, const uint8_t* rest, size_t rest_length) noexcept with gil:
    """Return the reason of a PublishAsyncError whose message is `text` followed by `rest`."""
    cdef bytes message = <bytes> text + PyBytes_FromStringAndSize(<const char*> rest, rest_length)
    cdef bytes found = reasons_by_refusal.get((code, message))
    if found is None:
        name = reason_in_text(ERROR_NAMES[code], message.decode(errors="replace"))
        if len(reasons_by_refusal) >= MAX_CACHED_REFUSALS:
            reasons_by_refusal.clear()
        found = reasons_by_refusal[code, message] = encoded_reasons.setdefault(name, name.encode())
    return PyBytes_AS_STRING(found)


cdef inline const char* reason_code_of_ack(uint64_t error, const uint8_t* reason, size_t length) noexcept nogil:
    """Return the reason of an Ack with these fields `ackError` and `reason`; NULL for a positive one."""
    cdef const char* text = NULL
    cdef int code
    if error == ACK_OK:
        return NULL
    code = refusal_of(error, reason, &length, &text)
    return reason_code(code, text, reason, length)


cdef inline size_t reason_code_size(const char* reason) noexcept nogil:
    """Return the size of the encoded field. Reasons are shorter than 128 bytes."""
    return 0 if reason == NULL else REASON_CODE_TAG_BYTES + 1 + strlen(reason)


cdef inline void put_reason_code(Bytes* b, const char* reason) noexcept nogil:
    """Append the field, for which the caller has reserved `reason_code_size` bytes."""
    if reason != NULL:
        put_varint(b, (REASON_CODE_FIELD << 3) | 2)
        put_varint(b, strlen(reason))
        put(b, <const uint8_t*> reason, strlen(reason))
