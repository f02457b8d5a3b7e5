# The leader's end of the lanes: it stores their parts, and has them copied for NATS (copier.pxi).
#
# A part names its predecessor, and gets a retryable error unless that was the last one accepted from its lane. A
# partition therefore stores a prefix of what a lane sends, whatever is lost or reordered on the way.
#
# A part is usually stored before NATS has its copies. It waits for their confirmation instead if another stream
# records the subject, if NATS lags behind, or if NATS has not just accepted a copy of this subject and size. While
# the connection is paced (net/nats/pacing.py), it first waits for the turn of its stream, neither copied nor stored.
#
# Uses: bytes, envelope, reasons, request, read_cycle, direct, incoming, progress, parts, pending_parts, checker,
# partition, routes, outgoing, copier, lanes

ctypedef object PartCommitter

cdef bytes PREDECESSOR_MISSING = temporary_error("the leader has not stored earlier messages to the partition")
cdef bytes NOT_ADMITTING = temporary_error("the leader has stopped accepting messages")
cdef bytes NATS_STALLED = temporary_error("the NATS server of the leader does not confirm messages")
cdef bytes NATS_BEHIND = temporary_error("NATS takes the messages of this stream more slowly than they arrive")
cdef bytes PARTITIONS_ADDED = temporary_error("partitions were added to the stream")
cdef bytes RESEND_IN_DOUBT = with_unknown_outcome(
    temporary_error("the leader cannot tell whether it has the message, which a server has resent")
)
cdef bytes MALFORMED_ENTRY = encode_error(ERROR_BAD_REQUEST, b"BAD_REQUEST", b"the leader cannot decode the message")


@cython.final
cdef class PartReceiver(FrameWriter):
    """Passes parts to the partitions that this server leads.

    `PartTransport` (broker/publishing/transport.py) passes the frames of other servers to `receive`. The receiver is
    also the `FrameWriter` of this server's own `lanes`, whose supervisor must be set.
    """

    cdef RouteTable table
    cdef FrameWriter own_results
    cdef LaneSupervisorBase supervisor
    cdef DiskSpaceMonitorBase space

    def __init__(self, RouteTable table not None, LaneTable lanes not None, DiskSpaceMonitorBase space=None):
        self.table = table
        self.own_results = lanes
        self.supervisor = lanes.supervisor
        self.space = space

    def receive(self, bytes frame not None, FrameWriter results not None) -> int:
        """Handle a frame of another server, and return the number of its parts. Raises ValueError if it is invalid."""
        cdef const uint8_t* p = frame
        cdef const uint8_t* end = p + len(frame)
        cdef const PartHeader* header
        cdef size_t count = 0
        while p < end:
            header = <const PartHeader*> p
            p = check_part(p, end)
            if not is_utf8(<const uint8_t*> (header + 1), header.inbox_length) or header.policy > POLICY_NONE:
                raise ValueError("a forwarded part has an invalid inbox or ack policy")
            self.dispatch(header, <const uint8_t*> (header + 1), None, results)
            count += 1
        return count

    cdef int add_part(self, const PartHeader* header, const uint8_t* body, owner) except -1:
        return self.dispatch(header, body, owner, self.own_results)

    cdef int dispatch(self, const PartHeader* header, const uint8_t* body, owner, FrameWriter results) except -1:
        cdef bytes stream_id = (
            (<const uint8_t*> header.stream_id)[:16] if owner is None else (<Part> owner).lane.route.stream_id
        )
        cdef StreamRoute route = self.table.routes_by_id.get(stream_id)
        cdef PartAppender appender = None if route is None else route.appenders.get(header.partition)
        cdef Text cause
        if appender is not None and appender.admits():
            if appender.sink.checker.readonly or (self.space is not None and self.space.problem is not None):
                if cause := self.supervisor.postpone(stream_id, header.partition):
                    return results.add_failure(header.attempt_id, PART_RETRYABLE_ERROR, temporary_error(cause))
            return appender.accept(route, header, body, owner, results)
        is_final, cause = self.supervisor.explain_missing_leader(stream_id, header.partition)
        if not is_final:
            return results.add_failure(header.attempt_id, PART_RETRYABLE_ERROR, temporary_error(cause))
        code, reason, text = error_of_ack(ACK_UNKNOWN, b"UNKNOWN", cause.encode())
        return results.add_failure(header.attempt_id, PART_PERMANENT_ERROR, encode_error(code, reason, text))


@cython.final
cdef class PartAppender:
    """Stores the parts of one partition during one leadership.

    `DirectPublishRegistry.add` (broker/partitions/nats/direct_paths.py) creates it when a `LeaderRole` begins.
    `is_shared` returns whether another stream records the partition's subject, and `confirm` is `ReplicaLog.confirm`.
    """

    cdef RouteTable table
    cdef NatsRepublishQueueBase copies
    cdef readonly PartitionCopier copier
    cdef readonly PartitionSink sink
    cdef PendingParts pending
    cdef object admits, append_batch  # `BatchCommitter.admits` and `on_messages` (commit.pxi), bound once
    cdef object is_shared
    cdef uint64_t table_version  # for which the route of `copier` and the next attribute are valid
    cdef bint has_other_recorders
    cdef size_t awaiting_turn  # the number of its parts that the pacer has

    def __init__(
        self, RouteTable table not None, PartCommitter committer, PartitionCopier copier not None, is_shared, confirm,
    ):
        self.table = table
        self.copies = table.copies
        self.copier = copier
        self.sink = committer.sink
        self.admits = committer.admits
        self.append_batch = committer.on_messages
        self.pending = self.sink.acks.parts
        self.pending.confirm = confirm
        self.is_shared = is_shared

    def close(self) -> None:
        """Return all parts to their senders, because the leadership has ended."""
        self.copier.send_held()
        self.pending.interrupt(NOT_ADMITTING)

    def refuse_subject(self, str cause) -> None:
        """Refuse the parts that wait for NATS, because it does not permit their subject."""
        self.copier.accepted_generation = 0
        self.copier.may_hold = False
        self.pending.break_chains(PART_PERMANENT_ERROR, encode_error(ERROR_INTERNAL, b"INTERNAL", cause.encode()))

    cdef int accept(
        self, StreamRoute route, const PartHeader* header, const uint8_t* body, owner, FrameWriter results,
    ) except -1:
        """`owner` is the `Part` that has `body`, or None if it comes from another server."""
        cdef ReceivedPart part = receive_part(header, results)
        cdef int64_t now = time.time_ns()
        cdef bint must_wait = len(self.pending.awaiting_nats) > 0
        if self.table_version != self.table.version:
            self.table_version = self.table.version
            self.copier.use_route(route)
            self.has_other_recorders = self.is_shared()
        if header.previous and self.pending.last_attempt_ids.get(header.sender) != header.previous:
            return part.fail(PART_RETRYABLE_ERROR, PREDECESSOR_MISSING)
        if self.is_misplaced(header, body):
            return part.fail(PART_PERMANENT_ERROR, PARTITIONS_ADDED)
        if route.is_copied:
            if self.copies.is_overdue() and self.copies.is_full():
                return part.fail(PART_RETRYABLE_ERROR, NATS_STALLED)
            self.copier.record_traffic(header, now)
            if self.has_other_recorders or self.awaiting_turn or not self.copier.hold_until_traced(header, body, owner):
                if self.copies.pacer.is_active:
                    return self.wait_for_turn(part, body)
                must_wait |= not self.may_store_first(header, body)
                self.copier.send(part, body)
        self.pending.last_attempt_ids[header.sender] = header.attempt_id
        if not must_wait:
            return self.store(part, body, now, owner is not None and is_unary(<PublishCallKind> header.kind))
        part.body = body[:header.length]
        part.copies_end = self.copies.total
        self.pending.awaiting_nats.append(part)
        return self.copies.notify_confirmation(self)

    cdef int wait_for_turn(self, ReceivedPart part, const uint8_t* body) except -1:
        part.body = body[:part.header.length]
        if not self.copies.add_waiting_part(self.copier.route.paced_as, WaitingPart(self, part)):
            return part.fail(PART_RETRYABLE_ERROR, NATS_BEHIND)
        part.awaits_turn = True
        self.awaiting_turn += 1
        self.pending.last_attempt_ids[part.header.sender] = part.header.attempt_id
        self.pending.awaiting_nats.append(part)
        return 0

    cdef bint is_misplaced(self, const PartHeader* header, const uint8_t* body) except -1:
        """Return whether a part has new messages whose keys were placed before partitions were added."""
        cdef const PartEntry* entry = <const PartEntry*> (body + header.inbox_length)
        cdef StreamRoute route = self.copier.route
        if header.numbering != NUMBERED_PER_STREAM:
            return False
        if header.key_partitions >= (<StreamRoute> self.table.routes_by_id.get(route.stream_id, route)).partitions:
            return False
        end = self.sink.records.deduplication.next_number(header.producer)
        for _ in range(header.count):
            if entry.number >= end:
                return True
            entry = next_entry(entry)
        return False

    cdef inline bint may_store_first(self, const PartHeader* header, const uint8_t* body) except -1:
        return not self.has_other_recorders and self.copier.is_accepted(header, body)

    def on_confirmation(self) -> None:
        """Store the parts that no longer have to wait for NATS."""
        cdef ReceivedPart part
        while self.pending.awaiting_nats:
            part = self.pending.awaiting_nats[0]
            if part.awaits_turn:
                return
            if part.copies_end <= self.copies.total - self.copies.count:
                self.copier.record_accepted(part)
            elif not self.may_store_first(&part.header, part.body):
                self.copies.notify_confirmation(self)
                return
            if not self.admits() or self.is_misplaced(&part.header, part.body):
                self.pending.break_chains(PART_RETRYABLE_ERROR, NOT_ADMITTING)
                return
            del self.pending.awaiting_nats[0]
            self.store(part, part.body, time.time_ns(), False)
            part.body = None

    cdef int store(self, ReceivedPart part, const uint8_t* body, int64_t now, bint is_urgent) except -1:
        """Add a part to the sink, whose batch is appended at the end of the read cycle.

        An urgent part is appended at once if it is the first of its cycle, because a unary call that is answered
        within the cycle needs no HTTP/2 stream object.
        """
        cdef const PartEntry* entry = <const PartEntry*> (body + part.header.inbox_length)
        cdef ReadCycle read_cycle = self.copies.read_cycle
        cdef uint32_t index
        self.pending.current = part
        for index in range(part.header.count):
            if self.sink.records.is_full():
                self.append_batch()
                if self.pending.current is None:
                    return 0  # the append has failed, and with it the rest of the part
            try:
                self.store_entry(part, index, body, entry, now)
            except MemoryError:
                self.pending.interrupt(NOT_ADMITTING)  # no later part may pass the rest of this one
                raise
            entry = next_entry(entry)
        self.pending.complete_current()
        is_urgent = is_urgent and not read_cycle.stored
        read_cycle.stored = read_cycle.is_open
        if is_urgent or self.sink.records.is_full() or not read_cycle.is_open:
            self.append_batch()
        else:
            read_cycle.last[self.append_batch] = None
        return 0

    cdef inline int store_entry(
        self, ReceivedPart part, uint32_t index, const uint8_t* body, const PartEntry* entry, int64_t now,
    ) except -1:
        cdef DecodedRequest request
        cdef EnvelopeLayout layout
        cdef DirectOutcome outcome
        if not decode_entry(self.copier.route, self.copier.subject, &part.header, body, entry, &request, &layout):
            return part.refuse(index, MALFORMED_ENTRY)
        if not entry.size or part.outcomes[index].error:
            if part.header.numbering == NUMBERED_PER_PARTITION:
                self.sink.records.deduplication.pass_number(part.header.producer, number_place(&request.numbered), now)
            return 0
        if not (part.header.is_awaited or request.inbox_length):
            request.policy = POLICY_LEADER  # the lane keeps the message for that long
        memset(&outcome, 0, sizeof(outcome))
        outcome.allows_gaps = part.header.numbering != NUMBERED_PER_PARTITION
        outcome.has_own_inbox = request.inbox_length > 0
        store_directly(self.sink, &request, &layout, now, &outcome)
        if outcome.is_queued:
            part.outcomes[index] = MessageOutcome(outcome.offset, outcome.timestamp, 0, outcome.is_duplicate)
            part.end = self.sink.records.next_offset()
            part.needs_commit |= outcome.needs_commit
        if outcome.refusal.error != ACK_OK:
            part.needs_confirmation |= outcome.needs_commit or outcome.refusal.error == ACK_INCORRECT_OFFSET
            if part.header.numbering == NUMBERED_BY_SERVER and is_in_doubt(&outcome.refusal):
                # The client has not sent these numbers. It may publish the message again, so no later one may pass it.
                self.pending.break_chains(PART_RETRYABLE_ERROR, PREDECESSOR_MISSING)
                return part.refuse(index, RESEND_IN_DOUBT)
            return part.refuse(index, error_of_refusal(&outcome.refusal, outcome.offset))
        return 0 if outcome.is_queued or request.policy == POLICY_NONE else part.refuse(index, MALFORMED_ENTRY)


@cython.final
cdef class WaitingPart:
    """A part whose copies wait for the turn of their stream."""

    cdef PartAppender appender
    cdef ReceivedPart part
    cdef CopyPosition position
    cdef readonly size_t size
    cdef readonly bint is_finished

    def __init__(self, PartAppender appender not None, ReceivedPart part not None):
        self.appender = appender
        self.part = part
        self.size = RECEIVED_PART_BYTES + part.header.length

    def send(self, size_t limit) -> tuple:
        """Write copies until they reach `limit` bytes, and return their size and their number.

        This must be called in a read cycle, at whose end a finished part is stored or begins to wait for NATS.
        """
        cdef PartitionCopier copier = self.appender.copier
        cdef NatsRepublishQueueBase copies = self.appender.copies
        cdef ReceivedPart part = self.part
        cdef size_t size = copies.data.length
        cdef uint64_t total = copies.total
        cdef bint is_wanted = part.results is not None and copier.route.is_copied  # a failed part is resent
        if is_wanted and self.position.index == 0 and not self.appender.has_other_recorders:
            # New parts cannot be held while others wait. Without this, a busy stream would copy for nobody.
            is_wanted = not copier.hold_until_traced(&part.header, part.body, part.body)
        if is_wanted:
            copier.send_held()
            copier.queue_from(&part.header, part.body, part, &self.position, limit)
        size = copies.data.length - size
        copies.send()
        copies.send_soon()  # this asks for a confirmation if there are many
        if not is_wanted or self.position.index == part.header.count:
            self.is_finished = True
            self.appender.awaiting_turn -= 1
            part.awaits_turn = False
            part.copies_end = copies.total
            copies.read_cycle.last[self.appender.on_confirmation] = None
        return size, copies.total - total
