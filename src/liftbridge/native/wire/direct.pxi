# The copies that a leader sends to NATS of the messages that it stores directly (part_receiver.pxi).
#
# A copy begins with a mark, the field `copyOf` of its Message. Numbers are little-endian.
#
#   16 bytes  UUID of the stream that has stored the message
#    4        its partition
#    8, 8     a producer id and a sequence number, with which other streams deduplicate a resent copy
#    4        the number of earlier copies that may arrive again
#
# Uses: bytes, envelope, read_cycle, pacing

cdef enum:
    UNCONFIRMED_LIMIT = 8388608
    URGENT_BYTES = 2097152  # so many unconfirmed bytes are confirmed without delay
    MAX_UNSENT_COPY_BYTES = 262144
    # A NATS server or a leader that has hung sends its copies when it wakes, long after they were sent again. Other
    # streams are asked to remember their numbers within these limits.
    MAX_LATE_SECONDS = 120
    MAX_LATE_COPIES = 1000000
    MAX_COPY_SEQUENCES = 8  # see `find_copy`


def copy_mark(bytes stream_id, uint32_t partition) -> bytes:
    """Return the bytes with which the NATS copy of every message of a partition begins."""
    assert len(stream_id) == 16, "the stream id must be a 16-byte UUID"
    return MAGIC[:4] + b"\x00\x08\x00\x00\xe2\x44%c" % MARK_CONTENT + stream_id + partition.to_bytes(4, "little")


cdef inline uint64_t derived_producer(uint64_t producer, uint64_t stream, uint64_t source) noexcept nogil:
    return mix_bits(producer ^ stream ^ mix_bits(source)) or 1


cdef void number_copy(const uint8_t* mark, ProducerNumber* numbered) noexcept nogil:
    cdef uint64_t stream
    cdef uint32_t partition, unconfirmed
    if numbered.producer:
        # A client may use one id for several partitions and streams, and number its messages to each from 0.
        memcpy(&stream, mark, 8)
        memcpy(&partition, mark + 16, 4)
        numbered.producer = derived_producer(numbered.producer, stream, partition)
    else:
        memcpy(&numbered.producer, mark + MARK_PARTITION, 8)
        memcpy(&numbered.number, mark + MARK_PARTITION + 8, 8)
        numbered.unacked = 0
    memcpy(&unconfirmed, mark + MARK_PARTITION + 16, 4)
    numbered.unacked = min(numbered.unacked, MAX_UNACKED) + min(unconfirmed, MAX_UNACKED)


cdef void number_by_subject(Envelope* envelope, const uint8_t* subject, size_t subject_length) noexcept nogil:
    cdef uint64_t source
    if envelope.numbered.producer:
        source = crc32c_update(0, envelope.stream, envelope.stream_length)
        source = source << 32 | crc32c_update(0, subject, subject_length)
        envelope.numbered.producer = derived_producer(envelope.numbered.producer, 0, source)


cdef int64_t find_copy(DeduplicationState known, uint64_t* producer, uint64_t number) noexcept nogil:
    # The table of producers holds only ascending numbers, but a former leader's copies may arrive after those of its
    # successor, and twice. Such a late sequence is therefore stored under an id that is derived from its producer's.
    cdef int64_t place
    for _ in range(MAX_COPY_SEQUENCES):
        place = known.find_number(producer[0], number)
        if place != NUMBER_PASSED:
            return place
        producer[0] = derived_producer(producer[0], 0, 0)
    producer[0] = 0
    return NUMBER_PASSED


cdef class NatsRepublishQueueBase:
    """The NATS copies of directly stored messages, kept as PUB commands until NATS confirms them.

    This class queues them, and sends them together when the poller is idle. `NatsRepublishQueue`
    (broker/partitions/nats/nats_copies.py) asks for the confirmations.
    """

    def __init__(
        self, ReadCycle read_cycle not None, SendBuffer upstream not None, clock=time.monotonic,
        NatsPacerBase pacer=None,
    ):
        self.read_cycle = read_cycle
        self.upstream = upstream
        self.pacer = NatsPacerBase() if pacer is None else pacer
        self.clock = clock
        self.overdue_at = INFINITY
        self.waiters = {}
        self.flush = self.send_due
        self.generation = 1

    def __dealloc__(self):
        bytes_free(&self.data)

    @property
    def size(self) -> int:
        """Bytes of the copies that wait for their confirmation."""
        return self.data.length

    cdef inline bint is_full(self) noexcept:
        return self.data.length > UNCONFIRMED_LIMIT

    cdef inline bint is_overdue(self) except -1:
        return self.overdue_at != INFINITY and self.clock() >= self.overdue_at

    cdef inline uint32_t repeatable(self, int64_t now) noexcept:
        if now < self.late_until and self.total - self.late_from < MAX_LATE_COPIES:
            return <uint32_t> (self.total - self.late_from)
        return self.count

    cdef int notify_confirmation(self, waiter) except -1:
        self.waiters[waiter] = None
        return self.hurry()

    cdef int hurry(self) except -1:
        if not self.is_urgent:
            self.is_urgent = True
            self.wake()
        return 0

    cdef int added(self, uint32_t count) except -1:
        self.total += count
        self.count += count
        if self.count == count:
            self.wake()
        return 0

    cdef int send_soon(self) except -1:
        if self.data.length >= URGENT_BYTES:
            self.hurry()
        if self.sent == self.data.length:
            return 0
        if self.data.length - self.sent >= MAX_UNSENT_COPY_BYTES:
            # Send now: the socket would not accept much more in one write, and the excess would have to be buffered.
            self.send()
        elif not self.due:
            self.due = True
            self.read_cycle.when_idle(self.flush)
        return 0

    def send_due(self) -> None:
        self.due = False
        self.send()

    cpdef int send(self) except -1:
        """Write the copies that were not sent yet, if there is a connection."""
        if self.sent < self.data.length and self.upstream.is_open:
            if self.sent == 0:
                self.drop_larger(self.upstream.max_message)
            self.upstream.send(self.data.data + self.sent, self.data.length - self.sent)
            self.pacer.count_written(self.data.length - self.sent)
            self.sent = self.data.length
        return 0

    def confirm(self, size_t size, uint32_t count) -> None:
        """Remove the first `count` copies (`size` bytes), which NATS has confirmed."""
        assert size <= self.sent and count <= self.count, "only copies that were sent can be confirmed"
        memmove(self.data.data, self.data.data + size, self.data.length - size)
        self.data.length -= size
        self.sent -= size
        self.count -= count
        if not self.count and size < URGENT_BYTES:
            bytes_clear(&self.data)

    def expect_late_copies(self) -> None:
        """Let other streams recognize the unconfirmed copies and the next ones if they arrive again much later."""
        cdef int64_t now = time.time_ns()
        self.late_from = self.total - self.repeatable(now)
        self.late_until = now + <int64_t> MAX_LATE_SECONDS * 1000000000

    def lose(self) -> None:
        """Mark all copies for resending, because the NATS connection was lost."""
        if self.sent:
            self.repeated += self.count
            self.expect_late_copies()
        self.sent = 0
        self.generation += 1

    cdef void drop_larger(self, size_t limit) noexcept:
        """Drop the copies above NATS's payload limit, which may have been lowered since they were queued. NATS would
        close the connection on every attempt to send one."""
        cdef uint8_t* p = self.data.data
        cdef uint8_t* end = p + self.data.length
        cdef uint64_t length = 0
        cdef size_t size
        if self.data.length <= limit:
            return
        self.data.length = 0
        while p < end:
            size = publish_command_size(p, end, &length)
            if length > limit:
                self.count -= 1
                self.dropped += 1
            else:
                memmove(self.data.data + self.data.length, p, size)
                self.data.length += size
            p += size

    def wake(self) -> None:
        """Handle that the queue has got its first copy, or that `is_urgent` was set."""
        raise NotImplementedError

    # These three are called only while the pacer is active.

    def add_waiting_part(self, str stream, part) -> bool:
        """Let a `WaitingPart` wait for the turn of its stream. Returns False if too much is waiting."""
        raise NotImplementedError

    def add_waiting_messages(self, str stream, WaitingCommands commands) -> None:
        """Let messages that go through NATS wait for the turn of their stream."""
        raise NotImplementedError

    def has_backlog(self, str stream) -> bool:
        """Return whether a stream's next turn is already filled with messages that go through NATS."""
        raise NotImplementedError
