# Lanes take the messages that this server accepts to their leaders, here or on another server.
#
# Each partition has one lane, which all calls share. It keeps each part (parts.pxi) until the leader has answered,
# and resends it if the leader or the link changes. Parts also wait here while their partition is paused or has no
# leader, so that their call can go on, and while the link to the leader is full. The supervisor,
# broker/publishing/supervisor.py, has the timers and knows the cluster.
#
# Invariants:
# - A lane sends its parts in order, and each names its predecessor, so the leader stores them in order
#   (part_receiver.pxi).
# - A part that may be stored is resent only if it has producer numbers, and fails only with OUTCOME_UNKNOWN.
# - Once a part has failed for a temporary reason, the later parts of its call in this lane are not sent any more.
#
# Uses: bytes, envelope, reasons, request, read_cycle, parts, routes, runs, shares

import secrets

cdef enum:
    FIRST_RETRY_COST = 65536
    MAX_TRANSIT_MS = 30000  # the longest that a part is assumed to be on its way

cdef int64_t ANY_COST = <int64_t> 1 << 60
cdef bytes CALL_ENDED = temporary_error("the call has ended")


cdef class LaneSupervisorBase:
    """What lanes and leaders ask of their server.

    `LaneSupervisor` (broker/publishing/supervisor.py) has the answers. Until it is set, all messages go through NATS.
    """

    cpdef locate(self, PublishLane lane):
        pass

    cpdef prepare(self, PublishLane lane):
        raise NotImplementedError

    cpdef flush_nats(self, PublishLane lane):
        raise NotImplementedError

    cpdef wake(self):
        pass

    cpdef str explain_timeout(self, PublishLane lane):
        return "the leader has sent no ack"

    cpdef tuple explain_missing_leader(self, bytes stream_id, partition):
        return False, "this server does not lead the partition"

    cpdef str postpone(self, bytes stream_id, partition):
        return ""


cdef class LinkPacerBase:
    """The base of `LinkPacer` (broker/publishing/pacing.py), which limits the unconfirmed bytes of a link.

    Attributes:
        room, bytes_until_probe: as in `SendWindow`.
        part_bytes: the size at which a part is full, because no other lane can send in the middle of one.
        has_waiters: whether lanes wait for their turn.
        is_narrow: whether a lane that waits admits only quiet calls.
    """

    cpdef queue_for_turn(self, PublishLane lane, int64_t size):
        """Call `take_turn` of a lane when its next part, which has `size` bytes, may be sent."""
        raise NotImplementedError

    cpdef send_probe(self):
        raise NotImplementedError

    cdef int count(self, int64_t size) except -1:
        self.room -= size
        self.bytes_until_probe -= size
        if self.bytes_until_probe <= 0:
            self.send_probe()
        return 0


cdef class PartOwner:
    """The base of `CallResponses` (responses.pxi), which turns the results of one call's parts into responses."""

    def __cinit__(self):
        self.parts = {}

    def busy_lanes(self) -> list:
        """Return the lanes in which the call has unfinished parts."""
        return lanes_of(self.parts)

    cdef bytes on_result(self, Part part, const ResultHeader* result, const OutcomeRange* outcomes, errors):
        raise NotImplementedError

    cdef int on_failure(self, Part part, bytes error) except -1:
        raise NotImplementedError

    cdef int on_finished(self) except -1:
        raise NotImplementedError


cdef list lanes_of(dict parts):
    return list({(<Part> part).lane: None for part in parts})


@cython.final
cdef class Part:
    """Consecutive messages of one call in one lane."""

    @property
    def is_finished(self) -> bool:
        return self.state == FINISHED

    def __dealloc__(self):
        bytes_free(&self.runs.body)
        bytes_free(&self.messages)
        bytes_free(&self.correlations)

    cdef inline SentMessage* add(self, const uint8_t* correlation, size_t correlation_length, size_t size) except NULL:
        cdef SentMessage* message
        if bytes_reserve(&self.messages, sizeof(SentMessage)) < 0:
            raise MemoryError
        message = self.message(self.header.count)
        message.waits = False
        message.size = size
        message.correlation = self.correlations.length
        message.correlation_length = correlation_length
        add_bytes(&self.correlations, correlation, correlation_length)
        self.messages.length += sizeof(SentMessage)
        self.header.count += 1
        self.charge(MESSAGE_COST + size + correlation_length)
        return message

    cdef inline SentMessage* message(self, uint32_t index) noexcept:
        return <SentMessage*> self.messages.data + index

    cdef inline int charge(self, int64_t cost) except -1:
        cdef LaneTable table = self.lane.table
        self.cost += cost
        self.owner.inflight_cost += cost
        if table.budget is not None:
            table.budget.held += cost
            if cost < 0 and table.budget.has_waiters:
                table.budget.serve_waiters()
        return table.shares.charge(self.share, cost)

    cdef bytes qualify(self, bytes error):
        return with_unknown_outcome(error) if self.state in (REQUEUED, RESENT) else error

    cdef int fail(self, bytes error) except -1:
        if self.state == FINISHED:
            return 0
        if self.owner.is_closed and not self.header.is_awaited:
            self.lane.table.dropped += self.header.count
        self.lane.stop_successors(self, error)
        error = with_unknown_outcome(error) if self.state in (SENT, IN_NATS) else self.qualify(error)
        self.owner.on_failure(self, error)
        self.finish()
        return self.owner.on_finished()

    cdef int finish(self) except -1:
        cdef LaneTable table = self.lane.table
        if self.state == FINISHED:
            return 0
        if self.state in (SENT, RESENT):
            del table.in_flight[self.header.attempt_id]
        if self.state != IN_NATS:
            self.lane.unlink(self)
        self.state = FINISHED
        del table.parts[self], self.owner.parts[self]
        return self.charge(-self.cost)


cdef list parts_from(Part part):
    cdef list parts = []
    while part is not None:
        parts.append(part)
        part = part.next
    return parts


@cython.final
cdef class PublishLane:
    """The unanswered parts of one partition.

    The supervisor's `locate` sets these attributes:
        leader: the id of the leader's server, or "".
        writer: this server's `PartReceiver`, or the writer of the link to the leader, or None while there is no link.
        pacer: that of the link, or None. It is set with `use_pacer`.
        via_nats: whether new messages go through NATS instead.
        is_numbered: whether messages without a producer number get one, so that they can be resent.
    """

    def __init__(self, LaneTable table not None, StreamRoute route not None, int partition):
        self.table = table
        self.route = route
        self.partition = partition
        self.subject = route.subject_of(partition)
        self.leader = ""
        self.via_nats = True
        self.sender = secrets.randbits(64) | 1
        self.share = LaneShare(route.partitions)
        self.commit_share = LaneShare(route.partitions)

    cdef Part new_part(self, PartOwner owner, const PartHeader* header, bytes inbox, double now):
        cdef Part part = Part.__new__(Part)
        part.header = header[0]
        part.lane = self
        part.share = self.share_for(header.is_awaited, header.policy)
        part.owner = owner
        part.serial = self.table.last_serial = self.table.last_serial + 1
        part.created = now
        part.lane_number = self.next_number
        memcpy(part.header.stream_id, <const char*> self.route.stream_id, 16)
        part.header.sender = self.sender
        part.header.partition = self.partition
        part.header.oldest_number = self.next_number if self.first is None else self.first.lane_number
        part.inbox = inbox
        part.runs.open_run = -1
        part.state = IN_NATS  # unless it is enqueued
        self.table.parts[part] = owner.parts[part] = None
        part.charge(MESSAGE_COST)
        if not self.table.is_watched:
            self.table.supervisor.wake()
        return part

    cdef int enqueue(self, Part part) except -1:
        if bytes_reserve(&part.runs.body, 2 * self.last_bytes) or bytes_reserve(
            &part.messages, 2 * self.last_count * sizeof(SentMessage),
        ):
            raise MemoryError
        add_bytes(&part.runs.body, <const char*> part.inbox, part.header.inbox_length)
        part.state = AWAITING_PARTITION if self.route.flags_of(self.partition) & ROUTE_WAITING else self.first_state()
        part.previous = self.last
        if self.last is None:
            self.first = part
        else:
            self.last.next = part
        self.last = part
        if self.first_queued is None:
            self.first_queued = part
        if part.state == AWAITING_PARTITION and not self.is_preparing:
            self.is_preparing = True
            self.table.supervisor.prepare(self)
        return 0

    cdef int unlink(self, Part part) except -1:
        if part is self.first_queued:
            self.first_queued = part.next
        if part is self.first:
            self.first = part.next
        else:
            part.previous.next = part.next
        if part is self.last:
            self.last = part.previous
        else:
            part.next.previous = part.previous
        part.previous = part.next = None
        return 0

    cdef list queued_parts(self):
        return parts_from(self.first_queued)

    cdef inline PartState first_state(self) except *:
        return BEHIND_NATS if self.route.in_nats and self.partition in self.route.in_nats else QUEUED

    cdef inline LaneShare share_for(self, bint is_awaited, int64_t policy):
        return self.commit_share if is_awaited and policy == POLICY_ALL else self.share

    cpdef Part last_unordered_part(self, PartOwner owner):
        """Return the last part that a message of `owner` must not overtake through NATS, or None."""
        cdef Part part = self.last
        while part is not None and part.owner is not owner and part.header.is_awaited:
            part = part.previous
        return part

    # -- sending

    cdef inline int announce(self, int64_t size) except -1:
        if self.pacer is not None:
            self.pacer.admitted += size
            if self.pacer.admitted > self.pacer.room:
                self.hold_shares(True)  # or the lane would admit all that the call has buffered
        return 0

    cdef int end_filling(self) except -1:
        if self.pacer is not None:
            self.pacer.admitted = 0
        self.send_queued()
        return self.hold_shares(self.is_held)

    cdef int send_queued(self) except -1:
        if self.first_queued is None or (self.table.stalled and self in self.table.stalled):
            return 0
        return self.stall() if self.writer is None else self.send_up_to(self.writer, ANY_COST)

    def retry(self, FrameWriter writer, int64_t max_cost=ANY_COST) -> None:
        """Send some parts of a stalled lane, and more each time that the leader returns no retryable error."""
        cdef int64_t cost = min(self.retry_cost, max_cost)
        if writer is not None:
            self.retry_cost = min(4 * cost + FIRST_RETRY_COST, self.table.shares.max_cost // 2)
        self.send_up_to(writer, cost)
        if self.first_queued is None or self.is_held:
            del self.table.stalled[self]
        elif writer is not None:
            self.table.stalled[self] = self.table.stalled.pop(self)  # the other lanes come first next time

    def use_pacer(self, LinkPacerBase pacer) -> None:
        if pacer is self.pacer:
            return
        self.pacer = pacer
        if self.is_held:
            self.is_held = False
            self.hold_shares(False)
            self.stall()

    def take_turn(self) -> None:
        """Send the next part, and further ones if the link has room that no other lane waits for."""
        self.is_held = False
        if self not in self.table.stalled:
            self.send_up_to(self.writer, ANY_COST, has_turn=True)
        self.hold_shares(self.is_held)

    cdef int hold_shares(self, bint is_held) except -1:
        is_held = is_held and self.pacer.is_narrow
        self.table.shares.set_held(self.share, is_held)
        return self.table.shares.set_held(self.commit_share, is_held)

    cdef int send_up_to(self, FrameWriter writer, int64_t cost, bint has_turn=False) except -1:
        cdef Part part
        cdef LinkPacerBase pacer = self.pacer
        cdef uint64_t requeues = self.requeues
        # A local leader answers during this loop, and may return a part.
        while self.first_queued is not None and requeues == self.requeues and cost >= 0:
            if self.is_flushing or self.is_preparing or self.is_held:
                break
            part = self.first_queued
            if part.earlier_failure is not None:
                part.fail(part.earlier_failure)
                continue
            if writer is None:
                break
            if part.state == BEHIND_NATS:
                self.is_flushing = True
                self.table.supervisor.flush_nats(self)
                break
            if pacer is not None and not has_turn and (pacer.room <= 0 or pacer.has_waiters):
                self.is_held = True
                self.hold_shares(True)
                pacer.queue_for_turn(self, sizeof(PartHeader) + part.runs.body.length)
                break
            has_turn = False
            self.first_queued = part.next
            cost -= part.cost
            self.table.last_attempt_id += 1
            part.header.previous = 0 if part is self.first else self.last_attempt_id
            part.header.attempt_id = self.last_attempt_id = self.table.last_attempt_id
            part.header.length = part.runs.body.length
            self.table.in_flight[part.header.attempt_id] = part
            part.state = RESENT if part.state == REQUEUED else SENT
            if part.state == RESENT:
                part.header.age = MAX_TRANSIT_MS + int(1000 * (time.monotonic() - part.created))
                self.table.resent += part.header.count
            writer.add_part(&part.header, part.runs.body.data, part)
            if pacer is not None:
                pacer.count(sizeof(PartHeader) + part.header.length)
        return 0

    # -- waiting for NATS (broker/publishing/overtaking.py) and for the partition

    def release_behind_nats(self) -> None:
        """Let `end_flush` send the parts so far. Later ones wait only for messages that go through NATS from now on."""
        cdef Part part
        for part in self.queued_parts():
            if part.state == BEHIND_NATS:
                part.state = QUEUED
        self.route.in_nats.discard(self.partition)

    def end_flush(self) -> None:
        """Continue, because the messages that went through NATS have reached the leader."""
        self.is_flushing = False
        self.send_queued()

    def end_preparation(self, tuple failure=None) -> None:
        """Continue, because the partition is ready, or because waiting for it has failed with a reason and a text.

        Messages with numbers per stream then wait for a leader as long as any other part, because failing them would
        end their call.
        """
        cdef bytes error = None if failure is None else error_of_failure(failure)
        cdef Part part
        self.is_preparing = False
        for part in self.queued_parts():
            if part.state == AWAITING_PARTITION:
                part.state = self.first_state()
                if error is not None and part.header.numbering != NUMBERED_PER_STREAM:
                    part.fail(error)
        self.send_queued()

    # -- failures

    def rewind(self, str cause) -> None:
        """Resend the parts in flight, because their results will not come."""
        if self.first is not self.first_queued:
            self.requeue_all(temporary_error(cause), may_be_stored=True)

    def fail_queued(self, str cause) -> None:
        """Fail the parts that wait to be sent, because no leader will take them."""
        self.fail_all_queued(temporary_error(cause))

    def refuse_as_readonly(self) -> None:
        self.fail_all_queued(readonly_error())

    cdef int fail_all_queued(self, bytes error) except -1:
        cdef Part part
        for part in self.queued_parts():
            part.fail(error)
        return 0

    cdef int requeue_all(self, bytes error, bint may_be_stored) except -1:
        return self.requeue_from(0, error, may_be_stored)

    cdef int requeue_from(self, uint64_t first_attempt_id, bytes error, bint may_be_stored) except -1:
        cdef Part part = self.last if self.first_queued is None else self.first_queued.previous
        cdef list parts = []
        self.requeues += 1
        self.last_error = error
        self.retry_cost = 0
        while part is not None and part.header.attempt_id >= first_attempt_id:
            parts.append(part)
            self.first_queued = part
            del self.table.in_flight[part.header.attempt_id]
            part.state = REQUEUED if may_be_stored or part.state == RESENT else QUEUED
            part = part.previous
        for part in reversed(parts):
            if part.state == REQUEUED and part.header.numbering == UNNUMBERED:
                part.fail(error)
            elif part.owner.is_closed and part.header.is_awaited:
                part.fail(CALL_ENDED)  # its client may have published it again elsewhere
        return self.stall()

    cdef int stall(self) except -1:
        if not self.table.stalled:
            self.table.supervisor.wake()
        self.table.stalled[self] = None
        return 0

    cdef int stop_successors(self, Part part, bytes error) except -1:
        cdef Part other = self.last
        if part.earlier_failure is None and part.header.is_awaited and len(part.owner.parts) > 1:
            while other is not None and other.serial > part.serial:
                if other.owner is part.owner:
                    other.earlier_failure = error
                other = other.previous
        return 0

    cdef int on_result(self, Part part, const ResultHeader* result, const OutcomeRange* outcomes, errors) except -1:
        cdef bytes error
        cdef uint64_t count = 0
        cdef uint32_t index
        if result.status == PART_ANSWERED:
            for index in range(result.ranges):
                count += outcomes[index].count
            if count != part.header.count:
                raise ValueError("a result has the wrong number of messages")
            self.last_error = None
            self.table.answered += count
            self.table.shares.record_answer(part.share, part.cost)
            if (error := part.owner.on_result(part, result, outcomes, errors)) is not None:
                self.stop_successors(part, error)
            part.finish()
            return part.owner.on_finished()
        if result.status == PART_RETRYABLE_ERROR:
            self.last_attempt_id = part.header.previous
            return self.requeue_from(result.attempt_id, errors[0], may_be_stored=False)
        if result.status != PART_PERMANENT_ERROR:
            return self.requeue_all(errors[0], may_be_stored=True)
        del self.table.in_flight[result.attempt_id]
        part.state = REQUEUED if part.state == RESENT else QUEUED
        return part.fail(errors[0])


@cython.final
cdef class LaneTable(FrameWriter):
    """The parts of all lanes. It is also the `FrameWriter` for the results of this server's own leaders."""

    def __cinit__(self):
        self.supervisor = LaneSupervisorBase()
        self.parts = {}
        self.in_flight = {}
        self.stalled = {}
        self.version = 1
        self.shares = ShareTable()

    def __init__(self):
        super().__init__(None)

    def __len__(self):
        return len(self.parts)

    cdef inline PublishLane lane_of(self, StreamRoute route, int partition):
        cdef PublishLane lane = <PublishLane> route.lanes[partition]
        if lane is None:
            lane = route.lanes[partition] = PublishLane(self, route, partition)
        if lane.route is not route:
            lane.route = route
            lane.subject = route.subject_of(partition)
        if lane.version != self.version and route.name:
            lane.version = self.version
            self.supervisor.locate(lane)
        return lane

    def busy_lanes(self) -> list:
        """Return the lanes that have unfinished parts."""
        return lanes_of(self.parts)

    def receive_results(self, bytes frame not None) -> None:
        """Handle a frame from a leader. Raises ValueError if it is invalid."""
        cdef const uint8_t* p = frame
        cdef const uint8_t* end = p + len(frame)
        cdef const ResultHeader* result
        while p < end:
            result = <const ResultHeader*> p
            errors = []
            p = check_result(p, end, errors)
            self.add_result(result[0], <const OutcomeRange*> (result + 1), errors)

    cdef int add_result(self, ResultHeader header, const OutcomeRange* outcomes, errors) except -1:
        cdef Part part = self.in_flight.get(header.attempt_id)
        return 0 if part is None else part.lane.on_result(part, &header, outcomes, errors)

    def expire(self, double timeout, bint spares_unary) -> None:
        """Fail the parts that are older than `timeout`. With `spares_unary`, a unary call has only its own deadline."""
        cdef double now = time.monotonic()
        cdef Part part
        for part in list(self.parts):
            if now - part.created < timeout:
                break
            if not (spares_unary and is_unary(<PublishCallKind> part.header.kind) and not part.owner.is_closed):
                part.fail(part.lane.last_error or temporary_error(self.supervisor.explain_timeout(part.lane)))
