# The reasons of refused messages (protocol/reasons.py), and the field `reasonCode` of PublishAsyncError and Ack.
#
# Uses: bytes

from liftbridge.protocol.error_texts import with_advice
from liftbridge.protocol.reasons import ErrorClass, classify

cdef enum:
    ERROR_OVERHEAD = 64  # space for the tags, lengths and numbers of a PublishAsyncError


cdef inline Refusal refusal_for(const char* reason, const char* text, int error) noexcept nogil:
    return Refusal(error, reason, text, strlen(text))


cdef tuple error_of_ack(uint64_t error, bytes reason, bytes text):
    if error == ACK_INCORRECT_OFFSET:
        return ERROR_INCORRECT_OFFSET, b"INCORRECT_OFFSET", b"incorrect expected offset"
    if error == ACK_TOO_LARGE:
        text = b"the message is larger than clustering.replication.max.bytes allows"
        return ERROR_BAD_REQUEST, b"MESSAGE_TOO_LARGE", text
    if error == ACK_ENCRYPTION:
        return ERROR_ENCRYPTION, b"ENCRYPTION_FAILED", b"the value could not be encrypted"
    reason = reason or b"UNKNOWN"
    if reason == b"READONLY":
        return ERROR_READONLY, reason, text
    if reason == b"KEY_CONFLICT":
        return ERROR_INCORRECT_OFFSET, reason, text
    if reason == b"BAD_REQUEST":
        return ERROR_BAD_REQUEST, reason, text
    # Any other cause is temporary, such as a full disk. Clients retry after this code.
    return ERROR_UNKNOWN, reason, b"the partition leader could not store the message" + (text and b": " + text)


cdef bytes encode_error(int code, bytes reason, bytes text, uint64_t newest=0):
    cdef bytearray space = bytearray(len(reason) + len(text) + ERROR_OVERHEAD)
    cdef ByteBuffer b = ByteBuffer(space, 0, len(space))
    put_number(&b, PUBLISH_ASYNC_ERROR_CODE_FIELD, code)
    put_field(&b, PUBLISH_ASYNC_ERROR_MESSAGE_FIELD, text, len(text))
    put_reason_code(&b, reason, len(reason))
    if newest:
        put_varint(&b, PUBLISH_ASYNC_ERROR_NEWEST_OFFSET_FIELD << 3)
        put_varint(&b, newest)
    return b.data[:b.length]


cdef bint is_valid_error(const uint8_t* p, const uint8_t* end) noexcept:
    cdef ProtoField field
    while p < end and (p := get_field(p, end, &field)) != NULL:
        if field.number in (PUBLISH_ASYNC_ERROR_MESSAGE_FIELD, PUBLISH_ASYNC_ERROR_REASON_CODE_FIELD):
            if field.wire == 2 and not is_utf8(field.data, field.length):
                return False
    return p == end


cdef tuple decode_error(bytes error):
    cdef const uint8_t* p = error
    cdef const uint8_t* end = p + len(error)
    cdef ProtoField field
    cdef int code = ERROR_UNKNOWN
    cdef bytes reason = b"", text = b""
    field.value = 0
    while p < end and (p := get_field(p, end, &field)) != NULL:
        if field.number == PUBLISH_ASYNC_ERROR_CODE_FIELD and field.wire == 0:
            code = <int> field.value
        elif field.number == PUBLISH_ASYNC_ERROR_MESSAGE_FIELD and field.wire == 2:
            text = field.data[:field.length]
        elif field.number == PUBLISH_ASYNC_ERROR_REASON_CODE_FIELD and field.wire == 2:
            reason = field.data[:field.length]
    return code, reason, text


cdef bytes error_of_refusal(const Refusal* refusal, int64_t offset):
    code, reason, text = error_of_ack(refusal.error, refusal.reason, refusal.text[:refusal.length])
    return encode_error(code, reason, text, <uint64_t> offset if reason == b"KEY_CONFLICT" else 0)


cdef bytes text_with_advice(reason, cause):
    cdef Text text = with_advice(reason, cause)
    return text.encode()


cdef str without_advice(bytes reason, bytes text):
    return text.removesuffix(text_with_advice(reason.decode(), "")).decode()


cdef bytes temporary_error(str cause):
    return encode_error(ERROR_INTERNAL, b"PUBLISH_AGAIN", text_with_advice("PUBLISH_AGAIN", cause))


cdef bytes error_of_failure(tuple failure):
    cdef Text reason, text
    reason, text = failure
    return encode_error(ERROR_INTERNAL, reason.encode(), text.encode())


cdef bytes readonly_error():
    return encode_error(ERROR_READONLY, b"READONLY", b"the partition is readonly; SetStreamReadonly makes it writable")


cdef bytes too_large_for_nats(size_t size, size_t limit):
    return encode_error(
        ERROR_INTERNAL, b"MESSAGE_TOO_LARGE",
        b"the message is larger than NATS max_payload: it takes %d bytes with its envelope, and NATS accepts %d"
        % (size, limit),
    )


cdef object class_of(bytes error):
    cdef bytes reason
    code, reason, _ = decode_error(error)
    return classify(reason.decode(), "UNKNOWN" if code in (ERROR_UNKNOWN, ERROR_INTERNAL) else "BAD_REQUEST")


cdef bint is_temporary(bytes error) except -1:
    return class_of(error) is not ErrorClass.PERMANENT


cdef bint needs_reconnect(bytes error) except -1:
    return class_of(error) is ErrorClass.RECONNECT


cdef str cause_of(bytes error):
    _, reason, text = decode_error(error)
    return without_advice(reason, text)


cdef bytes with_unknown_outcome(bytes error):
    code, reason, _ = decode_error(error)
    # The leader looks for the number before it gives any other refusal.
    if reason != b"READONLY" and (reason == b"EARLIER_MESSAGES_MISSING" or not is_temporary(error)):
        return error
    text = text_with_advice("OUTCOME_UNKNOWN", cause_of(error))
    return encode_error(ERROR_INTERNAL if code == ERROR_INTERNAL else ERROR_UNKNOWN, b"OUTCOME_UNKNOWN", text)


cdef inline size_t reason_code_size(size_t length) noexcept nogil:
    return REASON_CODE_TAG_BYTES + varint_size(length) + length


cdef inline void put_reason_code(ByteBuffer* b, const char* reason, size_t length) noexcept nogil:
    put_varint(b, (ACK_REASON_CODE_FIELD << 3) | 2)
    put_varint(b, length)
    put(b, <const uint8_t*> reason, length)
