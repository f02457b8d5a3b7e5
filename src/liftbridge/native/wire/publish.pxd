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
    cdef int64_t credit  # the cost that the call may publish in its turn
    cdef int64_t request_cost
    cdef bint skips_windows  # see `ShareTable.admits`
    cdef readonly PublishWait wait  # why `feed` has stopped before a request, or None
    cdef int passed  # the checks that need no further wait (waits.pxd)
    cdef tuple failure  # the reason and the text of the error, if the current request has waited in vain
    cdef uint64_t turn  # which of its route's `turns` the current message has taken, from 1; otherwise 0
    cdef CallStream subject_stream  # see `use_subject`
    cdef CallStream last_stream  # the last result of `find`
    cdef bytes denial  # the error, if `find` has returned None because `permit` denies the stream
    cdef StreamRoute sent  # the route of the last published message
    cdef uint64_t table_version
    cdef ByteBuffer headers, messages  # of the request that is being published (`decode_batch`)
    cdef dict unusable  # by stream name: the error of a denial, or None if there is no such stream

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1

    # Internal to this part:
    cdef Py_ssize_t take(self, const uint8_t* data, size_t size, const char** problem) except -1
    cdef bint end_wait(self) except -1
    cdef Py_ssize_t decode(self, const uint8_t* p, size_t length, DecodedRequest* request) except -2
    cdef bint admit_request(self, int64_t cost) noexcept
    cdef int publish_batch(self, DecodedRequest* common, size_t count) except -1
    cdef inline int publish(self, DecodedRequest* request, CallStream stream) except -1
    cdef void spread_unnumbered(self, DecodedRequest* request, StreamRoute route) noexcept
    cdef inline int publish_valid(self, DecodedRequest* request, CallStream stream) except -1
    cdef inline bint fits_nats(self, const EnvelopeLayout* layout) noexcept
    cdef int refuse_unfit(self, DecodedRequest* request, CallStream stream, const EnvelopeLayout* layout) except -1
    cdef inline PublishWait wait_for_partition(
        self, const DecodedRequest* request, StreamRoute route, PublishLane lane, bint is_awaited, bint via_nats,
    )
    cdef PublishWait wait_for_nats(self, PublishLane lane)
    cdef inline bint charge_quota(self, const DecodedRequest* request, StreamRoute route) except -1
    cdef inline int count_published(self, const DecodedRequest* request, StreamRoute route, bint is_awaited) except -1
    cdef int stop(self, PublishWait wait) except -1
    cdef tuple failure_of(self, const DecodedRequest* request)
    cdef int stop_or_fail(self, DecodedRequest* request, PublishWait wait, bint is_placed) except -1
    cdef int refuse_if_current(self, DecodedRequest* request, CallStream stream, bytes error) except -1
    cdef CallStream find(self, DecodedRequest* request)
    cdef StreamRoute authorize(self, bytes name)
    cdef int refuse(self, DecodedRequest* request, bytes error, bint is_placed=*) except -1
    cdef int refuse_for_good(self, DecodedRequest* request, CallStream stream, bytes error) except -1
    cdef int flush(self) except -1
