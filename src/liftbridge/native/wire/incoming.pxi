# Decodes what NATS delivers to a partition, so that the later steps treat envelopes and plain messages alike.
#
# Uses: bytes, ttl, appends, envelope, reasons, jetstream, copy_marks

# Copying this is faster than a memset, which compilers turn into an instruction with a long start-up time.
cdef Envelope PLAIN_ENVELOPE
PLAIN_ENVELOPE.key_length = -1
PLAIN_ENVELOPE.headers = HeaderSummary(0, TTL_NONE, False, False, False)


cdef inline int decode_incoming(
    IncomingMessage* message, const uint8_t* payload, size_t length, bint json, ByteBuffer* headers,
) except -1 nogil:
    cdef Envelope* envelope = &message.envelope
    cdef const uint8_t* encoded = envelope_payload(payload, length, TYPE_PUBLISH)
    cdef int status = -1
    if encoded != NULL:
        status = decode_message(encoded, length - (encoded - payload), envelope, headers)
        if status == -2:
            return out_of_memory()
    message.size = length
    message.enveloped = status == 0
    message.has_conditions = False
    message.outcome = NULL
    message.records = NULL
    if message.enveloped:
        if envelope.mark != NULL:
            message.size -= MARK_BYTES
        return 0
    envelope[0] = PLAIN_ENVELOPE
    envelope.value = payload
    envelope.value_length = length
    headers.length = 0
    if json:
        envelope.inbox = envelope.correlation = message.reply
        envelope.inbox_length = message.reply_length
        envelope.json = True
        envelope.policy = POLICY_ALL
        envelope.expected_offset = -1
    return 0


cdef inline void take_key_from_subject(IncomingMessage* message, uint32_t tokens) noexcept nogil:
    cdef Envelope* envelope = &message.envelope
    if tokens and envelope.key_length < 0:
        envelope.key = message.subject
        envelope.key_length = tokens_length(message.subject, message.subject_length, tokens)
        if not envelope.value_length:
            envelope.value = NULL  # a tombstone, like any message with a key and an empty value
