cdef enum:
    # PartHeader.numbering: who has numbered the messages
    UNNUMBERED = 0
    NUMBERED_BY_SERVER = 1
    NUMBERED_PER_PARTITION = 2  # the client, without gaps
    NUMBERED_PER_STREAM = 3  # the client, with PARTITION_BY_KEY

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
    uint32_t count
    uint32_t length  # of the inbox and the entries
    uint32_t inbox_length
    uint8_t kind  # a `PublishCallKind`, which determines the encoding of the messages
    uint8_t policy
    uint8_t numbering
    uint8_t is_awaited

cdef packed struct PartEntry:
    uint64_t message  # its number in the call
    uint64_t number  # this and the next two are as in `ProducerNumber`
    uint32_t unacked
    uint32_t age
    uint32_t size  # of its envelope; 0 for a placeholder, which only uses up the number of a refused message
    uint32_t length  # of the request that follows

cdef packed struct ResultHeader:
    uint64_t attempt_id
    int64_t commit_time
    uint32_t status
    uint32_t count
    uint32_t errors

cdef packed struct MessageOutcome:
    int64_t offset
    int64_t timestamp
    uint32_t error  # its position among the errors of the result, from 1; 0 for none
    uint8_t is_duplicate

# Return the end of the part at `p`. Raises ValueError unless it and all its entries end within `end`.
cdef const uint8_t* check_part(const uint8_t* p, const uint8_t* end) except NULL
cdef const PartEntry* next_entry(const PartEntry* entry) noexcept
# Return the end of the result at `p`, and add its errors to `errors`. Raises ValueError if it is invalid.
cdef const uint8_t* check_result(const uint8_t* p, const uint8_t* end, list errors) except NULL


cdef class FrameWriter:
    cdef ByteBuffer data
    cdef ReadCycle read_cycle
    cdef object send
    cdef object bound_flush

    # `body` stays valid and unchanged for as long as `owner` exists.
    cdef int add_part(self, const PartHeader* header, const uint8_t* body, owner) except -1
    cdef int add_result(self, ResultHeader header, const MessageOutcome* outcomes, errors) except -1
    cdef int add_failure(self, uint64_t attempt_id, uint32_t status, bytes error) except -1

    # Internal to this part:
    cdef int write(self, const void* data, size_t length) except -1
    cdef int flush_soon(self) except -1
