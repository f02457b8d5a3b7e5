# Decodes the acks that publish calls receive. Any NATS client can send one, so they are checked like requests.
#
# Uses: bytes, reasons

cdef inline int decode_ack(const uint8_t* p, size_t length, DecodedAck* ack) noexcept nogil:
    cdef const uint8_t* end = p + length
    cdef ProtoField field
    ack.data = ack.stream.data = ack.correlation.data = ack.reason.data = ack.text.data = p
    ack.stream.length = ack.correlation.length = ack.reason.length = ack.text.length = 0
    ack.length = length
    ack.error = ACK_OK
    ack.offset = 0
    ack.reception = 0
    ack.duplicate = False
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return -1
        if field.wire == 2 and field.number in (
            ACK_STREAM_FIELD, ACK_PARTITION_SUBJECT_FIELD, ACK_MSG_SUBJECT_FIELD, ACK_ACK_INBOX_FIELD,
            ACK_CORRELATION_ID_FIELD, ACK_REASON_FIELD, ACK_REASON_CODE_FIELD,
        ):
            if not is_utf8(field.data, field.length):
                return -1
            if field.number == ACK_STREAM_FIELD:
                ack.stream = field
            elif field.number == ACK_CORRELATION_ID_FIELD:
                ack.correlation = field
            elif field.number == ACK_REASON_FIELD:
                ack.text = field
            elif field.number == ACK_REASON_CODE_FIELD:
                ack.reason = field
        elif field.wire == 0:
            if field.number == ACK_OFFSET_FIELD:
                ack.offset = <int64_t> field.value
            elif field.number == ACK_RECEPTION_TIMESTAMP_FIELD:
                ack.reception = <int64_t> field.value
            elif field.number == ACK_ACK_ERROR_FIELD:
                ack.error = field.value
            elif field.number == ACK_DUPLICATE_FIELD:
                ack.duplicate = field.value != 0
    return 0


cdef bytes error_in(const DecodedAck* ack):
    code, reason, text = error_of_ack(ack.error, ack.reason.data[:ack.reason.length], ack.text.data[:ack.text.length])
    return encode_error(code, reason, text, <uint64_t> ack.offset if reason == b"KEY_CONFLICT" else 0)
