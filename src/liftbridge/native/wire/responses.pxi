# The responses of a publish call, which are made from the results of its parts and from acks on NATS.
#
# A call that has to end goes on serving its other partitions for a moment (`TaskCall.end_soon`).
#
# Invariants:
# - Each request gets exactly one response, unless the call ends with `end_cause`.
# - No message overtakes one that has failed for a temporary reason; `keep_order` has the rules.
#
# Uses: bytes, grpc, envelope, reasons, request, read_cycle, http2, stream, parts, batches, routes, outgoing, lanes

cdef enum:
    # A streaming call is not read while it exceeds one of these two.
    OUTSTANDING_LIMIT = 65536
    ANSWER_BYTES_LIMIT = 4194304
    PENDING_BATCH_BYTES = 640  # an estimate of its memory, without the correlation id
    MIN_BACKLOG_BYTES = 65536  # what a call may hold while the server is short of memory for requests
    ACK_OVERHEAD = 128  # space for the tags, lengths and numbers of an Ack


@cython.final
cdef class CallStream:
    """What a call knows about one of the streams to which it publishes."""


@cython.final
cdef class CallResponses(PartOwner):
    """The unanswered messages and the unsent responses of one call.

    Responses are written straight to the HTTP/2 stream `outlet` if it is set and has room, unless `awaited` is true.
    Otherwise `owner.answered` is called.
    """

    def __init__(self, CallOwner owner, PublishCallKind kind, bytes inbox):
        self.owner = owner
        self.kind = kind
        self.inbox = inbox
        self.in_nats = {}
        self.streams = {}
        self.numbered_streams = []
        self.pending_batches = set() if kind == BATCH_CALL else None

    def __dealloc__(self):
        bytes_free(&self.answers)

    @property
    def is_settled(self) -> bool:
        """Whether no more responses will arise, not even refusals of messages that expect no ack."""
        return not self.parts

    @property
    def end_cause(self) -> tuple:
        """The reason and the cause of the error with which the call has to end, or None."""
        if self.ending is None:
            return None
        return (<bytes> decode_error(self.ending)[1]).decode(), cause_of(self.ending)

    def is_settled_in(self, bytes name) -> bool:
        """Return whether all messages to a stream have their results."""
        return not any([(<Part> part).lane.route.name == name for part in self.parts])

    def has_failed_in(self, bytes name) -> bool:
        """Return whether a partition of a stream takes no more messages from this call."""
        return self.failures is not None and name in self.failures

    cdef CallStream stream_of(self, StreamRoute route):
        cdef CallStream stream = self.streams.get(route.name)
        if stream is None:
            stream = self.streams[route.name] = CallStream.__new__(CallStream)
            stream.inbox = b"%s.%d" % (self.inbox, len(self.numbered_streams))
            self.numbered_streams.append(stream)
        stream.route = route
        return stream

    cdef int close(self) except -1:
        cdef Part part
        self.owner = self.outlet = None
        self.is_closed = True
        self.update_charge()
        for part in list(self.parts):
            # The client may publish again elsewhere, so a part that waits for a leader must not be stored much later.
            is_stalled = part.lane.is_preparing or part.lane.is_held or part.lane in part.lane.table.stalled
            if part.state == IN_NATS or (part.header.is_awaited and is_stalled and part.state not in (SENT, RESENT)):
                part.finish()
        self.outstanding = 0
        self.in_nats.clear()
        return 0

    # -- memory

    cpdef bint has_backlog(self) noexcept:
        """Return whether the next request has to wait for acks, or until the client reads its responses."""
        cdef int64_t size = self.memory()
        cdef RequestBudgetBase account
        if self.outstanding > OUTSTANDING_LIMIT or self.answers.length > ANSWER_BYTES_LIMIT:
            return True
        if self.flow is None or size + self.inflight_cost <= MIN_BACKLOG_BYTES:
            return False
        # Calls slow down at half of the budget, and the rest is for what their initial windows still allow the clients
        # to send. What windows have grown by cannot be withdrawn, so it counts as used.
        account = self.flow.account
        return account.held - self.charged + size + account.extra_window > account.max_held // 2

    cdef inline int64_t memory(self) noexcept:
        return self.outstanding * sizeof(SentMessage) + self.batch_bytes + self.answers.length

    cdef void update_charge(self) noexcept:
        cdef int64_t size = 0 if self.is_closed else self.memory()
        if self.flow is not None:
            self.flow.adjust_held(size - self.charged)
            self.charged = size

    # -- requests

    cdef int begin_batch(self, const DecodedRequest* common, size_t count) except -1:
        self.batch = PendingBatch(common.message.correlation[:common.message.correlation_length], count)
        self.batch.silent = common.policy == POLICY_NONE
        self.batch.is_numbered_per_stream = numbering_of(common) == NUMBERED_PER_STREAM
        self.pending_batches.add(self.batch)
        self.batch_bytes += PENDING_BATCH_BYTES + len(self.batch.correlation) + count * sizeof(MessageResult)
        return 0

    cdef int end_batch(self) except -1:
        cdef PendingBatch batch = self.batch
        self.batch = None
        return self.answer_if_complete(batch)

    cdef inline void expect(self, SentMessage* message, bint by_key) noexcept:
        message.waits = True
        message.by_key = by_key
        message.number = self.next_number
        message.batch = NULL
        if self.batch is not None:
            message.batch = <void*> self.batch
            message.index = self.batch.submitted
        self.next_number += 1
        self.outstanding += 1

    def end_requests(self, str cause) -> None:
        """Refuse the rest of a batch that has had to wait, because it will not be submitted again."""
        cdef bytes error = temporary_error(cause)
        if self.batch is not None:
            for index in range(self.batch.submitted, self.batch.count):
                self.batch.refuse(index, error)
            self.batch.is_abandoned = self.batch.is_numbered_per_stream
            self.has_unanswered |= self.batch.is_abandoned
            self.end_batch()

    def give_up(self, str cause) -> None:
        """Fail all unanswered messages."""
        cdef Part part
        for part in list(self.parts):
            part.fail(temporary_error(cause))

    cdef int refuse(self, const DecodedRequest* request, bytes error, bint is_placed) except -1:
        cdef bytes name = request.stream[:request.stream_length]
        cdef bint is_answered = True
        if request.policy != POLICY_NONE:
            partition = request.partition if is_placed else <int> PARTITION_BY_KEY
            is_answered = self.keep_order(name, partition, numbering_of(request), self.batch, error)
        # The original API promises that errors do not end `PublishAsync`, but without a token it could never recover.
        if needs_reconnect(error) and (
            self.kind == BATCH_CALL or (self.kind == STREAM_CALL and decode_error(error)[1] == b"UNAUTHENTICATED")
        ):
            self.end_soon(error)
        if self.batch is not None:
            return self.batch.refuse(self.batch.submitted, error)
        return is_answered and self.put_error(request.message.correlation, request.message.correlation_length, error)

    cdef bint keep_order(self, bytes name, int partition, int numbering, PendingBatch batch, bytes error) except -1:
        """Keep later messages from overtaking one that has failed, and return whether that one gets a response.

        - With numbers per partition, the leader refuses later messages itself.
        - With numbers per stream, the request and all later ones for the partition stay unanswered, and the call ends.
        - Without numbers, a `PublishBatches` call refuses the later messages to the partition, and ends after the first
          of them. In `PublishAsync`, only the messages that are already in the lane fail too.
        """
        if is_unary(self.kind) or numbering == NUMBERED_PER_PARTITION or not is_temporary(error):
            return True
        if numbering != NUMBERED_PER_STREAM and batch is None:
            return True
        if self.failures is None:
            self.failures = {}
        (<dict> self.failures.setdefault(name, {})).setdefault(partition, error)
        if numbering == NUMBERED_PER_STREAM or partition == PARTITION_BY_KEY:
            self.end_soon(error)
        if numbering != NUMBERED_PER_STREAM:
            return True
        if batch is not None:
            batch.is_abandoned = True
        self.has_unanswered = True
        return False

    cdef bytes earlier_failure(self, bytes name, int64_t partition):
        cdef dict failures = self.failures.get(name)
        cdef bytes error = None if failures is None else failures.get(PARTITION_BY_KEY) or failures.get(partition)
        if error is None:
            return None
        self.end_soon(error)
        return temporary_error(cause_of(error))

    cdef int end_soon(self, bytes error) except -1:
        if self.ending is None:
            self.ending = error
            self.owner.end_soon()
        return 0

    # -- results

    cdef bytes on_result(self, Part part, const ResultHeader* result, const OutcomeRange* outcomes, errors):
        cdef SentMessage* message = part.message(0)
        cdef OutcomeRange outcome
        cdef ByteBuffer ack
        cdef uint32_t index
        bytes_init(&ack)
        try:
            for index in range(0 if self.is_closed else result.ranges):
                outcome = outcomes[index]
                error = part.qualify(errors[outcome.error - 1]) if outcome.error else None
                for _ in range(outcome.count):
                    if outcome.error:
                        self.fail_or_report(part, message, error)
                    elif message.waits:
                        ack.length = 0
                        if message.batch == NULL or (<PendingBatch> message.batch).needs_ack():
                            put_ack(&ack, part, message, &outcome, result.commit_time)
                        self.acknowledge(part, message, ack.data, ack.length, &outcome)
                    outcome.offset += 1
                    message += 1
        finally:
            bytes_free(&ack)
        if result.errors and part.header.numbering != NUMBERED_PER_PARTITION:
            for error in errors:
                if is_temporary(part.qualify(error)):
                    return error
        return None

    cdef int on_failure(self, Part part, bytes error) except -1:
        cdef uint32_t index
        for index in range(0 if self.is_closed else part.header.count):
            self.fail_or_report(part, part.message(index), error)
        return 0

    cdef int fail_or_report(self, Part part, SentMessage* message, bytes error) except -1:
        if message.waits:
            return self.fail(part, message, error)
        if part.header.is_awaited or is_unary(self.kind):
            return 0
        return self.report(correlation_of(part, message), message.correlation_length, error)

    cdef int on_finished(self) except -1:
        if not self.is_closed and (self.answers.length or self.awaited):
            self.send_answers()
        self.update_charge()
        return 0

    cdef inline int acknowledge(
        self, Part part, SentMessage* message, const uint8_t* ack, size_t length, const OutcomeRange* outcome,
    ) except -1:
        if message.batch == NULL:
            self.put_response(part, message, ack, length)
        else:
            (<PendingBatch> message.batch).acknowledge(message.index, ack, length, outcome)
        return self.remove(part, message)

    cdef int put_response(self, Part part, SentMessage* message, const uint8_t* ack, size_t length) except -1:
        cdef ByteBuffer* b = &self.answers
        # A unary response has the correlation id only inside the ack.
        cdef size_t size, correlation_length = 0 if is_unary(self.kind) else message.correlation_length
        cdef uint64_t chosen = part.header.partition if message.by_key else 0
        if self.ending is not None:
            self.owner.end_soon()
        size = 1 + varint_size(length) + length + field_size(correlation_length)
        if chosen:
            size += varint_size(PUBLISH_RESPONSE_PARTITION_FIELD << 3) + varint_size(chosen)
        if bytes_reserve(b, GRPC_PREFIX + size) < 0:
            raise MemoryError
        put_grpc_prefix(b, size)
        put_byte(b, (PUBLISH_RESPONSE_ACK_FIELD << 3) | 2)
        put_varint(b, length)
        put(b, ack, length)
        put_field(b, PUBLISH_RESPONSE_CORRELATION_ID_FIELD, correlation_of(part, message), correlation_length)
        if chosen:
            put_varint(b, PUBLISH_RESPONSE_PARTITION_FIELD << 3)
            put_varint(b, chosen)
        return 0

    cdef int fail(self, Part part, SentMessage* message, bytes error) except -1:
        cdef PendingBatch batch = None if message.batch == NULL else <PendingBatch> message.batch
        cdef bint is_answered = self.keep_order(
            part.lane.route.name, part.lane.partition, part.header.numbering, batch, error,
        )
        if batch is not None:
            batch.refuse(message.index, error)
        elif is_answered:
            self.put_error(correlation_of(part, message), message.correlation_length, error)
        return self.remove(part, message)

    cdef inline int remove(self, Part part, SentMessage* message) except -1:
        message.waits = False
        self.outstanding -= 1
        if message.batch != NULL and not (<PendingBatch> message.batch).unanswered:
            self.answer_if_complete(<PendingBatch> message.batch)
        if part.state == IN_NATS:
            del self.in_nats[message.number]
            part.unacked -= 1
            if not part.unacked:
                part.finish()
        return 0

    # -- encoding and sending

    cdef int report(self, const uint8_t* correlation, size_t length, bytes error) except -1:
        cdef PendingBatch report
        if self.kind != BATCH_CALL:
            return self.put_error(correlation, length, error)
        report = PendingBatch(correlation[:length], 0)
        report.refusals[error] = []
        return report.put_response(&self.answers)

    cdef int put_error(self, const uint8_t* correlation, size_t length, bytes error) except -1:
        """Answer a whole request. A `PublishBatchResponse` has these fields too."""
        cdef ByteBuffer* b = &self.answers
        cdef size_t size = 2 + field_size(len(error)) + field_size(length)
        if bytes_reserve(b, GRPC_PREFIX + size) < 0:
            raise MemoryError
        put_grpc_prefix(b, size)
        put_byte(b, (PUBLISH_RESPONSE_ACK_FIELD << 3) | 2)
        put_byte(b, 0)  # clients of the original server need an empty ack
        put_field(b, PUBLISH_RESPONSE_ASYNC_ERROR_FIELD, error, len(error))
        put_field(b, PUBLISH_RESPONSE_CORRELATION_ID_FIELD, correlation, length)
        self.failed = True
        return 0

    cdef int answer_if_complete(self, PendingBatch batch) except -1:
        if not batch.unanswered and batch is not self.batch:
            if not batch.is_abandoned and (batch.refusals or not batch.silent):
                batch.put_response(&self.answers)
                if self.ending is not None and not batch.refusals:
                    self.owner.end_soon()
            self.pending_batches.discard(batch)
            self.batch_bytes -= PENDING_BATCH_BYTES + len(batch.correlation) + batch.count * sizeof(MessageResult)
        return 0

    cdef int send_answers(self) except -1:
        if (
            not self.awaited and self.outlet is not None
            and self.outlet.put_at_once(self.answers.data, self.answers.length)
        ):
            bytes_clear(&self.answers)
        else:
            self.owner.answered()
        self.update_charge()
        return 0

    def take_answers(self) -> bytes:
        """Return the responses since the last call, as gRPC messages."""
        cdef bytes answers = bytes_take(&self.answers) if self.answers.length else b""
        self.update_charge()
        return answers


cdef inline int numbering_of(const DecodedRequest* request) noexcept:
    if not request.numbered.producer:
        return UNNUMBERED
    is_by_key = request.key_partitions or request.partition in (PARTITION_BY_KEY, PARTITION_SPREAD)
    return NUMBERED_PER_STREAM if is_by_key else NUMBERED_PER_PARTITION


cdef inline const uint8_t* correlation_of(Part part, const SentMessage* message) noexcept:
    return part.correlations.data + message.correlation if message.correlation_length else NULL


cdef int put_ack(
    ByteBuffer* b, Part part, const SentMessage* message, const OutcomeRange* outcome, int64_t commit_time,
) except -1:
    """Append the Ack that the leader would have sent through NATS."""
    cdef StreamRoute route = part.lane.route
    cdef bytes subject = part.lane.subject
    cdef size_t most = len(route.name) + 2 * len(subject) + len(part.inbox) + message.correlation_length
    if bytes_reserve(b, most + ACK_OVERHEAD) < 0:
        raise MemoryError
    put_field(b, ACK_STREAM_FIELD, route.name, len(route.name))
    put_field(b, ACK_PARTITION_SUBJECT_FIELD, route.subject, len(route.subject))
    put_field(b, ACK_MSG_SUBJECT_FIELD, subject, len(subject))
    put_number(b, ACK_OFFSET_FIELD, outcome.offset)
    put_inbox(
        b, ACK_ACK_INBOX_FIELD, part.inbox, len(part.inbox), NO_NUMBER if part.header.inbox_length else message.number,
    )
    put_field(b, ACK_CORRELATION_ID_FIELD, correlation_of(part, message), message.correlation_length)
    put_number(b, ACK_ACK_POLICY_FIELD, part.header.policy)
    put_number(b, ACK_RECEPTION_TIMESTAMP_FIELD, outcome.timestamp)
    put_number(b, ACK_COMMIT_TIMESTAMP_FIELD, commit_time)
    if outcome.is_duplicate:
        put_varint(b, ACK_DUPLICATE_FIELD << 3)
        put_byte(b, 1)
    return 0
