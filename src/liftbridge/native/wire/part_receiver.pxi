# The leader's end of the lanes: it gives their parts to the sinks of their partitions.
#
# A part names its predecessor, and gets a retryable error unless that was the last one accepted from its lane. A
# partition therefore stores a prefix of what a lane sends, whatever is lost or reordered on the way.
#
# Uses: bytes, reasons, request, read_cycle, incoming, progress, counters, parts, pending_parts,
# checker, partition, routes, runs, lanes

ctypedef object PartCommitter

cdef bytes PREDECESSOR_MISSING = temporary_error("the leader has not stored earlier messages to the partition")
cdef bytes NOT_ADMITTING = temporary_error("the leader has stopped accepting messages")
cdef bytes PARTITIONS_ADDED = temporary_error("partitions were added to the stream")
cdef bytes RESEND_IN_DOUBT = with_unknown_outcome(
    temporary_error("the leader cannot tell whether it has the message, which a server has resent")
)
cdef bytes NOT_ACCEPTED = encode_error(ERROR_BAD_REQUEST, b"BAD_REQUEST", b"the message is not for this partition")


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
    `confirm` is `ReplicaLog.confirm`.
    """

    cdef ReadCycle read_cycle
    cdef readonly PartitionSink sink
    cdef PendingParts pending
    cdef object admits, append_batch  # `BatchCommitter.admits` and `on_messages` (commit.pxi), bound once
    cdef StreamRoute route
    cdef bytes subject  # of the partition in `route`

    def __init__(self, ReadCycle read_cycle not None, PartCommitter committer, confirm):
        self.read_cycle = read_cycle
        self.sink = committer.sink
        self.admits = committer.admits
        self.append_batch = committer.on_messages
        self.pending = self.sink.acks.parts
        self.pending.confirm = confirm

    def close(self) -> None:
        """Return all parts to their senders, because the leadership has ended."""
        self.pending.interrupt(NOT_ADMITTING)

    cdef int accept(
        self, StreamRoute route, const PartHeader* header, const uint8_t* body, owner, FrameWriter results,
    ) except -1:
        """Add a part to the sink, whose batch is appended at the end of the read cycle.

        `owner` is the `Part` that has `body`, or None if it comes from another server. A local unary call's part is
        appended at once if it is the first of its cycle, because such a call then needs no HTTP/2 stream object.
        """
        cdef ReceivedPart part = receive_part(header, results)
        cdef const MessageRun* run = <const MessageRun*> (body + header.inbox_length)
        cdef int64_t now = time.time_ns()
        cdef bint is_urgent = owner is not None and is_unary(<PublishCallKind> header.kind)
        if route is not self.route:
            self.route = route
            self.subject = route.subject_of(header.partition)
        if header.previous and self.pending.last_attempt_ids.get(header.sender) != header.previous:
            return part.fail(PART_RETRYABLE_ERROR, PREDECESSOR_MISSING)
        if self.is_misplaced(header, run):
            return part.fail(PART_PERMANENT_ERROR, PARTITIONS_ADDED)
        self.pending.last_attempt_ids[header.sender] = header.attempt_id
        self.pending.current = part
        self.sink.counts.direct(header.count)
        try:
            while part.decided < header.count:
                if not self.store_run(part, body, run, now):
                    return 0
                run = next_run(run)
        except MemoryError:
            self.pending.interrupt(NOT_ADMITTING)  # no later part may pass the rest of this one
            raise
        self.pending.complete_current()
        is_urgent &= not self.read_cycle.stored
        self.read_cycle.stored = self.read_cycle.is_open
        if is_urgent or self.sink.records.is_full() or not self.read_cycle.is_open:
            self.append_batch()
        else:
            self.read_cycle.last[self.append_batch] = None
        return 0

    cdef bint is_misplaced(self, const PartHeader* header, const MessageRun* run) except -1:
        """Return whether a part has new messages whose keys were placed before partitions were added."""
        cdef uint64_t end
        cdef uint32_t left = header.count
        cdef const uint8_t* p
        cdef IncomingMessage message
        cdef ByteBuffer headers
        if header.numbering != NUMBERED_PER_STREAM or header.key_partitions >= <uint32_t> self.route.partitions:
            return False
        end = self.sink.records.deduplication.next_number(header.producer)
        while left:
            p = first_record(run)
            for _ in range(run.count):
                read_message(header, NULL, run, p, &message, &headers)
                if message.envelope.numbered.number >= end:
                    return True
                p += message.records_length
            left -= run.count
            run = next_run(run)
        return False

    cdef inline bint store_run(
        self, ReceivedPart part, const uint8_t* inbox, const MessageRun* run, int64_t now,
    ) except -1:
        """Decide the outcomes of a run. Returns False if an append has failed, and with it the rest of the part."""
        cdef const uint8_t* p = first_record(run)
        cdef uint32_t count, left = run.count
        cdef IncomingMessage message
        cdef DirectOutcome outcome
        cdef ByteBuffer headers
        while left:
            if self.sink.records.is_full():
                self.append_batch()
                if self.pending.current is None:
                    return False
            read_message(&part.header, inbox, run, p, &message, &headers)
            message.subject, message.subject_length = self.subject, len(self.subject)
            message.timestamp = now
            message.outcome = &outcome
            memset(&outcome, 0, sizeof(outcome))
            outcome.allows_gaps = part.header.numbering != NUMBERED_PER_PARTITION
            outcome.has_own_inbox = part.header.inbox_length > 0
            count = 1
            if run.is_placeholder:
                self.sink.records.pass_number(&message)
            elif self.sink.classifier.route(&message) and self.sink.accept(&message, SOURCE_GRPC):
                self.sink.store(&message, &headers)
            else:
                outcome.refusal.error = ACK_UNKNOWN
            if outcome.is_stored and left > 1:
                count += self.sink.store_following(&message, left - 1)
            self.add_outcome(part, &outcome, count)
            p += message.records_length
            left -= count
        return True

    cdef inline int add_outcome(self, ReceivedPart part, const DirectOutcome* outcome, uint32_t count) except -1:
        cdef bytes error = None
        if outcome.refusal.error != ACK_OK:
            part.needs_confirmation |= outcome.needs_commit or outcome.refusal.error == ACK_INCORRECT_OFFSET
            if outcome.refusal.reason == NULL:
                error = NOT_ACCEPTED
            elif part.header.numbering == NUMBERED_BY_SERVER and is_in_doubt(&outcome.refusal):
                # The client has not sent these numbers. It may publish the message again, so no later one may pass it.
                self.pending.last_attempt_ids.clear()
                error = RESEND_IN_DOUBT
            else:
                error = error_of_refusal(&outcome.refusal, outcome.offset)
        if not outcome.is_queued:
            return part.add(OutcomeRange(-1, 0, count, 0, False), error)
        part.end = self.sink.records.next_offset()
        part.needs_commit |= outcome.needs_commit
        return part.add(OutcomeRange(outcome.offset, outcome.timestamp, count, 0, outcome.is_duplicate), error)
