cdef enum:
    PARTITION_BY_KEY = -2

cpdef enum PublishCallKind:
    UNARY_CALL  # `Publish` or `PublishToSubject`
    APPEND_CALL
    STREAM_CALL  # `PublishAsync`
    BATCH_CALL

cdef struct DecodedRequest:
    const uint8_t* start  # of the serialized request
    const uint8_t* end
    size_t size  # what a quota counts
    const uint8_t* key
    size_t key_length
    const uint8_t* value
    size_t value_length
    const uint8_t* stream
    size_t stream_length
    const uint8_t* correlation
    size_t correlation_length
    int64_t partition
    bint by_key  # the server has chosen `partition`
    uint32_t key_partitions  # with a number per stream, the partition count that has placed the key
    int64_t policy
    int64_t expected_offset
    bint is_batched  # whether it is a message of a `PublishBatchRequest`
    bint has_jetstream_condition  # whether the name of a header begins with Nats-Expected-
    size_t headers_size  # the encoded size of all header entries
    const uint8_t* inbox  # only unary calls use it
    size_t inbox_length
    ProducerNumber numbered
    Append append

# Decode a `PublishRequest`, or with `appends` an `AppendRequest`. Returns -1 if it is invalid.
cdef int decode_request(const uint8_t* p, const uint8_t* end, bint appends, DecodedRequest* request) noexcept nogil
# Store one field of a `PublishRequest`. Returns -1 if it is invalid.
cdef int get_request_field(const ProtoField* field, DecodedRequest* request) noexcept nogil
# Choose the partition by the CRC-32 of the key, as the Python client and go-liftbridge do.
cdef void choose_partition(DecodedRequest* request, uint32_t partitions) noexcept nogil
# Append the headers of a request as the headers field of a Message.
cdef void put_request_headers(ByteBuffer* b, const DecodedRequest* request) noexcept nogil
cdef bint is_unary(PublishCallKind kind) noexcept nogil
