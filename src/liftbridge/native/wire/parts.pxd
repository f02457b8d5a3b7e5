cdef enum:
    # PartHeader.numbering: who has numbered the messages
    UNNUMBERED = 0
    NUMBERED_BY_SERVER = 1
    NUMBERED_PER_PARTITION = 2  # the client, without gaps
    NUMBERED_PER_STREAM = 3  # the client, with PARTITION_BY_KEY or PARTITION_SPREAD

cdef enum:
    # ResultHeader.status. Unless it is PART_ANSWERED, the result has no outcomes, and its only error is the cause.
    PART_ANSWERED = 0
    PART_PERMANENT_ERROR = 1  # nothing was stored, and resending would not help
    PART_RETRYABLE_ERROR = 2  # neither this part nor its successors were stored; resend them
    PART_INTERRUPTED = 3  # any of the lane's parts may be stored; resend them

cdef uint64_t NO_NUMBER  # stands for the number of a message that expects no ack

cdef packed struct PartHeader:
    uint8_t stream_id[16]
    uint64_t sender  # a random id of the lane
    uint64_t attempt_id  # identifies this attempt to send the part
    uint64_t previous  # the attempt that the leader must have accepted last, or 0 if the lane has nothing in flight
    uint64_t producer
    uint64_t oldest_number  # with NUMBERED_BY_SERVER, the lowest one that may be resent
    uint32_t partition
    uint32_t key_partitions  # with NUMBERED_PER_STREAM, the partition count that has placed the keys
    uint32_t age  # ms since an earlier attempt that may have stored the part, or 0
    uint32_t count  # of its messages
    uint32_t length  # of the inbox and the runs
    uint32_t inbox_length  # 0 unless its client has chosen an inbox
    uint8_t kind  # a `PublishCallKind`
    uint8_t policy
    uint8_t numbering
    uint8_t is_awaited

cdef packed struct MessageRun:  # followed by a correlation id and the records
    int64_t expected_offset
    int64_t after  # the condition of an append
    uint32_t count  # of its messages
    uint32_t length  # of the correlation id and the records
    uint32_t age  # as in `ProducerNumber`
    uint32_t events  # the records of an append, which is one message; otherwise 0
    uint32_t correlation_length  # 0 unless its part has an inbox
    uint8_t is_conditional, has_bad_ttl, has_refused_headers
    uint8_t is_placeholder  # whether it only uses up the number of a refused message

cdef packed struct ResultHeader:
    uint64_t attempt_id
    int64_t commit_time
    uint32_t status
    uint32_t ranges
    uint32_t errors

cdef packed struct OutcomeRange:  # of consecutive messages of a part
    int64_t offset  # of the first, or -1
    int64_t timestamp
    uint32_t count
    uint32_t error  # its position among the errors of the result, from 1; 0 for none
    uint8_t is_duplicate

# Return the address after `size` bytes of a frame. Raises ValueError if that is beyond `end`.
cdef const uint8_t* skip_bytes(const uint8_t* p, const uint8_t* end, uint64_t size) except NULL
# Return the end of the part at `p`. Raises ValueError unless it is valid, and ends within `end`.
cdef const uint8_t* check_part(const uint8_t* p, const uint8_t* end) except NULL
cdef const uint8_t* first_record(const MessageRun* run) noexcept
cdef const MessageRun* next_run(const MessageRun* run) noexcept
# Return the end of the result at `p`, and add its errors to `errors`. Raises ValueError if it is invalid.
cdef const uint8_t* check_result(const uint8_t* p, const uint8_t* end, list errors) except NULL


cdef class FrameWriter:
    cdef ByteBuffer data
    cdef ReadCycle read_cycle
    cdef object send
    cdef object bound_flush

    # `owner` is the `Part` that has `body`.
    cdef int add_part(self, const PartHeader* header, const uint8_t* body, owner) except -1
    cdef int add_result(self, ResultHeader header, const OutcomeRange* outcomes, errors) except -1
    cdef int add_failure(self, uint64_t attempt_id, uint32_t status, bytes error) except -1

    # Internal to this part:
    cdef int flush_soon(self) except -1
