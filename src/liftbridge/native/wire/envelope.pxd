cdef enum:
    ENVELOPE_HEADER = 8
    ENVELOPE_HEADER_CRC = 12
    TYPE_PUBLISH = 0
    TYPE_ACK = 1
    POLICY_LEADER = 0
    POLICY_ALL = 1
    POLICY_NONE = 2
    # A PUB command with an ack inbox must not exceed the default limit of nats-server for a control line.
    MAX_INBOX = 2048
    MAX_HEADER_NAME = 32767
    MAX_HEADERS = 32767
    MARK_CONTENT = 40  # the length of MESSAGE_COPY_OF_FIELD
    NUMBER_BITS = 40  # equals PLACE_BITS in batch.h
    MAX_UNACKED = 0xFFFFFF

cdef uint8_t MAGIC[4]

cdef struct ProducerNumber:  # the sequence number of a message among those of its producer
    uint64_t producer  # 0 without a number
    uint64_t number
    uint32_t unacked  # how many earlier messages had no ack when this one was sent
    uint32_t age  # ms since the first attempt to send the message

cdef struct HeaderSummary:
    uint32_t count
    int64_t ttl  # ns, or TTL_NONE or TTL_BAD
    bint are_refused  # a name is too long, or there are too many
    bint are_special  # whether one may have a meaning for the server, such as an id, a TTL or a delay
    bint has_condition  # whether a name begins with Nats-Expected-

cdef struct Envelope:
    int64_t expected_offset
    const uint8_t* key
    Py_ssize_t key_length  # -1 = none
    const uint8_t* value
    size_t value_length
    const uint8_t* inbox
    size_t inbox_length
    const uint8_t* correlation
    size_t correlation_length
    int64_t policy
    HeaderSummary headers
    bint json  # whether the publisher gets JetStream-style JSON acks
    const uint8_t* stream  # the stream that the message was published to
    size_t stream_length
    bint relayed  # whether a server published it for a gRPC client; only servers set the subject
    ProducerNumber numbered
    const uint8_t* mark  # the mark of a NATS copy (copy_marks.pxi), or NULL
    Append append  # with events, the value and the headers above are those of the last one

cdef bint is_jetstream_condition(const uint8_t* name, size_t length) noexcept nogil
# Decode the `Message` of a publish envelope. Returns 0, -1 if it is invalid, or -2 if out of memory.
cdef int decode_message(const uint8_t* p, size_t length, Envelope* envelope, ByteBuffer* headers) noexcept nogil
# These three return the same as `decode_message`, and write the headers as they are stored.
cdef int decode_header(const uint8_t* data, size_t length, HeaderSummary* summary, ByteBuffer* headers) noexcept nogil
# Decode an event, whose headers replace those before. The data of an empty value is NULL.
cdef int decode_event(
    const ProtoField* event, ProtoField* value, HeaderSummary* summary, ByteBuffer* headers,
) noexcept nogil
# Check all events of an append, and decode the last. The summary has the flaws of all.
cdef int decode_events(
    const Append* append, ProtoField* value, HeaderSummary* summary, ByteBuffer* headers,
) noexcept nogil
# Return the protobuf in an envelope of type `kind`, or NULL if the data is not one: too short, wrong magic, version,
# type, header length or CRC.
cdef const uint8_t* envelope_payload(const uint8_t* data, size_t length, uint8_t kind) noexcept nogil
# Store `field` in `numbered` if it is one of the four producer number fields.
cdef void get_numbered(const ProtoField* field, ProducerNumber* numbered) noexcept nogil
cdef size_t numbered_size(const ProducerNumber* numbered) noexcept nogil
cdef void put_numbered(ByteBuffer* b, const ProducerNumber* numbered) noexcept nogil
# Pack the producer number and the count of unacked messages into 64 bits, as the log stores them.
cdef uint64_t number_place(const ProducerNumber* numbered) noexcept nogil
