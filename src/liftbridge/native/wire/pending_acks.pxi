# The last step of a partition's sink (partition.pxi): decides what each answer has to wait for, and releases it.
#
# A message from NATS gets an ack in one of three queues (ack_queue.pxi). For a message of a part, the same decision is
# noted in its `DirectOutcome`, and the result of the whole part waits in `parts` (pending_parts.pxi).
#
# Uses: bytes, envelope, reasons, jetstream, incoming, ack_queue, pending_parts, pending_records

cdef enum:
    MAX_CONFLICT_BYTES = 8388608  # of the negative acks that wait for a commit

cdef Refusal KEY_IN_DOUBT = refusal_for(
    b"PUBLISH_AGAIN",
    b"the newest message of the key is not known, because the index is being built or the log is damaged; publish "
    b"again, or see `liftbridge cluster status`",
    ACK_UNKNOWN,
)


@cython.final
cdef class PendingAcks:
    """The answers that one partition has not sent yet. `router` gets the acks for publish calls on this server.

    With `commits_before_acks`, the policy LEADER is treated as ALL. The ack still names the publisher's policy.
    """

    def __init__(self, PendingRecords records not None, AckEncoder encoder not None, LocalAckSink router):
        self.records = records
        self.encoder = encoder
        self.leader = AckQueue()
        self.commit = AckQueue()
        self.conflicts = AckQueue()
        self.parts = PendingParts()
        self.router = self.leader.router = self.commit.router = router
        if router is not None:
            self.local_data = <const uint8_t*> PyBytes_AS_STRING(router.inboxes)
            self.local_length = len(router.inboxes)

    def __len__(self):
        return self.count()

    cdef inline size_t count(self) noexcept:
        return self.leader.waiting() + self.commit.waiting() + self.conflicts.waiting() + self.parts.waiting

    @property
    def unsendable(self) -> int:
        """The number of acks without a valid inbox, or too large for NATS."""
        return self.encoder.unsendable

    @property
    def json_name(self) -> bytes:
        """The JSON-encoded stream name, or empty. If it is set, plain messages with a reply subject get JetStream-style
        acks, and their conditions are checked (jetstream.pxi)."""
        return self.encoder.json_name

    @json_name.setter
    def json_name(self, bytes name):
        self.encoder.json_name = name
        self.encoder.json_data = <const uint8_t*> PyBytes_AS_STRING(name)
        self.encoder.json_length = len(name)

    def set_standbys(self, has_standbys) -> None:
        """Set the function that returns whether the partition's followers may be listening on NATS.

        While they may, a temporary refusal of a message that they could hold reports an unknown outcome.
        """
        self.encoder.has_standbys = has_standbys

    # -- queueing

    cdef inline int add_stored(self, const IncomingMessage* message) except -1 nogil:
        """Ack a message that was added to the batch."""
        if message.outcome != NULL:
            message.outcome.is_stored = True
        if message.envelope.policy == POLICY_LEADER and not self.commits_before_acks:
            self.push(self.leader, message, message.offset, False, NULL)
        elif message.envelope.policy in (POLICY_LEADER, POLICY_ALL):
            self.push(self.commit, message, message.offset, False, NULL)
        return 0

    cdef int add_duplicate(self, const IncomingMessage* message, int64_t first, bint by_id) except -1 nogil:
        """Ack a duplicate of the message at offset `first`, once all earlier messages are committed.

        The ack gets the duplicate flag only if the message id matched (`by_id`). A client that uses producer numbers
        already knows which messages it resent.
        """
        if message.envelope.policy in (POLICY_LEADER, POLICY_ALL):
            self.push(self.commit, message, first, by_id, NULL)
        return 0

    cdef int add_number_refusal(self, const IncomingMessage* message, const Refusal* refusal) except -1 nogil:
        """Refuse a message because of its producer number. The negative ack is queued with the LEADER acks, which keeps
        a deposed leader from refusing a message that the new leader has stored."""
        return self.push(self.leader, message, 0, False, refusal)

    cdef int add_conflict(self, const IncomingMessage* message, int64_t newest) except -1 nogil:
        """Refuse an append that does not expect `newest`, the offset of its key's newest message.

        The ack waits until that message is committed, after which no attempt of the publisher can succeed on any
        leader.
        """
        cdef Refusal conflict = refusal_for(
            b"KEY_CONFLICT", b"the newest message of the key is not the expected one; read the key again",
            <int> WRONG_SUBJECT_SEQUENCE if message.envelope.json else <int> ACK_UNKNOWN,
        )
        if newest == OFFSET_UNKNOWN or self.conflicts.data.length > MAX_CONFLICT_BYTES:
            return self.encoder.refuse(message, &KEY_IN_DOUBT, message.timestamp)
        return self.push(self.conflicts, message, newest, False, &conflict)

    cdef int push(
        self, AckQueue queue, const IncomingMessage* message, int64_t offset, bint duplicate, const Refusal* refusal,
    ) except -1 nogil:
        """Queue an ack, or a negative one if `refusal` is given, if the message has an inbox."""
        cdef const Envelope* envelope = &message.envelope
        cdef AckEntry entry
        cdef int status
        if message.outcome != NULL:
            message.outcome.is_queued = True
            message.outcome.needs_commit = queue is not self.leader
            message.outcome.is_duplicate = duplicate
            message.outcome.offset = offset
            message.outcome.timestamp = message.timestamp
            if refusal != NULL:
                message.outcome.refusal = refusal[0]
        if not envelope.inbox_length or (message.outcome != NULL and not message.outcome.has_own_inbox):
            return 0
        entry.offset = offset
        entry.policy = <int> envelope.policy
        entry.reception = message.timestamp
        entry.may_be_held = message.may_be_held
        entry.local = (
            queue.router is not None and not envelope.json and envelope.inbox_length > self.local_length
            and memcmp(envelope.inbox, self.local_data, self.local_length) == 0
        )
        status = self.encoder.encode(&queue.data, queue.base, &entry, message, message.timestamp, refusal, duplicate)
        if status == 1:
            entry.offset = self.records.next_offset() - 1  # keeps the queue sorted by offset
            status = queue.push(&entry)
        return out_of_memory() if status < 0 else 0

    # -- releasing

    cpdef bytes release(self, int64_t leader, int64_t committed, int64_t now):
        """Return the LEADER acks below `leader` and the ALL acks below `committed`, as NATS protocol bytes.

        `now` is the commit timestamp. Acks for publish calls on this server are delivered directly instead. The
        conflicts below `committed` move to `refusals`.
        """
        cdef bytes released = b""
        cdef bytes conflicts
        if self.conflicts.count > self.conflicts.head:
            conflicts = self.conflicts.release(committed, now)
            if bytes_reserve(&self.encoder.refused, len(conflicts)) < 0:
                raise MemoryError
            put(&self.encoder.refused, PyBytes_AS_STRING(conflicts), len(conflicts))
        if self.leader.count > self.leader.head:
            released = self.leader.release(leader, now)
        if self.commit.count > self.commit.head:
            released += self.commit.release(committed, now)
        if self.parts.waiting:
            self.parts.release(leader, committed, now)
        if self.router is not None:
            self.router.on_messages()
        return released

    def refusals(self) -> bytes:
        """Return the negative acks since the last call, as NATS protocol bytes."""
        return bytes_take(&self.encoder.refused) if self.encoder.refused.length else b""

    cdef int refuse_batch(self, const Refusal* refusal, int64_t now) except -1:
        """Replace the acks for the messages of the current batch with negative acks. This leaves out `parts`."""
        self.leader.refuse(self.records.first_offset, self.encoder, refusal, now)
        self.commit.refuse(self.records.first_offset, self.encoder, refusal, now)
        return self.conflicts.refuse(self.records.first_offset, self.encoder, refusal, now)

    cdef int refuse_uncommitted(self, const Refusal* refusal, int64_t now) except -1:
        self.commit.refuse(0, self.encoder, refusal, now)
        self.conflicts.refuse(0, self.encoder, refusal, now)
        return self.parts.interrupt(error_of_refusal(refusal, 0))

    cdef void shrink(self) noexcept:
        self.leader.shrink(0)
        self.commit.shrink(0)
        self.conflicts.shrink(0)
        bytes_free(&self.encoder.answer)
        if not self.encoder.refused.length:
            bytes_free(&self.encoder.refused)
