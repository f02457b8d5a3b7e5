cpdef enum PublishWaitReason:
    NO_OBSTACLE
    PARTITION_NOT_READY  # the partition is paused, opening, or without a leader
    ACK_INBOX_UNCHECKED  # the request names an inbox, which has to be checked and subscribed to
    PAYLOAD_LIMIT  # the message exceeds the last known max_payload of NATS, which may have been raised
    QUOTA_EXCEEDED
    COPIES_UNCONFIRMED  # NATS has to confirm the copies of earlier messages
    MESSAGES_IN_FLIGHT  # the direct path opens once earlier messages have arrived through NATS
    BACKLOG  # the call has too many unacked messages or unsent responses

cdef uint64_t NO_NUMBER  # stands for the message number if an ack inbox contains none

cdef struct Destination:
    size_t stream  # the number of the stream in the call
    int partition

cdef enum:
    # The results of `PublishCall.add_ack`.
    ACK_ANSWERED = 0
    ACK_IGNORED = 1
    ACK_INVALID = 2

cdef struct StreamName:
    const uint8_t* data
    size_t length


cdef class PublishCall(InlineRequestHandler):
    cdef RouteTable table
    cdef readonly bytes inbox
    cdef readonly uint64_t slot
    cdef readonly uint64_t generation
    cdef readonly SendBuffer upstream
    cdef public object owner
    cdef public GrpcCallStream outlet
    cdef public ConnectionFlowControl flow  # the budget of a streaming call; None for a unary one
    cdef int64_t charged  # the bytes that `flow` counts for this call
    cdef public bint awaited
    cdef readonly bint unary
    cdef public bint appends  # whether the requests are AppendRequests
    cdef public bint batches  # whether they are PublishBatchRequests
    cdef set pending_batches  # those without a response
    cdef int64_t batch_bytes  # their memory
    cdef PendingBatch batch  # the one whose messages are being published, or None
    cdef public bint silent  # whether the caller of a unary call does not wait for an ack
    cdef object permit  # see `restrict`; None without authorization
    cdef PermittedRoutes permitted
    cdef dict unusable  # stream name -> the error text of `permit`, or None if the stream does not exist
    cdef readonly uint64_t denied  # how many messages `permit` has refused
    cdef public QuotaMeter meter  # charges the messages to quotas; None without quotas
    cdef readonly PublishWaitReason obstacle  # why the call has stopped at a request
    cdef readonly tuple blocked  # the stream, partition and correlation id of that request
    cdef public bint limit_checked, inbox_checked  # set after handling PAYLOAD_LIMIT and ACK_INBOX_UNCHECKED
    cdef public bint arrival_awaited  # set after handling MESSAGES_IN_FLIGHT
    cdef readonly bint failed  # whether any response was an error
    cdef readonly bint lost  # whether `lose` has failed a message
    cdef readonly bint forgot  # whether `forget_outstanding` was called
    cdef readonly uint64_t acks_of_others  # the number of acks from other streams on the same subject
    cdef ByteBuffer other_name
    cdef StreamRoute subject_route  # see `use_subject`
    cdef StreamRoute route  # the result of the last lookup
    cdef uint64_t table_version  # for which `route` and `unusable` are valid
    cdef dict streams  # the numbers of the streams by name
    cdef list routes  # their routes by number
    cdef StreamName* names  # their names by number; the keys of `streams` own the bytes
    cdef size_t count
    cdef size_t capacity
    cdef StreamRoute sent  # the route of the last message
    cdef size_t number  # the stream number of the last message
    cdef ByteBuffer address  # the subject and the ack inbox of the current message
    cdef ByteBuffer publishes
    cdef ByteBuffer answers
    cdef UnackedMessages unacked
    cdef uint64_t given_up  # all messages below this number were answered
    cdef bint touched
    cdef list filled  # the sinks that have messages for `store`, or None
    cdef int64_t now  # ns; 0 until a message needs it, and again after `store`
    cdef bint full  # whether a sink in `filled` has a full batch

    cpdef bint has_ack_backlog(self) noexcept
    cpdef bint has_answer_backlog(self) noexcept
    # Charge `flow` for the memory of the unacked messages and unsent responses, or for none after the call's end.
    cdef void update_charge(self) noexcept
    # Send the pending responses inline if possible, otherwise notify the owner.
    cdef int send_answers(self) except -1
    # Handle a serialized Ack for a message to stream `number`, which also stands for the next `repeats` messages.
    cdef int add_ack(
        self, const uint8_t* data, size_t length, uint64_t number, uint64_t message, uint32_t repeats,
    ) except -1 nogil
    # Return how many of the waiting messages are larger than this.
    cdef size_t count_larger(self, size_t limit) noexcept
    # Fail the unacked messages larger than `limit`, and the later ones with the cause `behind` unless it is None.
    cdef int refuse_larger(self, size_t limit, str reason, str cause, str behind) except -1
    # Fail the unacked messages to a subject that NATS refuses, and add their routes to `concerned`.
    cdef int refuse_subject(self, bytes subject, str cause, set concerned) except -1

    # Internal to this part:
    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1
    cdef Py_ssize_t take(self, const uint8_t* data, size_t size, tuple failure, const char** problem) except -1
    cdef int publish_batch(self, DecodedRequest* common, size_t count, tuple failure) except -1
    cdef int publish(self, DecodedRequest* request, object found, tuple failure) except -1
    cdef object find(self, DecodedRequest* request)
    cdef object authorize(self, bytes name)
    cdef bytes place_key(self, DecodedRequest* request, StreamRoute route)
    cdef bytes check_append(self, DecodedRequest* request, StreamRoute route)
    cdef bytes check_delay(self, const uint8_t* p, const uint8_t* end, uint64_t number, StreamRoute route)
    cdef int measure(self, DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1
    cdef Py_ssize_t number_of(self, StreamRoute route) except -1
    cdef int put_address(self, DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1
    cdef int choose_path(
        self, DecodedRequest* request, StreamRoute route, PartitionSink sink, EnvelopeLayout* layout,
    ) except -1
    cdef bint admit(self, PartitionSink sink) except -1
    cdef int send(
        self, DecodedRequest* request, StreamRoute route, PartitionSink sink, EnvelopeLayout* layout,
    ) except -1
    cdef inline int send_publishes(self) except -1
    cdef int flush(self) except -1
    cdef int store(self) except -1
    cdef int refuse(self, DecodedRequest* request, int code, bytes reason, bytes text) except -1
    cdef int refuse_invalid(self, DecodedRequest* request, bytes text) except -1
    cdef int refuse_long_id(self, DecodedRequest* request) except -1
    cdef inline int64_t unacked_bytes(self) noexcept
    cdef inline bint exceeds_budget(self, int64_t size) noexcept
    cdef int put_error(self, const uint8_t* correlation, size_t correlation_length, bytes error) except -1
    cdef int answer_if_complete(self, PendingBatch batch) except -1
    cdef bint counts(self, uint64_t number, const uint8_t* stream, size_t length) noexcept nogil
    cdef int put_ack(self, const DecodedAck* ack, uint64_t chosen) except -1 nogil
    cdef int add_to_batches(self, const DecodedAck* ack, uint64_t message, uint32_t repeats) except -1 nogil
    cdef int complete(self, void* batch) except -1 nogil
    cdef int put_negative(self, const DecodedAck* ack, uint64_t message) except -1 nogil
    cdef int give_up_before(self, uint64_t number) except -1
    cdef int fail(self, uint64_t number, bytes error) except -1
    cdef uint64_t fail_each(self, str reason, str text, Destination* place, size_t least, uint64_t since) except? 0
    cdef int forget_oldest(self) except -1
