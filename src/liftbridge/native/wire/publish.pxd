cpdef enum PublishWaitReason:
    NO_WAIT
    BACKLOG  # the call has too many unacked messages or unsent responses
    WINDOW_FULL  # the lane has used up its share
    PARTITION_NOT_READY  # and the message cannot wait in its lane
    METADATA_UNCONFIRMED  # the request would be refused, but this server may not know of a recent change
    PRODUCER_UNPLACED  # see `PublishCall.place_producer`
    ACK_INBOX_UNCHECKED
    PAYLOAD_LIMIT  # NATS may have raised its limit
    LANE_NOT_EMPTY  # the message goes through NATS, and would overtake earlier ones
    QUOTA_EXCEEDED


cdef class PublishCall(InlineRequestHandler):
    cdef uint64_t number
    cdef readonly PublishCallKind kind
    cdef readonly CallResponses responses
    cdef CallRouting routing
    cdef NatsSender nats  # None until it is needed
    cdef RouteTable table
    cdef readonly SendBuffer upstream
    cdef public bint silent  # whether the caller of a unary call does not wait for an ack
    cdef public bint is_internal  # whether the server itself publishes
    cdef object permit  # see `restrict`; None without authorization
    cdef PermittedRoutes permitted
    cdef readonly uint64_t denied  # the number of messages that `permit` has refused
    cdef public QuotaMeter meter
    cdef public PublisherCounter counter  # None if the messages are not counted here
    cdef public int64_t credit  # the cost that the call may publish in its turn
    cdef int64_t request_cost
    cdef bint skips_windows  # see `ShareTable.admits`
    cdef readonly PublishWaitReason wait_reason
    cdef readonly tuple blocked  # the stream, the partition and the correlation id of the request that waits
    cdef readonly object wait_detail  # what it waits for, depending on `wait_reason`
    cdef public bint metadata_checked  # set after handling METADATA_UNCONFIRMED
    cdef public bint limit_checked  # set after handling PAYLOAD_LIMIT
    cdef public bint inbox_checked  # set after handling ACK_INBOX_UNCHECKED
    cdef public bint lane_awaited  # set after handling LANE_NOT_EMPTY
    cdef CallStream subject_stream  # see `use_subject`
    cdef CallStream last_stream  # the last result of `find`
    cdef bytes denial  # the error, if `find` has returned None because `permit` denies the stream
    cdef StreamRoute sent  # the route of the last published message
    cdef uint64_t table_version
    cdef dict unusable  # by stream name: the error of a denial, or None if there is no such stream

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1

    # Internal to this part:
    cdef Py_ssize_t take(self, const uint8_t* data, size_t size, tuple failure, const char** problem) except -1
    cdef PublishWaitReason begin_request(self, int64_t cost) noexcept
    cdef int publish_batch(self, DecodedRequest* common, size_t count, tuple failure) except -1
    cdef int publish(self, DecodedRequest* request, CallStream stream, tuple failure) except -1
    cdef int publish_valid(self, DecodedRequest* request, CallStream stream, tuple failure) except -1
    cdef list overtaken_parts(self, PublishLane lane)
    cdef int wait_or_fail(self, DecodedRequest* request, PublishWaitReason reason, tuple failure) except -1
    cdef int refuse_if_current(self, DecodedRequest* request, CallStream stream, bytes error, tuple failure) except -1
    cdef CallStream find(self, DecodedRequest* request)
    cdef StreamRoute authorize(self, bytes name)
    cdef int refuse(self, DecodedRequest* request, bytes error, bint is_placed=*) except -1
    cdef int refuse_for_good(self, DecodedRequest* request, CallStream stream, bytes error) except -1
    cdef int flush(self) except -1
