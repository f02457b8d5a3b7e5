# Routes acks to the publish calls that wait for them.
#
# Uses: bytes, envelope, read_cycle, nats, routes, publish

cdef class AckRouter(SubscriptionSink):
    """The sink for all acks of a server, which passes each one to the publish call that waits for it.

    All inboxes of a server are `<prefix>.<slot>.<generation>`, followed by the call's own numbers. So one wildcard
    subscription is enough for all calls. When a slot is reused, the generation changes, so late acks do not reach
    another call. Unlike other sinks, the router is its own `owner`.
    """

    cdef bytes prefix
    cdef readonly bytes inboxes  # the prefix of all ack inboxes, including the final dot
    cdef list calls
    cdef list free_slots
    cdef PyObject** slots
    cdef PyObject** waiting
    cdef size_t capacity
    cdef size_t waiting_count
    cdef uint64_t generation
    cdef readonly uint64_t acks_received
    cdef readonly uint64_t acks_late  # acks for a call that has ended
    cdef readonly uint64_t acks_malformed  # not an ack envelope

    def __init__(self, bytes prefix):
        self.owner = self
        self.prefix = prefix
        self.inboxes = prefix + b"."
        self.calls = []
        self.free_slots = []

    def __dealloc__(self):
        free(self.slots)
        free(self.waiting)

    def open(self, owner, RouteTable table, SendBuffer upstream, bint unary=False) -> PublishCall:
        """Return a new call with its own inbox. The caller must `close` it."""
        cdef uint64_t slot
        cdef PublishCall call
        cdef size_t capacity
        cdef PyObject** grown
        slot = self.free_slots.pop() if self.free_slots else len(self.calls)
        if slot >= self.capacity:
            capacity = self.capacity * 2 if self.capacity else 64
            grown = <PyObject**> realloc(self.slots, capacity * sizeof(PyObject*))
            if grown == NULL:
                raise MemoryError
            self.slots = grown
            grown = <PyObject**> realloc(self.waiting, capacity * sizeof(PyObject*))
            if grown == NULL:
                raise MemoryError
            self.waiting = grown
            for i in range(self.capacity, capacity):
                self.slots[i] = NULL
            self.capacity = capacity
        self.generation += 1
        inbox = b"%s.%d.%d" % (self.prefix, slot, self.generation)
        call = PublishCall(owner, table, inbox, slot, self.generation, upstream, unary)
        if slot == <uint64_t> len(self.calls):
            self.calls.append(call)
        else:
            self.calls[slot] = call
        self.slots[slot] = <PyObject*> call
        return call

    def close(self, PublishCall call) -> None:
        """End a call. Later acks for it are counted and ignored."""
        cdef size_t i, kept = 0
        assert self.calls[call.slot] is call, f"slot {call.slot} belongs to another call"
        for i in range(self.waiting_count):
            if self.waiting[i] != <PyObject*> call:
                self.waiting[kept] = self.waiting[i]
                kept += 1
        self.waiting_count = kept
        call.owner = None  # break the reference cycle
        call.update_charge()
        self.slots[call.slot] = NULL
        self.calls[call.slot] = None
        self.free_slots.append(call.slot)

    def __len__(self):
        return len(self.calls) - len(self.free_slots)

    def lose(self, str cause) -> None:
        """Report an unknown outcome for all unacked messages, because the NATS connection for acks was lost."""
        for call in [call for call in self.calls if call is not None]:
            call.lose(cause)

    def refuse_larger(self, size_t limit, str cause, str behind) -> None:
        """Fail the unacked messages larger than `limit`, after NATS closed the connection over an oversized one.

        If there is exactly one such message, the later messages of its call fail with the cause `behind`. If there are
        several, NATS may have accepted some of them, so their outcome is unknown.
        """
        cdef PublishCall call
        cdef list calls = [call for call in self.calls if call is not None]
        cdef size_t count = 0
        for call in calls:
            count += call.count_larger(limit)
        if count:
            for call in calls:
                if count == 1:
                    call.refuse_larger(limit, "MESSAGE_TOO_LARGE", cause, behind)
                else:
                    call.refuse_larger(limit, "OUTCOME_UNKNOWN", cause, None)

    def refuse_subject(self, bytes subject, str cause) -> None:
        """Fail the unacked messages to a subject that NATS has refused. If the stream has acked any message since the
        last refusal, NATS may have accepted some of the failed ones too, so their outcome is unknown."""
        cdef PublishCall call
        cdef StreamRoute route
        cdef set concerned = set()
        for call in [call for call in self.calls if call is not None]:
            call.refuse_subject(subject, cause, concerned)
        for route in concerned:
            route.acked = False

    cpdef on_messages(self):
        """Send the responses of the calls that have received acks since the last invocation."""
        cdef list calls
        cdef size_t i
        cdef PublishCall call
        if not self.waiting_count:
            return
        calls = []
        for i in range(self.waiting_count):
            calls.append(<PublishCall> self.waiting[i])
        self.waiting_count = 0
        for call in calls:
            call.touched = False
        for call in calls:
            if self.slots[call.slot] == <PyObject*> call:  # an earlier callback may have closed the call
                call.send_answers()

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        cdef uint64_t slot = 0, generation = 0, number = 0, message = 0
        cdef const uint8_t* ack
        cdef PyObject* call
        cdef int status
        self.acks_received += 1
        ack = envelope_payload(payload, payload_length, TYPE_ACK)
        if ack == NULL or parse_inbox(subject, subject_length, &slot, &generation, &number, &message) < 0:
            self.acks_malformed += 1
            return 0
        if slot >= self.capacity or self.slots[slot] == NULL or \
                (<PublishCall> self.slots[slot]).generation != generation:
            self.acks_late += 1
            return 0
        call = self.slots[slot]
        status = (<PublishCall> call).add_ack(ack, payload_length - (ack - payload), number, message, self.repeats)
        if status != ACK_ANSWERED:
            self.acks_malformed += status == ACK_INVALID
            return 0
        if not (<PublishCall> call).touched:
            (<PublishCall> call).touched = True
            self.waiting[self.waiting_count] = call
            self.waiting_count += 1
        return 0


cdef int parse_inbox(
    const uint8_t* p, size_t length, uint64_t* slot, uint64_t* generation, uint64_t* number, uint64_t* message
) noexcept nogil:
    """Parse an inbox that ends in `<slot>.<generation>[-<number>[-<message>]]`. Returns -1 if it is invalid."""
    cdef size_t second, first
    cdef int last = cut_number(p, &length, message)
    cdef int before = cut_number(p, &length, number) if last == 1 else 0
    if last < 0 or before < 0:
        return -1
    if before == 0:  # at most one number follows the generation
        number[0] = message[0] if last else 0
        message[0] = NO_NUMBER
    second = length
    while second > 0 and p[second - 1] != 46:
        second -= 1
    if second < 2:
        return -1
    first = second - 1
    while first > 0 and p[first - 1] != 46:
        first -= 1
    if get_decimal(p + first, second - 1 - first, slot) < 0:
        return -1
    return get_decimal(p + second, length - second, generation)


cdef int cut_number(const uint8_t* p, size_t* length, uint64_t* number) noexcept nogil:
    """Remove `-<number>` from the end. Returns 1, 0 if there is none, or -1 if it is too long."""
    cdef size_t start = length[0]
    while start > 0 and 48 <= p[start - 1] <= 57:
        start -= 1
    if start == 0 or p[start - 1] != 45:
        return 0
    if get_decimal(p + start, length[0] - start, number) < 0:
        return -1
    length[0] = start - 1
    return 1
