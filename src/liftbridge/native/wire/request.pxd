cdef enum:
    PARTITION_BY_KEY = -2
    PARTITION_SPREAD = -3

cpdef enum PublishCallKind:
    UNARY_CALL  # `Publish` or `PublishToSubject`
    APPEND_CALL
    STREAM_CALL  # `PublishAsync`
    BATCH_CALL

cdef struct DecodedMessage:  # what can differ between the messages of a batch
    const uint8_t* start  # of the serialized message
    const uint8_t* end
    const uint8_t* key
    const uint8_t* value
    const uint8_t* correlation
    uint32_t key_length, value_length, correlation_length
    uint32_t headers_size  # the encoded size of all header entries
    uint32_t stored_headers, stored_headers_length  # their place in `DecodedRequest.headers`
    int64_t expected_offset
    HeaderSummary headers

cdef struct DecodedRequest:
    DecodedMessage message
    ByteBuffer* headers  # those of all messages of the request, as they are stored
    size_t size  # what a quota counts
    const uint8_t* stream
    size_t stream_length
    int64_t partition
    bint by_key  # the server has chosen `partition`
    uint32_t key_partitions  # with a number per stream, the partition count that has placed the key
    int64_t policy
    bint is_batched  # whether it is a message of a `PublishBatchRequest`
    const uint8_t* inbox  # only unary calls use it
    size_t inbox_length
    ProducerNumber numbered
    Append append

# The functions that decode return whether their input is valid.

cdef void begin_request(const uint8_t* p, const uint8_t* end, ByteBuffer* headers, DecodedRequest* request) noexcept
cdef void begin_message(const uint8_t* p, const uint8_t* end, ByteBuffer* headers, DecodedMessage* message) noexcept
# Decode the `PublishRequest` of `begin_request`, or with `appends` the `AppendRequest`.
cdef bint decode_request(DecodedRequest* request, bint appends) except -1
# Decode one field of a `PublishRequest`.
cdef bint get_request_field(const ProtoField* field, DecodedRequest* request) except -1
# Likewise, but ignore it unless a `BatchMessage` has it too.
cdef bint get_message_field(const ProtoField* field, DecodedMessage* message, ByteBuffer* headers) except -1
# Choose the partition by the CRC-32 of the key, as the Python client and go-liftbridge do.
cdef void choose_partition(DecodedRequest* request, uint32_t partitions) noexcept nogil
# Choose the partition whose turn it is, for a message without a key.
cdef void choose_in_turn(DecodedRequest* request, uint64_t turn, uint32_t partitions) noexcept nogil
# Append the headers of a request as the headers field of a Message.
cdef void put_request_headers(ByteBuffer* b, const DecodedRequest* request) noexcept nogil
cdef bint is_unary(PublishCallKind kind) noexcept nogil
