# The pipeline that every message of `Publish`, `PublishAsync`, `PublishBatches`, `PublishToSubject` and `Append` goes
# through.
#
# `PublishCall.publish` runs the steps. Each step accepts a request, refuses it, or stops the call because it has to
# wait for something. broker/api/publish_servicer.py does the waiting and then submits the same request again.
#
# Invariant: a message that has to wait has had no effect yet and has not been charged to a quota. The earlier messages
# of its batch are skipped when the request is submitted again.
#
# Uses: bytes, grpc, delays, appends, envelope, reasons, plain, request, read_cycle, http2, stream, direct,
# partition, ack_decoding, batches, unacked, quota, routes, outgoing

cdef enum:
    # How many names of denied or missing streams a call caches.
    MAX_UNUSABLE_NAMES = 1024
    # The maximum number of outstanding messages, and of unsent response bytes, in an asynchronous call.
    OUTSTANDING_LIMIT = 65536
    ANSWER_BYTES_LIMIT = 4194304
    # An ack counts as lost after this many later messages, which `UnackedMessages` has to remember until then.
    MAX_MESSAGES_AFTER_UNACKED = 2097152
    MAX_CORRELATION_BYTES = 4096
    # Estimates of the memory that an encoded ack and a `PendingBatch` take, without their correlation ids.
    ACK_BYTES = 320
    PENDING_BATCH_BYTES = 640
    # What a call may have outstanding while the server is short of memory for requests.
    MIN_BACKLOG_BYTES = 65536

NO_NUMBER = 0xFFFFFFFFFFFFFFFF

cdef bytes ACK_MISSING = encode_error(
    ERROR_INTERNAL, b"OUTCOME_UNKNOWN", b"the leader has sent no ack in time: the message may have been stored or not",
)


@cython.final
cdef class PublishCall(InlineRequestHandler):
    """The state of one gRPC publish call, which converts requests to NATS messages and acks to responses.

    `inbox` receives the acks of this call. `slot` and `generation` in it identify the call for `AckRouter`. The call
    numbers its streams and its messages, and message M to stream N has the inbox `<inbox>-N-M`. Several streams may
    record the same subject, but only the ack of stream N counts, and each message is answered once.

    A message whose partition has an open `DirectPublishState` goes to its sink instead of `upstream`, the connection to
    NATS.

    As an `InlineRequestHandler`, the call publishes requests inline, within the limits on outstanding messages.
    Responses are written straight to the HTTP/2 stream `outlet` if it is set and has room, unless `awaited` is true.
    Otherwise `owner.answered` is called.

    A `unary` call has one message and at most one answer, and its request may name an ack inbox.
    """

    def __init__(
        self, owner, RouteTable table, bytes inbox, uint64_t slot, uint64_t generation, SendBuffer upstream not None,
        bint unary=False,
    ):
        self.owner = owner
        self.table = table
        self.inbox = inbox
        self.slot = slot
        self.generation = generation
        self.upstream = upstream
        self.unary = unary
        self.unacked = UnackedMessages()
        self.unusable = {}
        self.table_version = table.version
        self.streams = {}
        self.routes = []
        self.pending_batches = None if unary else set()

    def __dealloc__(self):
        bytes_free(&self.address)
        bytes_free(&self.publishes)
        bytes_free(&self.answers)
        bytes_free(&self.other_name)
        free(self.names)

    @property
    def other(self) -> bytes:
        """The name of the first stream that acked a message although it was not the destination, or b""."""
        return PyBytes_FromStringAndSize(<char*> self.other_name.data, self.other_name.length)

    @property
    def outstanding(self) -> int:
        """The number of messages that wait for an ack."""
        return self.unacked.waiting

    @property
    def published(self) -> bool:
        """Whether this call has sent or stored at least one message."""
        return self.sent is not None

    @property
    def stream(self) -> str:
        """The name of the stream to which this call has last published."""
        return self.sent.name.decode()

    def use_subject(self, bytes subject, plain_recorders=()) -> None:
        """Publish to a subject instead of a stream. The first ack of any stream is the response, even a negative one.

        `plain_recorders` lists (`PlainNatsRoute`, partition id) for each partition that stores this subject and whose
        stream has the setting `nats-plain`.
        """
        self.subject_route = StreamRoute(b"", subject, 1, False)
        self.subject_route.acked = True  # with this flag, a publish that NATS refuses is reported as possibly stored
        if plain_recorders:
            self.subject_route.marks = b"".join({plain.mark: None for plain, _ in plain_recorders})
            self.subject_route.prefixes = [b"%s%d." % (plain.prefix, each) for plain, each in plain_recorders]

    def restrict(self, permit not None, PermittedRoutes permitted not None) -> None:
        """Publish only to the streams that `permit` allows, and cache those in `permitted`.

        `permit` is called with a stream name. It returns None to allow the stream, and otherwise the error message.
        """
        self.permit, self.permitted = permit, permitted

    def inherit(self, PublishCall template not None) -> None:
        """Reuse the cached permissions and the quota meter of `template`. Calls that share a meter must not wait
        for a quota."""
        self.permit, self.permitted, self.meter = template.permit, template.permitted, template.meter

    # -- memory

    cpdef bint has_ack_backlog(self) noexcept:
        """Return whether the next request has to wait for acks."""
        return self.unacked.waiting > OUTSTANDING_LIMIT or self.exceeds_budget(self.unacked_bytes())

    cpdef bint has_answer_backlog(self) noexcept:
        """Return whether the next request has to wait until the client reads its responses."""
        return self.answers.length > ANSWER_BYTES_LIMIT or self.exceeds_budget(self.answers.length)

    cdef inline bint exceeds_budget(self, int64_t size) noexcept:
        # Calls slow down at half of the budget. The rest is for what their windows still allow the clients to send.
        return (
            size > MIN_BACKLOG_BYTES and self.flow is not None
            and self.flow.account.held - self.charged + size > self.flow.account.max_held // 2
        )

    cdef inline int64_t unacked_bytes(self) noexcept:
        # A correlation id is in the encoded ack too.
        return (
            self.unacked.count * sizeof(SentMessage) + self.unacked.waiting * ACK_BYTES
            + 2 * self.unacked.correlations.length + self.batch_bytes
        )

    cdef void update_charge(self) noexcept:
        cdef int64_t size = 0 if self.owner is None else self.unacked_bytes() + self.answers.length
        if self.flow is not None:
            self.flow.hold(size - self.charged)
            self.charged = size

    # -- entering the pipeline

    def feed(self, frames, tuple failure=None) -> int:
        """Publish the requests in `frames` until one has to wait (see `obstacle`). Returns the bytes consumed.

        If `failure` is given, waiting for the partition of the first request has failed, and that request gets
        this reason and text. Also stops before an invalid request, and raises ValueError if it is the first one.
        It stops after a few large batches too, which would otherwise block the event loop.
        """
        cdef Py_buffer view
        cdef size_t taken
        cdef const char* problem = NULL
        PyObject_GetBuffer(frames, &view, PyBUF_SIMPLE)
        try:
            taken = self.take(<const uint8_t*> view.buf, view.len, failure, &problem)
        finally:
            PyBuffer_Release(&view)
        if problem != NULL and taken == 0:
            raise ValueError(problem.decode())
        return taken

    def offer(self, bytes data) -> bool:
        """Publish or refuse one serialized PublishRequest. Returns False, without any effect, if it is invalid or has
        to wait."""
        cdef DecodedRequest request
        cdef const uint8_t* p = <const uint8_t*> PyBytes_AS_STRING(data)
        if not self.upstream.has_room() or decode_request(p, p + len(data), self.appends, &request) < 0:
            return False
        try:
            return self.publish(&request, self.find(&request), None) == NO_OBSTACLE
        finally:
            self.flush()

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        cdef size_t taken
        cdef const char* problem = NULL
        if not self.upstream.has_room():
            return 0
        taken = self.take(data, size, None, &problem)
        if self.answers.length:
            self.send_answers()
        return taken

    cdef Py_ssize_t take(self, const uint8_t* data, size_t size, tuple failure, const char** problem) except -1:
        """Implement `feed`. If a request is invalid, stop there and set `problem` to the error message."""
        cdef const uint8_t* p = data
        cdef const uint8_t* end = data + size
        cdef size_t length
        cdef Py_ssize_t count, batched = 0
        cdef DecodedRequest request
        cdef bint has_waited = self.obstacle not in (NO_OBSTACLE, BACKLOG)
        self.obstacle = NO_OBSTACLE
        try:
            while p < end and batched < 2 * MAX_BATCH_MESSAGES:
                # The result of a wait, such as `failure`, is for the first request, so that one must not stop here.
                if (p > data or not has_waited) and (self.has_ack_backlog() or self.has_answer_backlog()):
                    self.obstacle = BACKLOG
                    break
                length = message_length(p) if end - p >= GRPC_PREFIX else 0
                if end - p < GRPC_PREFIX or p[0] != 0 or <size_t> (end - p) < GRPC_PREFIX + length:
                    problem[0] = "a gRPC message is compressed or cut off"
                    break
                if self.batches:
                    count = decode_batch(p + GRPC_PREFIX, p + GRPC_PREFIX + length, &request)
                    if count < 0:
                        problem[0] = "not a PublishBatchRequest"
                        break
                    self.obstacle = <PublishWaitReason> self.publish_batch(&request, count, failure)
                    batched += count
                else:
                    if decode_request(p + GRPC_PREFIX, p + GRPC_PREFIX + length, self.appends, &request) < 0:
                        problem[0] = "not a PublishRequest"
                        break
                    self.obstacle = <PublishWaitReason> self.publish(&request, self.find(&request), failure)
                if self.obstacle != NO_OBSTACLE:
                    self.blocked = (
                        request.stream[:request.stream_length].decode(), request.partition,
                        request.correlation[:request.correlation_length].decode(),
                    )
                    break
                failure = None
                p += GRPC_PREFIX + length
        finally:
            self.flush()
        return p - data

    cdef int publish_batch(self, DecodedRequest* common, size_t count, tuple failure) except -1:
        """Run `publish` for the remaining messages of a batch. If one has to wait, `common` gets its partition."""
        cdef DecodedRequest request
        cdef const uint8_t* p = common.start
        cdef object found = self.find(common)
        cdef PendingBatch batch = self.batch
        cdef uint32_t index
        cdef int obstacle
        if batch is None:
            if not 1 <= count <= MAX_BATCH_MESSAGES:
                return self.refuse_invalid(
                    common, b"a batch has 1 to %d messages, not %d; nothing was stored" % (MAX_BATCH_MESSAGES, count),
                )
            if common.correlation_length > MAX_CORRELATION_BYTES:
                return self.refuse_long_id(common)
            batch = self.batch = PendingBatch(common.correlation[:common.correlation_length], count)
            batch.silent = common.policy == POLICY_NONE
            self.pending_batches.add(batch)
            self.batch_bytes += PENDING_BATCH_BYTES + len(batch.correlation)
        elif failure is not None:
            batch.failures[self.blocked[1]] = failure
        assert count == batch.count, "a request that had to wait must be submitted again"
        for index in range(count):
            p = next_message(common, p, index, &request)
            if index < batch.submitted:
                continue
            obstacle = self.publish(&request, found, None)
            if obstacle != NO_OBSTACLE:
                common.partition = request.partition
                return obstacle
            batch.results[index].partition = <uint32_t> request.partition
            batch.by_key |= request.by_key
            batch.submitted += 1
        self.batch = None
        self.answer_if_complete(batch)
        return NO_OBSTACLE

    def end_requests(self) -> None:
        """Refuse the rest of a batch that has had to wait, because it will not be submitted again."""
        cdef PendingBatch batch = self.batch
        if batch is not None:
            error = encode_error(ERROR_INTERNAL, b"PUBLISH_AGAIN", b"the server is shutting down; publish again")
            for index in range(batch.submitted, batch.count):
                batch.refuse(index, error)
            self.batch = None
            self.answer_if_complete(batch)

    # -- the steps

    cdef int publish(self, DecodedRequest* request, object found, tuple failure) except -1:
        """Publish a request, or answer it with an error. Returns the `PublishWaitReason` if neither is possible yet.

        `found` is the result of `find`.
        """
        cdef StreamRoute route
        cdef uint8_t flags
        cdef EnvelopeLayout layout
        cdef PartitionSink sink
        cdef int obstacle
        cdef size_t size
        if found is None:
            return self.refuse(request, ERROR_NOT_FOUND, b"STREAM_NOT_FOUND", b"no such stream")
        if not isinstance(found, StreamRoute):
            self.denied += 1
            return self.refuse(request, ERROR_PERMISSION_DENIED, b"PERMISSION_DENIED", found)
        route = <StreamRoute> found
        if route.internal:
            return self.refuse(
                request, ERROR_PERMISSION_DENIED, b"PERMISSION_DENIED", b"only servers publish to this stream",
            )
        if request.correlation_length > MAX_CORRELATION_BYTES:
            return self.refuse_long_id(request)
        if self.appends:
            if not route.keyed:
                return self.refuse(
                    request, ERROR_BAD_REQUEST, b"NOT_KEYED",
                    b"the stream is not keyed; `liftbridge stream edit NAME --keyed` changes that",
                )
            if (refusal := self.check_append(request, route)) is not None:
                return self.refuse_invalid(request, refusal)
            choose_partition(request, route.partitions)
        elif request.partition == PARTITION_BY_KEY:
            if request.numbered.producer:
                return self.refuse_invalid(
                    request,
                    b"a message with a producer number has to name its partition, because the numbers count per "
                    b"partition; with PARTITION_BY_KEY, use the header Nats-Msg-Id instead",
                )
            choose_partition(request, route.partitions)
        if route.keyed and (refusal := self.place_key(request, route)) is not None:
            return self.refuse_invalid(request, refusal)
        if request.partition < 0 or request.partition >= route.partitions:
            return self.refuse(request, ERROR_NOT_FOUND, b"PARTITION_NOT_FOUND", b"no such partition")
        flags = route.flags[request.partition] if route.flags != NULL else 0
        if flags & ROUTE_READONLY:
            return self.refuse(
                request, ERROR_READONLY, b"READONLY", b"the partition is readonly; SetStreamReadonly makes it writable",
            )
        if route.check_offsets and request.policy == POLICY_NONE:
            return self.refuse_invalid(request, b"stream with concurrency control must have AckPolicy set")
        if request.policy < POLICY_LEADER or request.policy > POLICY_NONE:
            return self.refuse_invalid(request, b"unknown ack policy %d; it is LEADER, ALL or NONE" % request.policy)
        if request.headers_size and (refusal := self.check_delay(request.start, request.end, 5, route)) is not None:
            return self.refuse_invalid(request, refusal)
        if not self.unary:
            request.inbox_length = 0
        elif request.inbox_length and not self.inbox_checked:
            return ACK_INBOX_UNCHECKED
        if not self.upstream.is_open:
            if self.upstream.closed_reason is not None:
                return self.refuse(request, ERROR_INTERNAL, b"PUBLISH_AGAIN", self.upstream.closed_reason)
            return self.refuse(request, ERROR_INTERNAL, b"NATS_UNAVAILABLE", b"the server has no connection to NATS")
        self.measure(request, route, &layout)
        if layout.plain_size < 0:
            return self.refuse_invalid(request, INVALID_PLAIN_HEADER)
        size = max(layout.size, <size_t> layout.plain_size)
        if size > self.upstream.max_message:
            if not self.limit_checked:
                return PAYLOAD_LIMIT
            return self.refuse(
                request, ERROR_INTERNAL, b"MESSAGE_TOO_LARGE",
                b"the message is larger than NATS max_payload: it takes %d bytes with its envelope, and NATS accepts %d"
                % (size, self.upstream.max_message),
            )
        if flags & ROUTE_WAITING:
            if self.batch is not None:
                failure = self.batch.failures.get(request.partition)
            if failure is None:
                return PARTITION_NOT_READY
            return self.refuse(request, ERROR_INTERNAL, failure[0].encode(), failure[1].encode())
        sink = <PartitionSink> route.sinks.get(request.partition)
        obstacle = self.choose_path(request, route, sink, &layout)
        if obstacle != NO_OBSTACLE:
            return obstacle
        if self.meter is not None and not self.meter.charge(
            route.quota_owner, request.size, max(request.append.events, 1u),
        ):
            return QUOTA_EXCEEDED
        self.send(request, route, sink, &layout)
        return NO_OBSTACLE

    cdef object find(self, DecodedRequest* request):
        """Return the route of the requested stream, None if there is no such stream, or why the call may not use it."""
        cdef StreamRoute route = self.route
        cdef bytes name
        cdef object found
        if self.subject_route is not None:
            return self.subject_route
        if self.table_version != self.table.version:
            self.unusable.clear()
            self.table_version = self.table.version
        elif route is not None and request.stream_length == <size_t> len(route.name) \
                and memcmp(request.stream, PyBytes_AS_STRING(route.name), request.stream_length) == 0:
            return route
        self.route = None
        name = request.stream[:request.stream_length]
        found = self.table.routes.get(name) if self.permit is None else self.authorize(name)
        if isinstance(found, StreamRoute):
            self.route = found
        return found

    cdef object authorize(self, bytes name):
        """Implement `find` for a restricted call. Denials are cached per call, so that each call is audited."""
        cdef dict permitted = self.permitted.current(self.table)
        cdef object found = permitted.get(name)
        if found is not None:
            return found
        if name in self.unusable:
            return self.unusable[name]
        # Check the permission first. Otherwise clients without it could find out whether the stream exists.
        found = self.permit(name)
        if found is None:
            found = self.table.routes.get(name)
        if isinstance(found, StreamRoute):
            permitted[name] = found
        elif len(name) <= MAX_INBOX:
            if len(self.unusable) >= MAX_UNUSABLE_NAMES:
                self.unusable.clear()
            self.unusable[name] = found
        return found

    cdef bytes place_key(self, DecodedRequest* request, StreamRoute route):
        """Direct a message for a keyed stream to the partition of its key. Return an error message or None."""
        cdef int64_t named = request.partition
        cdef bint by_key = request.by_key
        if request.key_length > MAX_KEY_BYTES:
            return b"the key has %d bytes, and a keyed stream takes at most %d" % (request.key_length, MAX_KEY_BYTES)
        if not request.key_length:
            if self.appends or route.shares_subject:
                return b"a message that is appended, or published to a stream with keyFromSubject, needs a key"
            return None
        choose_partition(request, route.partitions)
        if request.partition == named:
            request.by_key = by_key
        # Partition 0 looks like no choice at all, unless the publisher has numbered the message for that partition.
        elif named or request.numbered.producer:
            return (
                b"the stream is keyed, and keeps this key in partition %d, not %d; name that partition, or choose it "
                b"by the key" % (request.partition, named)
            )
        return None

    cdef bytes check_append(self, DecodedRequest* request, StreamRoute route):
        """Return what is wrong with an append, or None."""
        cdef ProtoField event
        cdef const uint8_t* p = request.start
        if not 1 <= request.append.events <= MAX_EVENTS:
            return b"an append has 1 to %d messages, not %d" % (MAX_EVENTS, request.append.events)
        if request.policy == POLICY_NONE:
            return b"an append needs an ack; its ack policy is LEADER or ALL"
        if request.append.after < -1:
            return b"`after` is the offset of the key's newest message, or -1 for none; got %d" % request.append.after
        while (p := next_event(&request.append, p, &event)) != NULL:
            if (refusal := self.check_delay(event.data, event.data + event.length, 9, route)) is not None:
                return refusal
        return None

    cdef bytes check_delay(self, const uint8_t* p, const uint8_t* end, uint64_t number, StreamRoute route):
        """Return an error message if a delayed message would be removed before it is due, otherwise None.

        The message is encoded between `p` and `end`, with its headers in field `number`.
        """
        cdef JobDelay delay = find_delay(p, end, number, 0)
        if not delay.delay or route is self.subject_route:
            return None
        retention = 0 if self.table.retentions is None else self.table.retentions[route.name]
        return refusal_of_delay(delay, route.name, retention)

    cdef int measure(self, DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1:
        """Choose the subject and the inbox of a message, and compute its size."""
        layout.stream = self.number if route is self.sent else self.number_of(route)
        layout.waits = not self.silent and request.policy != POLICY_NONE
        layout.call, layout.number = self.generation if self.batches else 0, self.unacked.next_number()
        self.put_address(request, route, layout)
        measure_envelope(request, route, layout)
        return 0

    cdef Py_ssize_t number_of(self, StreamRoute route) except -1:
        """Return the number that identifies a stream in this call's ack inboxes, assigning one if necessary."""
        cdef StreamName* grown
        cdef size_t capacity
        cdef object number = self.streams.get(route.name)
        if number is not None:
            self.routes[number] = route
            return number
        if self.count == self.capacity:
            capacity = 8 * self.capacity if self.capacity else 1
            grown = <StreamName*> realloc(self.names, capacity * sizeof(StreamName))
            if grown == NULL:
                raise MemoryError
            self.names = grown
            self.capacity = capacity
        self.streams[route.name] = self.count
        self.routes.append(route)
        self.names[self.count].data = <const uint8_t*> PyBytes_AS_STRING(route.name)
        self.names[self.count].length = len(route.name)
        self.count += 1
        return self.count - 1

    cdef int put_address(self, DecodedRequest* request, StreamRoute route, EnvelopeLayout* layout) except -1:
        cdef ByteBuffer* b = &self.address
        b.length = 0
        if bytes_reserve(b, len(route.subject) + len(self.inbox) + PUB_OVERHEAD) < 0:
            raise MemoryError
        put(b, PyBytes_AS_STRING(route.subject), len(route.subject))
        if request.partition and not route.shares_subject:
            put_byte(b, 46)
            put_decimal(b, <size_t> request.partition)
        layout.subject, layout.subject_length = b.data, b.length
        if request.inbox_length or (self.unary and not layout.waits):
            layout.inbox, layout.inbox_length = request.inbox, request.inbox_length
            return 0
        # Even with ack policy NONE, the leader needs an inbox for a negative ack.
        put(b, PyBytes_AS_STRING(self.inbox), len(self.inbox))
        put_byte(b, 45)
        put_decimal(b, layout.stream)
        if layout.waits:
            put_byte(b, 45)
            put_decimal(b, layout.number)
        layout.inbox, layout.inbox_length = b.data + layout.subject_length, b.length - layout.subject_length
        return 0

    cdef int choose_path(
        self, DecodedRequest* request, StreamRoute route, PartitionSink sink, EnvelopeLayout* layout,
    ) except -1:
        """Decide whether a message bypasses NATS (direct.pxi), and return what it has to wait for in either case."""
        cdef NatsRepublishBuffer copies = self.table.copies
        cdef bint has_waited = self.arrival_awaited
        layout.direct = self.arrival_awaited = False
        if copies is None or not copies.enabled:
            return NO_OBSTACLE
        if sink is not None and not request.inbox_length:
            if not self.now:
                self.now = time.time_ns()
            if sink.path.is_open:
                layout.direct = (
                    (not route.is_copied or sink.path.delivers(layout.size, self.now))
                    and layout.size + MARK_BYTES <= self.upstream.max_message and self.admit(sink)
                )
            elif not self.unary and sink.path.is_worth_waiting(self.now):
                if not has_waited and sink.owner.admits():
                    return MESSAGES_IN_FLIGHT
                sink.path.note_futile_wait()
        if not route.is_copied:
            return NO_OBSTACLE
        # A plain copy needs the echo too, because another stream on this server may record its subject.
        if (not layout.direct or layout.plain_size) and not copies.require_echo():
            return COPIES_UNCONFIRMED
        return NO_OBSTACLE if not layout.direct or copies.has_room(layout.size + MARK_BYTES) else COPIES_UNCONFIRMED

    cdef bint admit(self, PartitionSink sink) except -1:
        """Return whether the leader takes messages directly until the next call of `store`."""
        if not sink.path.admitted and sink.owner.admits():
            sink.path.admitted = True
            if self.filled is None:
                self.filled = []
            self.filled.append(sink)
        return sink.path.admitted

    cdef int send(
        self, DecodedRequest* request, StreamRoute route, PartitionSink sink, EnvelopeLayout* layout,
    ) except -1:
        """Send a message through NATS, or store it directly and queue its copy."""
        self.sent, self.number = route, layout.stream
        if layout.waits:
            self.unacked.add(request, layout.stream, 0 if layout.direct else layout.size, self.batch)
        elif self.batch is not None:
            self.batch.unanswered -= 1
        if not layout.direct:
            put_commands(&self.publishes, request, route, layout, None)
            if sink is None:
                return 0
            # The direct path reopens when the partition recognizes this message by its ack inbox. The inbox must be
            # unique, and one that the client chose may not be.
            if layout.waits and not request.inbox_length:
                return sink.path.await_arrival(layout.inbox, layout.inbox_length, layout.size)
            sink.path.close()
            return 0
        if route.is_copied:
            self.send_publishes()  # the copy must not overtake them
            for _ in range(put_commands(&self.table.copies.data, request, route, layout, sink)):
                self.table.copies.added()
        self.full = store_directly(sink, request, layout, self.now)
        return self.store() if self.full else 0

    cdef inline int send_publishes(self) except -1:
        if self.publishes.length:
            if self.table.copies is not None:
                self.table.copies.send()
            self.upstream.send(self.publishes.data, self.publishes.length)
            bytes_clear(&self.publishes)
        return 0

    cdef int flush(self) except -1:
        """Send or store the messages of a batch of requests. Their acks may arrive before this returns."""
        if self.meter is not None:
            self.meter.end_batch()
        self.store()
        while self.unacked.count - self.unacked.head > MAX_MESSAGES_AFTER_UNACKED:
            self.forget_oldest()
        self.update_charge()
        return self.send_publishes()

    cdef int store(self) except -1:
        """Ask the owners of the sinks in `filled` to append the messages that were added directly.

        All calls in a read cycle share a batch. The exception is a unary call that is the first to store in its
        cycle. Its batch is appended at once, because responding within the cycle avoids creating an HTTP/2 stream
        object for the call.
        """
        cdef ReadCycle read_cycle
        cdef bint at_once
        cdef PartitionSink sink
        cdef list filled = self.filled
        self.now = 0
        if filled is None:
            return 0
        self.filled = None
        for sink in filled:
            sink.path.admitted = False
        self.table.copies.send_soon()
        read_cycle = self.table.copies.read_cycle
        at_once = self.full or not read_cycle.is_open or (self.unary and not read_cycle.stored)
        self.full, read_cycle.stored = False, read_cycle.is_open
        for sink in filled:
            if at_once:
                sink.owner.on_messages()
            else:
                read_cycle.last[sink.owner.on_messages] = None
        return 0

    # -- answers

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
        """Return the publish responses since the last call, as gRPC messages."""
        cdef bytes answers = bytes_take(&self.answers) if self.answers.length else b""
        self.update_charge()
        return answers

    cdef int refuse(self, DecodedRequest* request, int code, bytes reason, bytes text) except -1:
        if self.meter is not None:
            self.meter.paid = 0
        if self.batch is None:
            self.put_error(request.correlation, request.correlation_length, encode_error(code, reason, text))
        else:
            self.batch.refuse(self.batch.submitted, encode_error(code, reason, text))
        return NO_OBSTACLE

    cdef int refuse_invalid(self, DecodedRequest* request, bytes text) except -1:
        return self.refuse(request, ERROR_BAD_REQUEST, b"BAD_REQUEST", text)

    cdef int refuse_long_id(self, DecodedRequest* request) except -1:
        return self.refuse_invalid(
            request,
            b"the correlationId has %d bytes, and the limit is %d; put data into the value or a header"
            % (request.correlation_length, MAX_CORRELATION_BYTES),
        )

    cdef int put_error(self, const uint8_t* correlation, size_t correlation_length, bytes error) except -1:
        """Answer a whole request with a serialized PublishAsyncError."""
        cdef ByteBuffer* b = &self.answers
        cdef size_t length = 2 + field_size(len(error)) + field_size(correlation_length)
        if bytes_reserve(b, GRPC_PREFIX + length) < 0:
            raise MemoryError
        put_grpc_prefix(b, length)
        put(b, b"\x0a\x00", 2)  # an empty ack, which old clients need
        put_field(b, 2, error, len(error))
        put_field(b, 3, correlation, correlation_length)
        self.failed = True
        return 0

    cdef int answer_if_complete(self, PendingBatch batch) except -1:
        if not batch.unanswered and batch is not self.batch:
            if batch.refusals or not batch.silent:
                batch.put_response(&self.answers)
            self.pending_batches.discard(batch)
            self.batch_bytes -= PENDING_BATCH_BYTES + len(batch.correlation)
        return 0

    cdef bint counts(self, uint64_t number, const uint8_t* stream, size_t length) noexcept nogil:
        """Return whether `stream`, the sender of an ack, is the stream `number` to which the message was published."""
        if self.count == 0 or self.subject_route is not None:
            return True
        if number < self.count and length == self.names[number].length \
                and memcmp(stream, self.names[number].data, length) == 0:
            return True
        self.acks_of_others += 1
        if not self.other_name.length and length <= MAX_INBOX and bytes_reserve(&self.other_name, length) == 0:
            put(&self.other_name, stream, length)
        return False

    def deliver(self, bytes envelope) -> None:
        """Handle a NATS message that arrived on the custom ack inbox of a unary publish request."""
        cdef const uint8_t* p = envelope
        cdef const uint8_t* ack = envelope_payload(p, len(envelope), TYPE_ACK)
        if ack == NULL or self.add_ack(ack, len(envelope) - (ack - p), 0, 0, 0) == ACK_INVALID:
            self.fail_each("INTERNAL", "the message that arrived on the ackInbox is not an ack", NULL, 0, 0)
        self.send_answers()

    cdef int add_ack(
        self, const uint8_t* data, size_t length, uint64_t number, uint64_t message, uint32_t repeats,
    ) except -1 nogil:
        cdef DecodedAck ack
        cdef SentMessage* sent = self.unacked.find(message)
        cdef uint64_t chosen = sent.partition if sent != NULL and sent.by_key else 0
        if decode_ack(data, length, &ack) < 0:
            return ACK_INVALID
        if not self.counts(number, ack.stream.data, ack.stream.length):
            return ACK_IGNORED
        if self.sent is not None and number == self.number:
            self.sent.acked = True
        if self.batches:
            return self.add_to_batches(&ack, message, repeats)
        if message != NO_NUMBER and not self.unacked.take(message) and (self.unary or message < self.given_up):
            return ACK_IGNORED
        if ack.error != ACK_OK and self.subject_route is None:
            self.put_negative(&ack, NO_NUMBER)
        else:
            self.put_ack(&ack, chosen)
        return ACK_ANSWERED

    cdef int put_ack(self, const DecodedAck* ack, uint64_t chosen) except -1 nogil:
        cdef ByteBuffer* b = &self.answers
        # A unary response has the correlation id only inside the ack.
        cdef size_t correlation_length = 0 if self.unary else ack.correlation.length
        cdef size_t size = 1 + varint_size(ack.length) + ack.length + field_size(correlation_length)
        if chosen:
            size += varint_size(CHOSEN_PARTITION_FIELD << 3) + varint_size(chosen)
        if bytes_reserve(b, GRPC_PREFIX + size) < 0:
            return out_of_memory()
        put_grpc_prefix(b, size)
        put_byte(b, (1 << 3) | 2)
        put_varint(b, ack.length)
        put(b, ack.data, ack.length)
        put_field(b, 3, ack.correlation.data, correlation_length)
        if chosen:
            put_varint(b, CHOSEN_PARTITION_FIELD << 3)
            put_varint(b, chosen)
        return 0

    cdef int add_to_batches(self, const DecodedAck* ack, uint64_t message, uint32_t repeats) except -1 nogil:
        cdef SentMessage* sent
        cdef void* batch
        cdef uint32_t i
        for i in range(repeats + 1):
            sent = self.unacked.find(message + i)
            if ack.error != ACK_OK and (sent != NULL or message == NO_NUMBER):
                self.put_negative(ack, message + i)
            elif sent != NULL:
                batch = sent.batch
                (<PendingBatch> batch).acknowledge(sent.index, ack, ack.offset + i)
                self.unacked.take(message + i)
                if not (<PendingBatch> batch).unanswered:
                    self.complete(batch)
        return ACK_ANSWERED if self.answers.length or self.awaited else ACK_IGNORED

    cdef int complete(self, void* batch) except -1 with gil:
        cdef PendingBatch owned = <PendingBatch> batch
        return self.answer_if_complete(owned)

    cdef int put_negative(self, const DecodedAck* ack, uint64_t message) except -1 with gil:
        """Pass on a negative ack. `message` is NO_NUMBER unless the message is still in `unacked`."""
        cdef PendingBatch report
        if message != NO_NUMBER:
            if ack.reason.data[:ack.reason.length] == b"EARLIER_MESSAGES_MISSING":
                self.give_up_before(message)
            return self.fail(message, error_in(ack))
        if not self.batches:
            return self.put_error(ack.correlation.data, ack.correlation.length, error_in(ack))
        report = PendingBatch(ack.correlation.data[:ack.correlation.length], 0)
        report.refusals[error_in(ack)] = []
        return report.put_response(&self.answers)

    cdef int give_up_before(self, uint64_t number) except -1:
        """Stop waiting for the earlier messages of a batch, because the leader has missed the one before `number`."""
        cdef SentMessage refused = self.unacked.find(number)[0]
        cdef SentMessage* earlier = self.unacked.find(number - 1)
        cdef uint64_t each
        if earlier == NULL or earlier.batch != refused.batch or earlier.index + 1 != refused.index:
            return 0
        for each in range(number - min(number, refused.index), number):
            earlier = self.unacked.find(each)
            if earlier != NULL and earlier.batch == refused.batch:
                self.fail(each, ACK_MISSING)
        return 0

    cdef int fail(self, uint64_t number, bytes error) except -1:
        """Answer an unacked message with a serialized PublishAsyncError."""
        cdef SentMessage* message = self.unacked.find(number)
        cdef PendingBatch batch
        if message.batch == NULL:
            self.put_error(self.unacked.correlation(message), message.length, error)
        else:
            batch = <PendingBatch> message.batch
            batch.refuse(message.index, error)
            self.answer_if_complete(batch)
        self.unacked.take(number)
        return 0

    # -- messages whose acks will not come

    def lose(self, str cause) -> None:
        """Report an unknown outcome for every unacked message and notify the owner, because no acks will arrive."""
        if self.unacked.waiting:
            self.lost = True
            self.fail_each("OUTCOME_UNKNOWN", f"{cause}: the message may have been stored or not", NULL, 0, 0)
            self.given_up = self.unacked.next_number()
            self.send_answers()

    cdef size_t count_larger(self, size_t limit) noexcept:
        cdef uint64_t number
        cdef SentMessage* message
        cdef size_t count = 0
        for number in range(self.unacked.first, self.unacked.next_number()):
            message = self.unacked.find(number)
            count += message != NULL and message.size > limit
        return count

    cdef int refuse_larger(self, size_t limit, str reason, str cause, str behind) except -1:
        cdef uint64_t last = self.fail_each(reason, with_advice(reason, cause), NULL, limit + 1, 0)
        if last:
            if behind is not None:
                self.fail_each("PUBLISH_AGAIN", with_advice("PUBLISH_AGAIN", behind), NULL, 1, last)
            self.send_answers()
        return 0

    cdef int refuse_subject(self, bytes subject, str cause, set concerned) except -1:
        cdef StreamRoute route
        cdef Destination place
        cdef bint failed = False
        if not self.unacked.waiting:
            return 0
        for number, used in enumerate(self.routes):
            route = self.table.routes.get(used.name, used)
            place.partition = route.partition_of(subject)
            place.stream = number
            if place.partition >= 0:
                concerned.add(route)
                # With `nats-plain`, NATS may have refused only the plain copy, so the message may be stored.
                reason = "OUTCOME_UNKNOWN" if route.acked or route.marks is not None else "INTERNAL"
                if self.fail_each(reason, with_advice(reason, cause), &place, 1, 0):
                    failed = True
        if failed:
            self.send_answers()
        return 0

    cdef uint64_t fail_each(self, str reason, str text, Destination* place, size_t least, uint64_t since) except? 0:
        """Fail the unacked messages that have at least `least` bytes, starting at message number `since`.

        If `place` is not NULL, only messages to that partition fail. Returns the number of the last failed message plus
        one, or 0 if none failed.
        """
        cdef uint64_t number, last = 0
        cdef bytes error = encode_error(ERROR_INTERNAL, reason.encode(), text.encode())
        cdef SentMessage* message
        for number in range(max(since, self.unacked.first), self.unacked.next_number()):
            message = self.unacked.find(number)
            if message == NULL or message.size < least:
                continue
            if place != NULL and (
                message.stream != place.stream or place.partition not in (message.partition, ANY_PARTITION)
            ):
                continue
            self.fail(number, error)
            last = number + 1
        self.given_up = max(self.given_up, last)
        return last

    def forget_outstanding(self) -> None:
        """Stop waiting for the acks of all earlier messages."""
        self.forgot = True
        while self.unacked.waiting:
            self.forget_oldest()

    cdef int forget_oldest(self) except -1:
        """Stop waiting for one ack. A single message still gets it if it comes, but a batch has only one response."""
        if self.batches:
            return self.fail(self.unacked.first, ACK_MISSING)
        return self.unacked.take(self.unacked.first)
