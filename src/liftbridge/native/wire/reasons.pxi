# The error codes of negative acks, and the field `reasonCode` of PublishAsyncError and Ack.
#
# Servers, including earlier releases, send a refusal as a code and a text, so the reason code is derived from the text
# with the table in protocol/reasons.py. Only refused messages get here, and the result is cached.
#
# Uses: bytes

from liftbridge.protocol.reasons import reason_in_text

cdef tuple ERROR_NAMES = (  # the names in the enum PublishAsyncError.Code, indexed by value
    "UNKNOWN", "BAD_REQUEST", "NOT_FOUND", "INTERNAL", "READONLY", "INCORRECT_OFFSET", "ENCRYPTION_FAILED",
    "PERMISSION_DENIED",
)
cdef dict reasons_by_refusal = {}
cdef dict encoded_reasons = {}  # never cleared, because callers keep pointers into the values


cdef int refusal_of(uint64_t error, const uint8_t* reason, size_t* length, const char** text) noexcept nogil:
    if error == ACK_INCORRECT_OFFSET:
        text[0] = "incorrect expected offset"
        length[0] = 0
        return ERROR_INCORRECT_OFFSET
    if error == ACK_TOO_LARGE:
        text[0] = "the message is larger than clustering.replication.max.bytes allows"
        length[0] = 0
        return ERROR_BAD_REQUEST
    if error == ACK_ENCRYPTION:
        text[0] = "the value could not be encrypted"
        length[0] = 0
        return ERROR_ENCRYPTION
    if length[0] == 0:
        text[0] = "the partition leader could not store the message"
        return ERROR_UNKNOWN
    text[0] = ""
    if starts_with(reason, length[0], "the partition is readonly"):
        return ERROR_READONLY
    if starts_with(reason, length[0], "the message has ") or starts_with(reason, length[0], "the header ") \
            or starts_with(reason, length[0], "the subject "):
        return ERROR_BAD_REQUEST
    text[0] = "the partition leader could not store the message: "
    return ERROR_UNKNOWN  # a temporary error, such as a full disk: clients retry


cdef inline bint starts_with(const uint8_t* data, size_t length, const char* words) noexcept nogil:
    return length >= strlen(words) and memcmp(data, words, strlen(words)) == 0


cdef const char* reason_code(int code, const char* text, const uint8_t* rest, size_t rest_length) noexcept with gil:
    cdef bytes message = <bytes> text + PyBytes_FromStringAndSize(<const char*> rest, rest_length)
    cdef bytes found = reasons_by_refusal.get((code, message))
    if found is None:
        name = reason_in_text(ERROR_NAMES[code], message.decode(errors="replace"))
        if len(reasons_by_refusal) >= MAX_CACHED_REFUSALS:
            reasons_by_refusal.clear()
        found = reasons_by_refusal[code, message] = encoded_reasons.setdefault(name, name.encode())
    return PyBytes_AS_STRING(found)


cdef inline const char* reason_code_of_ack(uint64_t error, const uint8_t* reason, size_t length) noexcept nogil:
    cdef const char* text = NULL
    cdef int code
    if error == ACK_OK:
        return NULL
    code = refusal_of(error, reason, &length, &text)
    return reason_code(code, text, reason, length)


cdef inline size_t reason_code_size(const char* reason) noexcept nogil:
    return 0 if reason == NULL else REASON_CODE_TAG_BYTES + 1 + strlen(reason)


cdef inline void put_reason_code(ByteBuffer* b, const char* reason) noexcept nogil:
    if reason != NULL:
        put_varint(b, (REASON_CODE_FIELD << 3) | 2)
        put_varint(b, strlen(reason))
        put(b, <const uint8_t*> reason, strlen(reason))
