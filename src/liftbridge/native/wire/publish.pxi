# Admits the messages of `Publish`, `PublishAsync`, `PublishBatches`, `PublishToSubject` and `Append`. routing.pxi or
# through_nats.pxi sends them on, and responses.pxi answers them.
#
# `PublishCall.publish` accepts a request, refuses it, or stops the call because it has to wait for something.
# broker/publishing/waits.py does the waiting, and the same request is then submitted again.
#
# Invariants:
# - A message that has to wait has had no effect yet and has not been charged to a quota. The earlier messages of its
#   batch are skipped when the request is submitted again.
# - A permanent refusal rests on metadata that was current after the request had arrived.
#
# Uses: bytes, grpc, envelope, reasons, plain, request, read_cycle, stream, parts, batches, quota, routes, checks,
# outgoing, lanes, responses, routing, through_nats, publishers

cdef enum:
    MAX_CACHED = 1024  # how many names of denied or missing streams a call caches, and how many producers
    QUIET_CALL_COST = 65536  # a call with no more than this in flight does not wait behind a burst

cdef bytes NO_SUCH_STREAM = encode_error(ERROR_NOT_FOUND, b"STREAM_NOT_FOUND", b"no such stream")
cdef bytes ONLY_SERVERS = encode_error(
    ERROR_PERMISSION_DENIED, b"PERMISSION_DENIED", b"only servers publish to this stream",
)
cdef bytes NO_NATS = encode_error(ERROR_INTERNAL, b"NATS_UNAVAILABLE", b"the server has no connection to NATS")


@cython.final
cdef class PublishCall(InlineRequestHandler):
    """The requests of one gRPC publish call. `upstream` is the connection to NATS.

    As an `InlineRequestHandler`, the call publishes requests while their socket is read, until one has to wait.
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
        route.acked = True  # with this flag, a publish that NATS refuses is reported as possibly stored
        if plain_recorders:
            route.marks = b"".join({plain.mark: None for plain, _ in plain_recorders})
            route.prefixes = [b"%s%d." % (plain.prefix, partition) for plain, partition in plain_recorders]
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

    def place_producer(self, list next_numbers not None) -> None:
        """Handle PRODUCER_UNPLACED. For each earlier partition count under which the producer has stored messages,
        the oldest first, `next_numbers` has a list with the number after the last one in each partition."""
        if self.routing.earlier_numbers is None or len(self.routing.earlier_numbers) >= MAX_CACHED:
            self.routing.earlier_numbers = {}
        self.routing.earlier_numbers[self.wait_detail] = next_numbers

    # -- entering the pipeline

    def feed(self, frames, tuple failure=None) -> int:
        """Publish the requests in `frames` until one has to wait (see `wait_reason`). Returns the bytes consumed.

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
        if not self.upstream.has_room() or decode_alone(self.kind, p, len(data), &request) < 0:
            return False
        if self.begin_request(len(data) + MESSAGE_COST) != NO_WAIT:
            return False
        try:
            return self.publish(&request, self.find(&request), None) == NO_WAIT
        finally:
            self.flush()

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        cdef size_t taken
        cdef const char* problem = NULL
        if not self.upstream.has_room():
            return 0
        taken = self.take(data, size, None, &problem)
        if self.responses.answers.length:
            self.responses.send_answers()
        return taken

    cdef Py_ssize_t take(self, const uint8_t* data, size_t size, tuple failure, const char** problem) except -1:
        """Implement `feed`. If a request is invalid, stop there and set `problem` to the error message."""
        cdef const uint8_t* p = data
        cdef const uint8_t* end = data + size
        cdef size_t length
        cdef Py_ssize_t count = 1, total = 0
        cdef DecodedRequest request
        cdef bint has_begun = self.wait_reason not in (NO_WAIT, BACKLOG)
        if self.wait_reason == WINDOW_FULL:
            self.skips_windows = self.request_cost <= self.credit
            self.credit -= self.request_cost
        self.wait_reason = NO_WAIT
        try:
            while p < end and total < 2 * MAX_BATCH_MESSAGES:
                length = message_length(p) if end - p >= GRPC_PREFIX else 0
                if end - p < GRPC_PREFIX or p[0] != 0 or <size_t> (end - p) < GRPC_PREFIX + length:
                    problem[0] = "a gRPC message is compressed or cut off"
                    break
                if self.kind == BATCH_CALL:
                    if (count := decode_batch(p + GRPC_PREFIX, p + GRPC_PREFIX + length, &request)) < 0:
                        problem[0] = "not a PublishBatchRequest"
                        break
                elif decode_alone(self.kind, p + GRPC_PREFIX, length, &request) < 0:
                    problem[0] = "not a PublishRequest"
                    break
                if has_begun:  # other calls have published while it waited
                    self.routing.lanes.shares.request += 1
                else:
                    self.wait_reason = self.begin_request(length + min(count, MAX_BATCH_MESSAGES) * MESSAGE_COST)
                if self.wait_reason == NO_WAIT and self.kind == BATCH_CALL:
                    self.wait_reason = <PublishWaitReason> self.publish_batch(&request, count, failure)
                elif self.wait_reason == NO_WAIT:
                    self.wait_reason = <PublishWaitReason> self.publish(&request, self.find(&request), failure)
                if self.wait_reason != NO_WAIT:
                    self.blocked = (
                        request.stream[:request.stream_length].decode(), request.partition,
                        request.correlation[:request.correlation_length].decode(),
                    )
                    break
                failure = None
                has_begun = False
                total += count
                p += GRPC_PREFIX + length
        finally:
            self.flush()
        return p - data

    cdef PublishWaitReason begin_request(self, int64_t cost) noexcept:
        if self.responses.has_backlog():
            return BACKLOG
        self.routing.lanes.shares.request += 1
        self.request_cost = cost
        self.skips_windows = cost <= self.credit or self.responses.inflight_cost + cost <= QUIET_CALL_COST
        self.credit -= cost
        return NO_WAIT

    cdef int flush(self) except -1:
        self.credit = 0
        if self.meter is not None:
            self.meter.end_batch()
        if self.counter is not None:
            self.counter.end_batch()
        if self.nats is not None:
            self.nats.flush()
        self.routing.flush()
        self.responses.update_charge()
        return 0

    cdef int publish_batch(self, DecodedRequest* common, size_t count, tuple failure) except -1:
        """Run `publish` for the remaining messages of a batch. If one has to wait, `common` gets its partition."""
        cdef DecodedRequest request
        cdef const uint8_t* p = common.start
        cdef CallStream stream = self.find(common)
        cdef PendingBatch batch = self.responses.batch
        cdef uint32_t index
        cdef int wait_reason
        if batch is None:
            if (error := check_batch(common, count)) is not None:
                return self.refuse(common, error, False)
            self.responses.begin_batch(common, count)
            batch = self.responses.batch
        elif failure is not None:
            batch.failures[self.blocked[1]] = failure
        assert count == batch.count, "a request that had to wait must be submitted again"
        for index in range(count):
            p = next_message(common, p, index, &request)
            if index < batch.submitted:
                continue
            wait_reason = self.publish(&request, stream, None)
            if wait_reason != NO_WAIT:
                common.partition = request.partition
                return wait_reason
            batch.results[index].partition = <uint32_t> request.partition
            batch.by_key |= request.by_key
            batch.submitted += 1
        self.responses.end_batch()
        return NO_WAIT

    # -- the steps

    cdef int publish(self, DecodedRequest* request, CallStream stream, tuple failure) except -1:
        """Publish a request, or answer it with an error. Returns the `PublishWaitReason` if neither is possible yet.

        `stream` is the result of `find`.
        """
        cdef StreamRoute route
        cdef bytes error
        if stream is None:
            if self.denial is None:
                return self.refuse_if_current(request, None, NO_SUCH_STREAM, failure)
            self.denied += 1
            return self.refuse(request, self.denial, False)
        route = stream.route
        if not is_unary(self.kind):
            request.inbox_length = 0
        if numbering_of(request) == NUMBERED_PER_STREAM:
            if (error := check_stream_number(request, route)) is not None:
                return self.refuse_if_current(request, None, error, failure)
            if not self.routing.place_numbered(request, route):
                self.wait_detail = route.stream_id, route.partitions, request.numbered.producer
                return self.wait_or_fail(request, PRODUCER_UNPLACED, failure)
        if route.internal and not self.is_internal:
            return self.refuse_if_current(request, None, ONLY_SERVERS, failure)
        if (error := check_request(request, self.kind == APPEND_CALL, route, self.table)) is not None:
            return self.refuse_if_current(request, stream, error, failure)
        if request.inbox_length and not self.inbox_checked:
            self.wait_detail = goes_through_nats(request, self.routing.lanes.lane_of(route, request.partition))
            return ACK_INBOX_UNCHECKED
        if self.upstream.is_open:
            return self.publish_valid(request, stream, failure)
        if self.upstream.closed_reason is None:
            return self.refuse(request, NO_NATS)
        return self.refuse(request, encode_error(ERROR_INTERNAL, b"PUBLISH_AGAIN", self.upstream.closed_reason))

    cdef int publish_valid(self, DecodedRequest* request, CallStream stream, tuple failure) except -1:
        cdef StreamRoute route = stream.route
        cdef PublishLane lane = self.routing.lanes.lane_of(route, request.partition)
        cdef bint is_awaited = not self.silent and request.policy != POLICY_NONE
        cdef bint via_nats = goes_through_nats(request, lane)
        cdef EnvelopeLayout layout
        cdef size_t size
        self.routing.measure(request, stream, lane, is_awaited, &layout)
        if layout.plain_size < 0:
            return self.refuse_for_good(request, stream, invalid_request(INVALID_PLAIN_HEADER))
        size = max(layout.size, <size_t> layout.plain_size)
        if size > self.upstream.max_message:
            if not self.limit_checked:
                return PAYLOAD_LIMIT
            return self.refuse_for_good(request, stream, too_large_for_nats(size, self.upstream.max_message))
        if self.responses.failures is not None:
            if (error := self.responses.earlier_failure(route.name, request.partition)) is not None:
                return self.refuse(request, error)
        # A unary call delays no other message, and its caller may not wait for a later error.
        if route.flags_of(request.partition) & ROUTE_WAITING and (is_unary(self.kind) or via_nats):
            return self.wait_or_fail(request, PARTITION_NOT_READY, failure)
        if not self.routing.lanes.shares.admits(lane.share_for(is_awaited, request.policy), self.skips_windows):
            self.wait_detail = lane, lane.share_for(is_awaited, request.policy), self.request_cost
            return self.wait_or_fail(request, WINDOW_FULL, failure)
        if via_nats and not self.lane_awaited:
            self.wait_detail = self.overtaken_parts(lane)
            if self.wait_detail:
                return LANE_NOT_EMPTY
        if self.meter is not None and not self.meter.charge(
            route.quota_owner, request.size, max(request.append.events, 1u),
        ):
            return QUOTA_EXCEEDED
        if self.counter is not None:
            self.counter.add(route.stream_id, max(request.append.events, 1u), request.size)
        self.lane_awaited = False
        self.sent = route
        if not is_awaited and self.responses.batch is not None:
            self.responses.batch.unanswered -= 1
        if via_nats:
            self.nats = self.nats or NatsSender(self.responses, self.table.copies, self.upstream)
            self.nats.send(request, lane, &layout, is_awaited)
        else:
            self.routing.send(request, lane, &layout, is_awaited)
        return NO_WAIT

    cdef list overtaken_parts(self, PublishLane lane):
        """Return the parts that a message has to wait for before it goes through NATS."""
        cdef list parts = [lane.last_unordered_part(self.responses)]
        for route, partition in lane.twins or ():
            if (twin := (<StreamRoute> route).lanes.get(partition)) is not None:
                parts.append((<PublishLane> twin).last_unordered_part(self.responses))
        return [part for part in parts if part is not None]

    cdef int wait_or_fail(self, DecodedRequest* request, PublishWaitReason reason, tuple failure) except -1:
        """Return `reason`, unless the request has already waited for its partition in vain."""
        if self.responses.batch is not None:
            failure = self.responses.batch.failures.get(request.partition)
        if failure is None:
            return reason
        is_placed = reason not in (METADATA_UNCONFIRMED, PRODUCER_UNPLACED)
        return self.refuse(request, error_of_failure(failure), is_placed)

    cdef int refuse_if_current(self, DecodedRequest* request, CallStream stream, bytes error, tuple failure) except -1:
        """Refuse a request for good, after making sure that the metadata is not outdated."""
        if self.table.may_be_stale and not self.metadata_checked:
            if self.responses.batch is not None:
                failure = self.responses.batch.failures.get(request.partition)
            # Few invalid requests depend on the metadata, and the others must not stop a call without a controller.
            if failure is None or decode_error(error)[1] != b"BAD_REQUEST":
                return self.wait_or_fail(request, METADATA_UNCONFIRMED, failure)
        return self.refuse(request, error) if stream is None else self.refuse_for_good(request, stream, error)

    cdef int refuse(self, DecodedRequest* request, bytes error, bint is_placed=True) except -1:
        """Unless the request `is_placed` in a partition, a temporary error stops its whole stream in this call."""
        if self.meter is not None:
            self.meter.paid = 0
        self.responses.refuse(request, error, is_placed)
        return NO_WAIT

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
        if route is not None:
            return route
        if name in self.unusable:
            self.denial = self.unusable[name]
            return None
        # Check the permission first. Otherwise clients without it could find out whether the stream exists.
        if (denial := self.permit(name)) is None:
            route = self.table.routes.get(name)
        else:
            self.denial = encode_error(ERROR_PERMISSION_DENIED, denial[0].encode(), denial[1].encode())
        if route is not None:
            permitted[name] = route
        elif len(name) <= MAX_INBOX:
            if len(self.unusable) >= MAX_CACHED:
                self.unusable.clear()
            self.unusable[name] = self.denial
        return route
