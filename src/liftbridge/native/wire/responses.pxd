ctypedef object CallOwner

cdef int numbering_of(const DecodedRequest* request) noexcept


cdef class CallStream:
    cdef StreamRoute route
    cdef bytes inbox  # the ack inbox of a message is this, followed by `-<its number>` if it expects an ack


cdef class CallResponses(PartOwner):
    cdef readonly CallOwner owner
    cdef PublishCallKind kind
    cdef readonly bytes inbox
    cdef public Http2MessageStreamBase outlet
    cdef public ConnectionFlowControl flow  # the budget of a streaming call; None for a unary one
    cdef int64_t charged  # the bytes that `flow` counts for this call
    cdef public bint awaited
    cdef ByteBuffer answers
    cdef readonly size_t outstanding  # how many messages wait for an ack
    cdef uint64_t next_number  # of the next one
    cdef dict in_nats  # by number, the part and the index of each one that has gone through NATS
    cdef dict streams  # by name
    cdef list numbered_streams
    cdef set pending_batches  # those without a response
    cdef int64_t batch_bytes  # their memory
    cdef PendingBatch batch  # the one whose messages are being published, or None
    cdef readonly bint failed  # whether any response was an error
    cdef readonly bint lost  # whether an ack can no longer arrive
    cdef readonly bint has_unanswered  # whether a request that may have had an effect gets no response
    # For each stream that takes no more messages from this call, the temporary error by partition. PARTITION_BY_KEY
    # stands for all partitions.
    cdef dict failures
    cdef bytes ending  # the error with which the call will end, or None

    cdef CallStream stream_of(self, StreamRoute route)
    cpdef bint has_backlog(self) noexcept
    cdef void update_charge(self) noexcept
    cdef int begin_batch(self, const DecodedRequest* common, size_t count) except -1
    cdef int end_batch(self) except -1
    # Answer a request, or the next message of `batch`, without publishing it.
    cdef int refuse(self, const DecodedRequest* request, bytes error, bint is_placed) except -1
    # Return the error of an earlier message that a request must not overtake, or None.
    cdef bytes earlier_failure(self, bytes name, int64_t partition)
    # Wait for the answer to a request, or to the next message of `batch`, which has become `message`.
    cdef inline void expect(self, SentMessage* message, bint by_key) noexcept
    # Answer a message that waits with a serialized Ack or PublishAsyncError.
    cdef inline int acknowledge(
        self, Part part, SentMessage* message, const uint8_t* ack, size_t length, const OutcomeRange* outcome,
    ) except -1
    cdef int fail(self, Part part, SentMessage* message, bytes error) except -1
    # Report the refusal of a message that expects no ack.
    cdef int report(self, const uint8_t* correlation, size_t length, bytes error) except -1
    # Send the pending responses inline if possible, otherwise notify the owner.
    cdef int send_answers(self) except -1
    cdef int close(self) except -1

    # Internal to this part:
    cdef inline int64_t memory(self) noexcept
    cdef int fail_or_report(self, Part part, SentMessage* message, bytes error) except -1
    cdef int put_response(self, Part part, SentMessage* message, const uint8_t* ack, size_t length) except -1
    cdef bint keep_order(self, bytes name, int partition, int numbering, PendingBatch batch, bytes error) except -1
    cdef int end_soon(self, bytes error) except -1
    cdef inline int remove(self, Part part, SentMessage* message) except -1
    cdef int put_error(self, const uint8_t* correlation, size_t length, bytes error) except -1
    cdef int answer_if_complete(self, PendingBatch batch) except -1
