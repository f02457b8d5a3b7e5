# Makes the NATS copies of the parts that a leader accepts, and holds those that probably have no receiver.
#
# A held part is not encoded. broker/partitions/nats/interest.py asks NATS who listens, and then has it dropped or sent.
#
# Invariants:
# - The copies of a partition are queued in the order of their parts, so sending one first sends all held ones.
# - Held parts count towards the server's budget for requests.
#
# Uses: reasons, request, read_cycle, direct, parts, pending_parts, routes, outgoing

cdef enum:
    SIZE_TOLERANCE = 64  # ack inboxes and sequence numbers grow longer over time
    ACCEPTANCE_VALID_NS = 1000000000  # NATS does not announce changes of its permissions or limits
    # A subject is busy with this much traffic in a period, where each message and each KiB counts as 1. Below that,
    # the traces would cost more than the copies.
    BUSY_TRAFFIC = 400
    TRAFFIC_PERIOD_NS = 1000000000
    MAX_QUIET_PERIODS = 3  # a single one may only be the end of a burst
    # The difference between these two is the room for what arrives during a trace, which is about 20 MB on a saturated
    # server. Once it has to send copies for lack of room, they delay the next traces too.
    URGENT_COPY_BYTES = 16777216
    MAX_HELD_COPY_BYTES = 67108864
    SMALL_PART_BYTES = 4096  # copying less than this is cheaper than keeping the objects of its part
    MAX_COPY_OVERHEAD = 256  # by which a copy may exceed its envelope

cdef int64_t MAX_IDLE_NS = 10000000000  # after which the last trace is too old to justify holding


cdef class InterestWatcherBase:
    """The parts that all partitions of a server hold. Without a `budget`, they hold none.

    This class counts them as they arrive. `InterestWatcher` (broker/partitions/nats/interest.py) decides their fate.
    """

    def __cinit__(self):
        self.holding = {}

    cdef inline int64_t max_size(self) noexcept:
        return 0 if self.budget is None else min(<int64_t> MAX_HELD_COPY_BYTES, self.budget.max_held // 8)

    cpdef bint is_urgent(self) noexcept:
        """Return whether the held parts must be settled now, so that there is room for those that arrive meanwhile."""
        return self.size > min(<int64_t> URGENT_COPY_BYTES, self.max_size() // 2)

    cpdef on_busy(self, PartitionCopier copier):
        """Handle that a copier which may not hold is busy. This is called once a second at most."""

    cpdef wake(self):
        """Handle that a first part is held, or that `is_urgent` has become true."""

    cdef int charge(self, int64_t size) except -1:
        cdef bint was_empty = not self.size, was_urgent = InterestWatcherBase.is_urgent(self)
        self.size += size
        self.budget.held += size
        if size < 0 and self.budget.has_waiters:
            self.budget.serve_waiters()
        elif was_empty or InterestWatcherBase.is_urgent(self) > was_urgent:
            self.wake()
        return 0


@cython.final
@cython.no_gc
cdef class HeldPart:
    cdef PartHeader header
    cdef const uint8_t* body
    cdef object owner  # of `body`


@cython.final
cdef class PartitionCopier:
    """The copies of one partition during one leadership.

    `mark` is the result of `copy_mark`, and `producer` is a random nonzero id with which it continues.
    """

    def __init__(
        self, NatsRepublishQueueBase copies, InterestWatcherBase watcher not None, bytes mark not None,
        uint64_t producer,
    ):
        assert len(mark) == MARKED_START, "a mark is the result of copy_mark"
        self.copies = copies
        self.watcher = watcher
        self.held = []
        memcpy(self.mark.start, <const char*> mark, MARKED_START)
        self.mark.producer = producer
        memcpy(&self.partition, self.mark.start + MARKED_START - 4, 4)

    @property
    def copy_subject(self) -> bytes:
        return self.subject if self.route.marks is None else self.route.subject

    cdef int use_route(self, StreamRoute route) except -1:
        if route is not self.route:
            self.send_held()
            self.route = route
            self.subject = route.subject_of(self.partition)
        return 0

    cdef int record_traffic(self, const PartHeader* header, int64_t now) except -1:
        cdef bint was_busy
        if not -ACCEPTANCE_VALID_NS <= now - self.copied_at <= ACCEPTANCE_VALID_NS:
            self.accepted_generation = 0
            self.may_hold &= 0 <= now - self.copied_at <= MAX_IDLE_NS
        self.copied_at = now
        if not 0 <= now - self.period_start < TRAFFIC_PERIOD_NS:
            self.quiet_periods += self.may_hold and self.traffic < BUSY_TRAFFIC
            self.may_hold &= self.quiet_periods < MAX_QUIET_PERIODS
            self.period_start = now
            self.traffic = 0
        was_busy = self.traffic >= BUSY_TRAFFIC
        self.traffic += header.count + header.length // 1024
        if self.traffic >= BUSY_TRAFFIC and not was_busy:
            self.quiet_periods = 0
            if not self.may_hold:
                self.watcher.on_busy(self)
        return 0

    # -- what NATS accepts

    cdef bint is_accepted(self, const PartHeader* header, const uint8_t* body) except -1:
        # An active pacer limits the copies of each stream, so that those of one cannot make all others wait.
        return (
            not (self.copies.is_overdue() or (self.copies.is_full() and not self.copies.pacer.is_active))
            and self.accepted_generation == self.copies.generation
            and largest_envelope(header, body) <= self.accepted_size + SIZE_TOLERANCE
        )

    cdef int record_accepted(self, ReceivedPart part) except -1:
        cdef const PartEntry* entry = <const PartEntry*> (<const uint8_t*> part.body + part.header.inbox_length)
        cdef size_t limit = self.copies.upstream.max_message
        cdef uint32_t index
        if self.accepted_generation != self.copies.generation:
            self.accepted_size = 0
        for index in range(part.header.count):
            if self.route.is_copied and entry.size and not part.outcomes[index].error:
                if entry.size > limit:
                    part.refuse(index, too_large_for_nats(entry.size, limit))
                    self.copies.dropped -= min(self.copies.dropped, 1)  # subscribers miss no stored message
                else:
                    self.accepted_generation = self.copies.generation
                    self.accepted_size = max(self.accepted_size, entry.size)
            entry = next_entry(entry)
        return 0

    # -- holding and sending

    cdef int send(self, ReceivedPart part, const uint8_t* body) except -1:
        self.send_held()
        return self.queue(&part.header, body, part)

    cdef bint hold_until_traced(self, const PartHeader* header, const uint8_t* body, owner) except -1:
        cdef HeldPart held
        if not self.may_hold or self.watcher.size + header.length > self.watcher.max_size():
            return False
        if largest_envelope(header, body) + MAX_COPY_OVERHEAD > self.copies.upstream.max_message:
            return False  # only `queue` can tell whether the message has to be refused
        held = HeldPart.__new__(HeldPart)
        if owner is None or header.length < SMALL_PART_BYTES:
            owner = body[:header.length]
            body = <const uint8_t*> PyBytes_AS_STRING(owner)
        held.header = header[0]
        held.body = body
        held.owner = owner
        if not self.held:
            self.watcher.holding[self] = None
        self.held.append(held)
        self.held_end += 1
        self.watcher.charge(held_size(held))
        return True

    cdef list take_held(self, Py_ssize_t count):
        cdef list taken = self.held[:count]
        cdef int64_t size = 0
        for held in taken:
            size += held_size(<HeldPart> held)
        del self.held[:count]
        if not self.held:
            del self.watcher.holding[self]
        self.watcher.charge(-size)
        return taken

    def drop_held(self, uint64_t end) -> None:
        """Drop the parts that were held when `held_end` was `end`, because nobody would receive their copies."""
        cdef Py_ssize_t count = len(self.held) - <Py_ssize_t> (self.held_end - end)
        if count > 0:
            for held in self.take_held(count):
                self.watcher.saved += (<HeldPart> held).header.count

    cpdef int send_held(self) except -1:
        """Queue the copies of all held parts."""
        if self.held:
            for held in self.take_held(len(self.held)):
                self.queue(&(<HeldPart> held).header, (<HeldPart> held).body, None)
        return 0

    cdef int queue(self, const PartHeader* header, const uint8_t* body, ReceivedPart part) except -1:
        cdef CopyPosition position = CopyPosition(0, 0)
        self.queue_from(header, body, part, &position, <size_t> -1)
        return self.copies.send_soon()

    cdef int queue_from(
        self, const PartHeader* header, const uint8_t* body, ReceivedPart part, CopyPosition* position,
        size_t max_bytes,
    ) except -1:
        cdef const uint8_t* first = body + header.inbox_length
        cdef const PartEntry* entry = <const PartEntry*> (first + position.offset)
        cdef size_t size, start = self.copies.data.length, limit = self.copies.upstream.max_message
        cdef DecodedRequest request
        cdef EnvelopeLayout layout
        while position.index < header.count and self.copies.data.length - start < max_bytes:
            if entry.size and decode_entry(self.route, self.subject, header, body, entry, &request, &layout):
                size = measure_copy(&request, self.route, &layout, limit)
                if size <= limit:
                    self.mark.unconfirmed = self.copies.repeatable(self.copied_at)
                    self.copies.added(put_copies(&self.copies.data, &request, self.route, &layout, &self.mark))
                    self.mark.number += 1
                elif part is None:
                    self.copies.dropped += 1
                else:
                    part.refuse(position.index, too_large_for_nats(size, limit))
            entry = next_entry(entry)
            position.index += 1
            position.offset = <const uint8_t*> entry - first
        return 0


cdef inline int64_t held_size(HeldPart held) noexcept:
    return 1024 + held.header.length  # with the objects of the part


cdef size_t largest_envelope(const PartHeader* header, const uint8_t* body) noexcept:
    cdef const PartEntry* entry = <const PartEntry*> (body + header.inbox_length)
    cdef size_t largest = 0
    for _ in range(header.count):
        largest = max(largest, entry.size)
        entry = next_entry(entry)
    return largest
