# The direct path: a partition leader stores a message from its own gRPC client first, and sends a copy to NATS
# afterwards. broker/partitions/nats/direct_paths.py explains the rules.
#
# A copy begins with a mark, the field `copyOf` of its Message. Numbers are little-endian.
#
#   16 bytes  UUID of the stream that has stored the message
#    4        its partition
#    8, 8     a producer id and a sequence number, with which other streams deduplicate a resent copy
#    4        the number of earlier copies that NATS has not confirmed, and that may therefore be resent
#
# Uses: bytes, envelope, read_cycle

cdef enum:
    UNCONFIRMED_LIMIT = 8388608
    URGENT_BYTES = 2097152  # so many unconfirmed bytes are confirmed without delay
    MAX_UNSENT_COPY_BYTES = 262144
    # A pipelining publisher always has a message in NATS, which keeps the direct path closed. It therefore pauses after
    # this many bytes until they have arrived. If that does not open the path, it tries again after the second amount.
    DETOUR_BYTES = 262144
    LONG_DETOUR_BYTES = 16777216
    # The direct path accepts messages only up to the largest size that NATS has delivered, plus this margin, because
    # ack inboxes and sequence numbers grow longer over time.
    SIZE_TOLERANCE = 64
    # How long the direct path stays open after NATS last delivered a message on the partition's subject.
    DELIVERY_VALID_NS = 1000000000

# How long the direct path stays closed after NATS has failed to deliver a copy.
cdef int64_t DISTRUST_NS = 60 * <int64_t> DELIVERY_VALID_NS

MAX_UNCONFIRMED_BYTES = UNCONFIRMED_LIMIT


def copy_mark(bytes stream_id, uint32_t partition) -> bytes:
    """Return the bytes with which the NATS copy of every message of a partition begins."""
    assert len(stream_id) == 16, "the stream id must be a 16-byte UUID"
    return MAGIC[:4] + b"\x00\x08\x00\x00\xe2\x44%c" % MARK_CONTENT + stream_id + partition.to_bytes(4, "little")


cdef void number_copy(const uint8_t* mark, ProducerNumber* numbered) noexcept nogil:
    cdef uint32_t unconfirmed
    if not numbered.producer:
        memcpy(&numbered.producer, mark + MARK_PARTITION, 8)
        memcpy(&numbered.number, mark + MARK_PARTITION + 8, 8)
        numbered.unacked = 0
    memcpy(&unconfirmed, mark + MARK_PARTITION + 16, 4)
    numbered.unacked = min(numbered.unacked, MAX_UNACKED) + min(unconfirmed, MAX_UNACKED)


cdef class NatsRepublishBuffer:
    """The NATS copies of directly stored messages, kept as PUB commands until NATS confirms them.

    They are sent together when the poller is idle.

    Subclasses define `wake`, which is called when the queue gets its first copy, and when `is_urgent` is set.
    """

    def __init__(self, ReadCycle read_cycle not None, SendBuffer upstream not None):
        self.read_cycle = read_cycle
        self.use(upstream, is_echoed=True)
        self.flush = self.send_due
        self.generation = 1

    def __dealloc__(self):
        bytes_free(&self.data)

    @property
    def size(self) -> int:
        """Bytes of the copies that wait for their confirmation."""
        return self.data.length

    def use(self, SendBuffer upstream not None, *, bint is_echoed) -> None:
        """Send on another connection from now on. `is_echoed` says whether NATS delivers its copies back."""
        self.upstream, self.is_echoed, self.is_paused = upstream, is_echoed, False
        self.phase += is_echoed

    cdef inline bint has_room(self, size_t length) except -1:
        if self.data.length + length <= UNCONFIRMED_LIMIT or not self.count:
            return True
        self.hurry()
        return False

    cdef inline bint require_echo(self) except -1:
        self.needs_echo = True
        if self.is_echoed and not self.is_paused:
            return True
        self.hurry()
        return False

    cdef int hurry(self) except -1:
        if not self.is_urgent:
            self.is_urgent = True
            self.wake()
        return 0

    cdef int added(self) except -1:
        self.total += 1
        self.count += 1
        if self.count == 1:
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
        if self.sent < self.data.length and self.upstream.is_open and not self.is_paused:
            if self.sent == 0:
                self.drop_larger(self.upstream.max_message)
            self.upstream.send(self.data.data + self.sent, self.data.length - self.sent)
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

    def lose(self) -> None:
        """Mark all copies for resending, because the NATS connection was lost."""
        if self.sent:
            self.repeated += self.count
        self.sent = 0
        self.generation += 1

    cdef void drop_larger(self, size_t limit) noexcept:
        """Drop the copies above NATS's payload limit, which may have been lowered since they were queued. NATS would
        close the connection on every attempt to send one."""
        cdef uint8_t* p = self.data.data
        cdef uint8_t* end = p + self.data.length
        cdef uint8_t* line_end
        cdef uint8_t* digits
        cdef uint64_t length = 0
        cdef size_t size
        if self.data.length <= limit:
            return
        self.data.length = 0
        while p < end:
            line_end = digits = <uint8_t*> memchr(p, 13, end - p)
            while (digits - 1)[0] != 32:
                digits -= 1
            get_decimal(digits, line_end - digits, &length)
            size = line_end - p + length + 4
            if length > limit:
                self.count -= 1
                self.dropped += 1
            else:
                memmove(self.data.data + self.data.length, p, size)
                self.data.length += size
            p += size

    def wake(self) -> None:
        raise NotImplementedError


@cython.final
cdef class DirectPublishState:
    """The state that decides whether a partition leader may store a message without routing it through NATS.

    Each message that goes through NATS closes this direct path. The path opens when the last such message, recognised
    by its ack inbox, has reached the leader. At that point no message can overtake an earlier one, and NATS is known to
    deliver the subject.

    NATS does not report changes of its permissions, limits or subject mappings, so the path stays open only while NATS
    keeps delivering the copies back to the leader.

    Arguments:
        producer: a random nonzero producer id for the `copyOf` field of the copies.
    """

    def __init__(self, NatsRepublishBuffer copies not None, uint64_t producer):
        self.copies = copies
        self.producer = producer
        self.detour_left = DETOUR_BYTES

    def __dealloc__(self):
        bytes_free(&self.awaited)

    cpdef void close(self) noexcept:
        """Close the direct path, because a message is going through NATS and must not be overtaken."""
        self.is_open = False
        self.awaited.length = 0

    cdef int await_arrival(self, const uint8_t* inbox, size_t length, size_t size) except -1:
        # NATS disconnects at a message that is too large, so this one arrives only if it accepts the earlier ones.
        if not self.awaited.length or self.generation != self.copies.generation:
            self.awaited_size = 0
        self.close()
        if bytes_reserve(&self.awaited, length) < 0:
            raise MemoryError
        put(&self.awaited, inbox, length)
        self.awaited_size = max(self.awaited_size, size)
        self.detour_left -= size
        if self.generation != self.copies.generation:
            self.generation = self.copies.generation
            self.largest = 0
        return 0

    cdef inline void arrived(self, const uint8_t* inbox, size_t length, int64_t now) noexcept nogil:
        if length and length == self.awaited.length and memcmp(inbox, self.awaited.data, length) == 0:
            self.awaited.length = 0
            self.largest = max(self.largest, self.awaited_size)
            self.delivered_at = now
            self.returning, self.phase = self.number, self.copies.phase
            self.detour_left = DETOUR_BYTES
            self.is_open = not 0 <= now - self.distrusted_at < DISTRUST_NS

    cdef inline void returned(self, const uint8_t* mark, int64_t now) noexcept nogil:
        cdef uint64_t number
        memcpy(&number, mark + MARK_PARTITION + 8, 8)
        if memcmp(mark + MARK_PARTITION, &self.producer, 8) != 0 or number < self.returning:
            return  # a copy from an earlier leader, or a resent one
        if number > self.returning and self.phase == self.copies.phase:
            self.distrusted_at = now
            self.is_open = False
        self.returning, self.phase = number + 1, self.copies.phase
        self.delivered_at = now

    cdef inline bint delivers(self, size_t size, int64_t now) noexcept:
        return (
            self.generation == self.copies.generation and size <= self.largest + SIZE_TOLERANCE
            and -DELIVERY_VALID_NS <= now - self.delivered_at <= DELIVERY_VALID_NS
        )

    cdef inline bint is_worth_waiting(self, int64_t now) noexcept:
        return self.detour_left <= 0 and self.awaited.length and not 0 <= now - self.distrusted_at < DISTRUST_NS

    cdef void note_futile_wait(self) noexcept:
        self.detour_left = LONG_DETOUR_BYTES

    cdef void put_mark(self, ByteBuffer* b, const uint8_t* start) noexcept:
        put(b, start, MARKED_START)
        put(b, &self.producer, 8)
        put(b, &self.number, 8)
        put(b, &self.copies.count, 4)
        self.number += 1
