# Admits the messages of `Publish`, `PublishAsync`, `PublishBatches`, `PublishToSubject` and `Append`. routing.pxi or
# through_nats.pxi sends them on, and responses.pxi answers them.
#
# `PublishCall.publish` accepts a request, refuses it, or stops the call because it has to wait for something
# (waits.pxi). The same request is then submitted again.
#
# Invariants:
# - A message that has to wait has had no effect yet and has not been charged to a quota. The earlier messages of its
#   batch are skipped when the request is submitted again.
# - A permanent refusal rests on metadata that was current after the request had arrived.
#
# Uses: bytes, grpc, envelope, reasons, plain, request, read_cycle, stream, parts, batches, quota, routes, checks,
# outgoing, lanes, responses, routing, through_nats, publishers, waits

cdef enum:
    MAX_CACHED = 1024  # how many names of denied or missing streams a call caches
    QUIET_CALL_COST = 65536  # a call with no more than this in flight does not wait behind a burst

cdef bytes NO_SUCH_STREAM = encode_error(ERROR_NOT_FOUND, b"STREAM_NOT_FOUND", b"no such stream")
cdef bytes ONLY_SERVERS = encode_error(
    ERROR_PERMISSION_DENIED, b"PERMISSION_DENIED", b"only servers publish to this stream",
)
cdef bytes NO_NATS = encode_error(ERROR_INTERNAL, b"NATS_UNAVAILABLE", b"the server has no connection to NATS")


@cython.final
cdef class PublishCall(InlineRequestHandler):
    """The requests of one gRPC publish call. `upstream` is the connection to NATS.

    Requests enter in three ways. The reader of a streaming call's socket calls `take_in`, until a request has to wait.
    The call's task then calls `feed`. A unary call without a task calls `offer`.
    """

    def __init__(
        self, uint64_t number, CallResponses responses not None, RouteTable table not None, LaneTable lanes not None,
        SendBuffer upstream not None,
    ):
        self.number = number
        self.kind = responses.kind
        self.responses = responses
        self.routing = CallRouting(responses, lanes)
        self.table = table
        self.upstream = upstream
        self.unusable = {}
        self.table_version = table.version

    def __dealloc__(self):
        bytes_free(&self.headers)
        bytes_free(&self.messages)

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
        cdef StreamRoute route = StreamRoute(b"", subject, 1, False)
        cdef PlainNatsRoute plain
        route.acked = True  # with this flag, a publish that NATS refuses is reported as possibly stored
        if plain_recorders:
            marks = {}
            route.prefixes = []
            for plain, partition in plain_recorders:
                marks[plain.mark] = None
                route.prefixes.append(b"%s%d." % (plain.prefix, partition))
            route.marks = b"".join(marks)
        self.subject_stream = self.responses.stream_of(route)

    def restrict(self, permit not None, PermittedRoutes permitted not None) -> None:
        """Publish only to the streams that `permit` allows, and cache those in `permitted`.

        `permit` is called with a stream name. It returns None to allow the stream, and otherwise a reason and a text.
        """
        self.permit = permit
        self.permitted = permitted

    def inherit(self, PublishCall template not None) -> None:
        """Reuse the cached permissions, the quota meter and the counter of `template`. Calls that share a meter must
        not wait for a quota."""
        self.permit = template.permit
        self.permitted = template.permitted
        self.meter = template.meter
        self.counter = template.counter

    # -- entering the pipeline

    def feed(self, frames) -> int:
        """Publish the requests in `frames` until one has to wait (see `wait`). Returns the bytes consumed.

        Also stops before an invalid request, and raises ValueError if it is the first one. It stops after a few large
        batches too, which would otherwise block the event loop.
        """
        cdef Py_buffer view
        cdef size_t size, taken
        cdef const char* problem = NULL
        PyObject_GetBuffer(frames, &view, PyBUF_SIMPLE)
        size = view.len
        try:
            taken = self.take(<const uint8_t*> view.buf, size, &problem)
        finally:
            PyBuffer_Release(&view)
        if problem != NULL and taken == 0:
            raise ValueError(problem.decode())
        if taken == size:
            self.passed &= ~(METADATA_CHECK | PAYLOAD_LIMIT_CHECK)  # later requests may have arrived after these checks
        return taken

    def offer(self, bytes data) -> bool:
        """Publish or refuse one serialized PublishRequest. Returns False, without any effect, if it is invalid or has
        to wait."""
        cdef DecodedRequest request
        cdef const uint8_t* p = <const uint8_t*> PyBytes_AS_STRING(data)
        if self.decode(p, len(data), &request) < 0 or not self.admit_request(len(data) + MESSAGE_COST):
            return False
        try:
            return not self.publish(&request, self.find(&request))
        finally:
            if self.turn:  # the call that waits instead takes the same turn, or a paused partition would be skipped
                self.last_stream.route.turns -= 1
                self.turn = 0
            self.wait = None
            self.flush()

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        cdef const char* problem = NULL
        cdef size_t taken = self.take(data, size, &problem)
        if self.responses.answers.length:
            self.responses.send_answers()
        return taken

    cdef Py_ssize_t take(self, const uint8_t* data, size_t size, const char** problem) except -1:
        """Implement `feed`. If a request is invalid, stop there and set `problem` to the error message."""
        cdef const uint8_t* p = data
        cdef const uint8_t* end = data + size
        cdef size_t length
        cdef Py_ssize_t count, total = 0
        cdef DecodedRequest request
        cdef bint has_begun = self.wait is not None and self.end_wait()
        try:
            while p < end and total < 2 * MAX_BATCH_MESSAGES:
                length = message_length(p) if end - p >= GRPC_PREFIX else 0
                if end - p < GRPC_PREFIX or p[0] != 0 or <size_t> (end - p) < GRPC_PREFIX + length:
                    problem[0] = "a gRPC message is compressed or cut off"
                    break
                if (count := self.decode(p + GRPC_PREFIX, length, &request)) < 0:
                    problem[0] = b"not a PublishRequest"
                    if self.kind == BATCH_CALL:
                        problem[0] = b"not a PublishBatchRequest"
                    break
                if has_begun:  # other calls have published while it waited
                    self.routing.lanes.shares.request += 1
                elif not self.admit_request(length + min(count, MAX_BATCH_MESSAGES) * MESSAGE_COST):
                    self.stop(CallBacklog())
                if self.wait is None and self.kind == BATCH_CALL:
                    self.publish_batch(&request, count)
                elif self.wait is None:
                    self.publish(&request, self.find(&request))
                if self.wait is not None:
                    self.wait.stream = request.stream[:request.stream_length].decode()
                    self.wait.partition = request.partition
                    self.wait.correlation_id = request.message.correlation[:request.message.correlation_length].decode()
                    break
                self.failure = None
                has_begun = False
                total += count
                p += GRPC_PREFIX + length
        finally:
            self.flush()
        return p - data

    cdef Py_ssize_t decode(self, const uint8_t* p, size_t length, DecodedRequest* request) except -2:
        """Decode and check a request, and return the number of its messages, or -1 if it is invalid."""
        begin_request(p, p + length, &self.headers, request)
        if self.kind == BATCH_CALL:
            return decode_batch(request, &self.messages)
        if not decode_request(request, self.kind == APPEND_CALL):
            return -1
        if not is_unary(self.kind):
            request.inbox_length = 0
        return 1

    cdef bint end_wait(self) except -1:
        """Take over the result of `wait`, and return whether its request had passed `admit_request`."""
        cdef PublishWait wait = self.wait
        self.wait = None
        if isinstance(wait, CallBacklog):
            return False
        self.passed |= wait.passed
        self.failure = wait.failure
        if wait.failure is not None and self.responses.batch is not None:
            self.responses.batch.failures[wait.partition] = wait.failure
        if isinstance(wait, WindowFull):
            self.credit = (<WindowFull> wait).credit - self.request_cost
            self.skips_windows = self.credit >= 0
        return True

    cdef bint admit_request(self, int64_t cost) noexcept:
        """Return False if the call has a backlog."""
        if self.responses.has_backlog():
            return False
        self.routing.lanes.shares.request += 1
        self.request_cost = cost
        self.skips_windows = cost <= self.credit or self.responses.inflight_cost + cost <= QUIET_CALL_COST
        self.credit -= cost
        return True

    cdef int flush(self) except -1:
        self.credit = 0
        bytes_clear(&self.headers)
        bytes_clear(&self.messages)
        if self.meter is not None:
            self.meter.end_batch()
        if self.counter is not None:
            self.counter.end_batch()
        if self.nats is not None:
            self.nats.flush()
        self.routing.flush()
        self.responses.update_charge()
        return 0

    cdef int publish_batch(self, DecodedRequest* common, size_t count) except -1:
        """Run `publish` for the remaining messages of a batch. If one has to wait, `common` gets its partition."""
        cdef DecodedRequest request
        cdef CallStream stream = self.find(common)
        cdef PendingBatch batch = self.responses.batch
        cdef uint32_t index
        if batch is None:
            if (error := check_batch(common, count)) is not None:
                return self.refuse(common, error, False)
            self.responses.begin_batch(common, count)
            batch = self.responses.batch
        assert count == batch.count, "a request that had to wait must be submitted again"
        for index in range(batch.submitted, count):
            take_message(common, &self.messages, index, &request)
            if self.publish(&request, stream):
                common.partition = request.partition
                return True
            batch.results[index].partition = <uint32_t> request.partition
            batch.by_key |= request.by_key
            batch.submitted += 1
        self.responses.end_batch()
        return False

    # -- the steps

    cdef inline int publish(self, DecodedRequest* request, CallStream stream) except -1:
        """Publish a request, or answer it with an error. If neither is possible yet, set `wait` and return True.

        `stream` is the result of `find`. `publish_valid` and the methods that stop or refuse return the same.
        """
        cdef StreamRoute route
        cdef bytes error
        if stream is None:
            if self.denial is None:
                return self.refuse_if_current(request, None, NO_SUCH_STREAM)
            self.denied += 1
            return self.refuse(request, self.denial, False)
        route = stream.route
        if numbering_of(request) == NUMBERED_PER_STREAM:
            if (error := check_stream_number(request, route)) is not None:
                return self.refuse_if_current(request, None, error)
            if not self.routing.place_numbered(request, route):
                unplaced = ProducerUnplaced(self.routing, route, request.numbered.producer)
                return self.stop_or_fail(request, unplaced, is_placed=False)
        elif request.partition == PARTITION_SPREAD:
            self.spread_unnumbered(request, route)
        if route.internal and not self.is_internal:
            return self.refuse_if_current(request, None, ONLY_SERVERS)
        if (error := check_request(request, self.kind == APPEND_CALL, route, self.table)) is not None:
            return self.refuse_if_current(request, stream, error)
        if request.inbox_length and not self.passed & ACK_INBOX_CHECK:
            lane = self.routing.lanes.lane_of(route, request.partition)
            return self.stop(AckInboxUnchecked(goes_through_nats(request, lane)))
        return self.publish_valid(request, stream)

    cdef void spread_unnumbered(self, DecodedRequest* request, StreamRoute route) noexcept:
        """Rotate over the partitions. A message keeps its turn while it waits, because it waits for that partition."""
        if request.message.key_length:
            request.partition = PARTITION_BY_KEY
            return
        if not self.turn:
            route.turns += 1
            self.turn = route.turns
        choose_in_turn(request, self.turn - 1, route.partitions)

    cdef inline int publish_valid(self, DecodedRequest* request, CallStream stream) except -1:
        """Send a valid message, unless it is too large, follows a failed one, or has to wait."""
        cdef StreamRoute route = stream.route
        cdef PublishLane lane = self.routing.lanes.lane_of(route, request.partition)
        cdef bint is_awaited = not self.silent and request.policy != POLICY_NONE
        cdef bint via_nats = goes_through_nats(request, lane)
        cdef EnvelopeLayout layout
        cdef PublishWait wait
        if not via_nats:
            measure_copy(request, route, len(lane.subject), &layout)
        elif self.upstream.is_open:
            self.nats = self.nats or NatsSender(self.responses, self.upstream)
            self.nats.measure(request, stream, lane, is_awaited, &layout)
        elif self.upstream.closed_reason is None:
            return self.refuse(request, NO_NATS)
        else:
            return self.refuse(request, encode_error(ERROR_INTERNAL, b"PUBLISH_AGAIN", self.upstream.closed_reason))
        if not self.fits_nats(&layout):
            return self.refuse_unfit(request, stream, &layout)
        if self.responses.failures is not None:
            if (error := self.responses.earlier_failure(route.name, request.partition)) is not None:
                return self.refuse(request, error)
        wait = self.wait_for_partition(request, route, lane, is_awaited, via_nats)
        if wait is not None:
            return self.stop_or_fail(request, wait, is_placed=True)
        if via_nats and (wait := self.wait_for_nats(lane)) is not None:
            return self.stop(wait)
        if not self.charge_quota(request, route):
            return self.stop(QuotaExceeded(self.meter))
        self.count_published(request, route, is_awaited)
        if via_nats:
            self.nats.send(request, lane, &layout, is_awaited)
        else:
            self.routing.send(request, stream, lane, is_awaited)
        return False

    cdef inline bint fits_nats(self, const EnvelopeLayout* layout) noexcept:
        """Return whether NATS can carry a message, with its envelope and without."""
        return layout.plain_size >= 0 and max(layout.size, <size_t> layout.plain_size) <= self.upstream.max_message

    cdef int refuse_unfit(self, DecodedRequest* request, CallStream stream, const EnvelopeLayout* layout) except -1:
        """Refuse a message that NATS cannot carry, after making sure that its size limit is not outdated."""
        cdef size_t size
        if layout.plain_size < 0:
            return self.refuse_for_good(request, stream, invalid_request(INVALID_PLAIN_HEADER))
        if not self.passed & PAYLOAD_LIMIT_CHECK:
            return self.stop(PayloadLimitUnchecked())
        size = max(layout.size, <size_t> layout.plain_size)
        return self.refuse_for_good(request, stream, too_large_for_nats(size, self.upstream.max_message))

    cdef inline PublishWait wait_for_partition(
        self, const DecodedRequest* request, StreamRoute route, PublishLane lane, bint is_awaited, bint via_nats,
    ):
        """Return why the partition cannot take a message yet, or None if it can."""
        # A unary call delays no other message, and its caller may not wait for a later error.
        if route.flags_of(request.partition) & ROUTE_WAITING and (is_unary(self.kind) or via_nats):
            return PartitionNotReady()
        if not self.routing.lanes.shares.admits(lane.share_for(is_awaited, request.policy), self.skips_windows):
            return WindowFull(lane, lane.share_for(is_awaited, request.policy), self.request_cost)
        return None

    cdef PublishWait wait_for_nats(self, PublishLane lane):
        """Return why a message cannot go through NATS yet, or None if it can."""
        if not self.passed & LANE_CHECK and (overtaken := lane.last_unordered_part(self.responses)) is not None:
            return LaneNotEmpty(overtaken)
        return None if self.upstream.has_room() else NatsBacklog()

    cdef inline bint charge_quota(self, const DecodedRequest* request, StreamRoute route) except -1:
        """Charge a message to the quotas of the call. Returns False if it has to wait for them."""
        return self.meter is None or self.meter.charge(route.quota_owner, request.size, max(request.append.events, 1u))

    cdef inline int count_published(self, const DecodedRequest* request, StreamRoute route, bint is_awaited) except -1:
        """Record that a message has passed all checks and is being sent."""
        if self.counter is not None:
            self.counter.add(route.stream_id, max(request.append.events, 1u), request.size)
        self.passed &= ~LANE_CHECK
        self.sent = route
        self.turn = 0
        if not is_awaited and self.responses.batch is not None:
            self.responses.batch.unanswered -= 1
        return 0

    cdef int stop(self, PublishWait wait) except -1:
        self.wait = wait
        return True

    cdef tuple failure_of(self, const DecodedRequest* request):
        """Return the error with which waiting has failed for a request, or in a batch for its partition, or None."""
        return self.failure if self.responses.batch is None else self.responses.batch.failures.get(request.partition)

    cdef int stop_or_fail(self, DecodedRequest* request, PublishWait wait, bint is_placed) except -1:
        """Stop the call, unless the request has already waited in vain. `is_placed` is as for `refuse`."""
        cdef tuple failure = self.failure_of(request)
        return self.stop(wait) if failure is None else self.refuse(request, error_of_failure(failure), is_placed)

    cdef int refuse_if_current(self, DecodedRequest* request, CallStream stream, bytes error) except -1:
        """Refuse a request for good, after making sure that the metadata is not outdated."""
        if self.table.may_be_stale and not self.passed & METADATA_CHECK:
            # Few invalid requests depend on the metadata, and the others must not stop a call without a controller.
            if self.failure_of(request) is None or decode_error(error)[1] != b"BAD_REQUEST":
                return self.stop_or_fail(request, MetadataUnconfirmed(), is_placed=False)
        return self.refuse(request, error) if stream is None else self.refuse_for_good(request, stream, error)

    cdef int refuse(self, DecodedRequest* request, bytes error, bint is_placed=True) except -1:
        """Unless the request `is_placed` in a partition, a temporary error stops its whole stream in this call."""
        if self.meter is not None:
            self.meter.paid = 0
        self.turn = 0
        self.responses.refuse(request, error, is_placed)
        return False

    cdef int refuse_for_good(self, DecodedRequest* request, CallStream stream, bytes error) except -1:
        """Refuse a message, without leaving a gap in its producer's numbers that would fail the next ones."""
        cdef StreamRoute route = stream.route
        if (
            numbering_of(request) == NUMBERED_PER_PARTITION and not is_unary(self.kind)
            and 0 <= request.partition < route.partitions and not route.flags_of(request.partition)
        ):
            self.routing.skip_number(request, stream, self.routing.lanes.lane_of(route, request.partition))
        return self.refuse(request, error)

    cdef CallStream find(self, DecodedRequest* request):
        """Return the requested stream. None means that there is no such stream, unless `denial` is set."""
        cdef bytes name
        cdef StreamRoute route
        if self.subject_stream is not None:
            return self.subject_stream
        if self.table_version != self.table.version:
            self.unusable.clear()
            self.table_version = self.table.version
        elif self.last_stream is not None:
            name = self.last_stream.route.name
            if bytes_equal(request.stream, request.stream_length, <const char*> name, len(name)):
                return self.last_stream
        self.last_stream = None
        self.denial = None
        name = request.stream[:request.stream_length]
        route = self.table.routes.get(name) if self.permit is None else self.authorize(name)
        if route is not None:
            self.last_stream = self.responses.stream_of(route)
        return self.last_stream

    cdef StreamRoute authorize(self, bytes name):
        """Implement `find` for a restricted call. Denials are cached per call, so that each call is audited."""
        cdef dict permitted = self.permitted.current(self.table)
        cdef StreamRoute route = permitted.get(name)
        cdef Text reason, text
        if route is not None:
            return route
        if name in self.unusable:
            self.denial = self.unusable[name]
            return None
        # Check the permission first. Otherwise clients without it could find out whether the stream exists.
        if (denial := self.permit(name)) is None:
            route = self.table.routes.get(name)
        else:
            reason, text = denial
            self.denial = encode_error(ERROR_PERMISSION_DENIED, reason.encode(), text.encode())
        if route is not None:
            permitted[name] = route
        elif len(name) <= MAX_INBOX:
            if len(self.unusable) >= MAX_CACHED:
                self.unusable.clear()
            self.unusable[name] = self.denial
        return route
