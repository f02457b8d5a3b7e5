# The direct path: a leader stores a message of its own gRPC client first, and sends a copy to NATS afterwards. Included
# by _wire.pyx. broker/partitions/direct_paths.py explains the rules.
#
# A copy begins with a mark, the field `copyOf` of its Message. Numbers are little-endian.
#
#   16 bytes  UUID of the stream that has taken the message
#    4        its partition
#    8, 8     a producer id and a number, by which other streams recognise a copy that is sent again
#    4        how many earlier copies may be sent again

cdef enum:
    MARK_FIELD = 1100  # of Message
    MARK_PARTITION = 20
    MARK_CONTENT = 40
    MARK_BYTES = 43  # with tag and length
    MARKED_START = 31  # how all copies of a partition begin: envelope header, tag, length, stream and partition
    MOST_UNCONFIRMED = 8388608
    # Messages may be so much larger than those that NATS has delivered. Inboxes and numbers grow.
    SIZE_TOLERANCE = 64
    # For how long a delivery shows what NATS does.
    SHOWN_NS = 1000000000

# For how long a path stays closed after NATS has left out a copy.
cdef int64_t DISTRUST_NS = 60 * <int64_t> SHOWN_NS

MAX_UNCONFIRMED_BYTES = MOST_UNCONFIRMED


def copy_mark(bytes stream_id, uint32_t partition) -> bytes:
    """Return how the envelopes begin that are copies of messages of a partition."""
    assert len(stream_id) == 16, "a stream is named by its UUID"
    return encode_publish_envelope(b"\xe2\x44%c" % MARK_CONTENT + stream_id + partition.to_bytes(4, "little"))


cdef void number_copy(const uint8_t* mark, Numbered* numbered) noexcept nogil:
    """Give the copy of a message of another stream the number by which it is recognised when it comes again."""
    cdef uint32_t unconfirmed
    if not numbered.producer:
        memcpy(&numbered.producer, mark + MARK_PARTITION, 8)
        memcpy(&numbered.number, mark + MARK_PARTITION + 8, 8)
        numbered.unacked = 0
    memcpy(&unconfirmed, mark + MARK_PARTITION + 16, 4)
    numbered.unacked = min(numbered.unacked, LARGEST_UNACKED) + min(unconfirmed, LARGEST_UNACKED)


cdef class CopyQueue:
    """The copies that NATS has not confirmed, as PUB commands. They are sent together when the poller rests.

    Subclasses define `wake`, which is called when the queue gets its first copy.

    Attributes:
        enabled: whether all servers of the cluster know marks.
        generation: rises when the connection is lost.
        count: how many copies wait for their confirmation.
        total, repeated, dropped: how many copies there were, how many were sent again, and how many of these had become
            too large for NATS.
    """

    cdef Turn turn
    cdef SendBuffer upstream
    cdef object flush  # `send`, as one object, so that a turn calls it once
    cdef Bytes data
    cdef size_t sent
    cdef bint due      # whether `flush` will be called
    cdef public bint enabled
    cdef readonly uint64_t generation
    cdef readonly uint32_t count
    cdef readonly uint64_t total
    cdef readonly uint64_t repeated
    cdef readonly uint64_t dropped

    def __init__(self, Turn turn not None, SendBuffer upstream not None):
        self.turn = turn
        self.upstream = upstream
        self.flush = self.send_due
        self.generation = 1

    def __dealloc__(self):
        bytes_free(&self.data)

    @property
    def size(self) -> int:
        """Bytes of the copies that wait for their confirmation."""
        return self.data.length

    cdef inline bint takes(self, size_t length) noexcept:
        return self.enabled and length <= self.upstream.max_message and self.data.length + length <= MOST_UNCONFIRMED

    cdef int added(self) except -1:
        """Another copy is in `data`."""
        self.total += 1
        self.count += 1
        if self.count == 1:
            self.wake()
        return 0

    cdef int send_soon(self) except -1:
        if self.data.length - self.sent >= BATCH_BYTES:
            # The socket would not take much more at once, so the rest would be copied again.
            self.send()
        elif not self.due:
            self.due = True
            self.turn.at_rest(self.flush)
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
            self.sent = self.data.length
        return 0

    def confirm(self, size_t size, uint32_t count) -> None:
        """NATS has the first `count` copies, which have `size` bytes."""
        assert size <= self.sent and count <= self.count, "only copies that were sent can be confirmed"
        memmove(self.data.data, self.data.data + size, self.data.length - size)
        self.data.length -= size
        self.sent -= size
        self.count -= count
        if not self.count:
            bytes_clear(&self.data)

    def lose(self) -> None:
        """The connection was lost. All copies have to be sent again."""
        if self.sent:
            self.repeated += self.count
        self.sent = 0
        self.generation += 1

    cdef void drop_larger(self, size_t limit) noexcept:
        """Remove the copies that are larger than the limit, which was lowered. NATS would close each connection."""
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
cdef class DirectPath:
    """Knows whether a leader may store the next message of this server directly.

    Each message that goes through NATS closes the path. It opens when the last of them has arrived, which its inbox
    shows. Then no message can overtake an earlier one, and NATS has shown that it delivers the subject.

    NATS does not tell when its permissions, limits or subject mappings change. So the path stays open only while its
    copies return.

    Arguments:
        producer: a random number other than 0, for the marks.
    """

    cdef CopyQueue copies
    cdef uint64_t producer
    cdef uint64_t number         # of the next copy
    cdef uint64_t returning      # the number of the copy that has to return next
    cdef Bytes awaited           # the inbox of the last message through NATS, until it has arrived
    cdef size_t awaited_size
    cdef uint64_t generation     # of `copies` when that message was sent
    cdef size_t largest          # the largest message that NATS has delivered in this generation
    cdef int64_t shown_at        # when NATS has last delivered that message or a copy, ns
    cdef int64_t distrusted_at   # when it has left out a copy
    cdef readonly bint is_open
    cdef bint admitted           # whether the owner of the sink takes the requests of the current read

    def __init__(self, CopyQueue copies not None, uint64_t producer):
        self.copies = copies
        self.producer = producer

    def __dealloc__(self):
        bytes_free(&self.awaited)

    cpdef void close(self) noexcept:
        """A message goes through NATS, and its arrival will not be noticed."""
        self.is_open = False
        self.awaited.length = 0

    cdef int await_arrival(self, const uint8_t* inbox, size_t length, size_t size) except -1:
        """A message of this size goes through NATS. No other message has its inbox."""
        self.close()
        if bytes_reserve(&self.awaited, length) < 0:
            raise MemoryError
        put(&self.awaited, inbox, length)
        self.awaited_size = size
        if self.generation != self.copies.generation:
            self.generation = self.copies.generation
            self.largest = 0
        return 0

    cdef inline void arrived(self, const uint8_t* inbox, size_t length, int64_t now) noexcept nogil:
        """NATS has delivered a message with this inbox."""
        if length and length == self.awaited.length and memcmp(inbox, self.awaited.data, length) == 0:
            self.awaited.length = 0
            self.largest = max(self.largest, self.awaited_size)
            self.shown_at = now
            self.returning = self.number
            self.is_open = not 0 <= now - self.distrusted_at < DISTRUST_NS

    cdef inline void returned(self, const uint8_t* mark, int64_t now) noexcept nogil:
        """NATS has delivered a copy of this partition with this mark."""
        cdef uint64_t number
        memcpy(&number, mark + MARK_PARTITION + 8, 8)
        if memcmp(mark + MARK_PARTITION, &self.producer, 8) != 0 or number < self.returning:
            return  # of an earlier leader, or sent again
        if number > self.returning:
            self.distrusted_at = now
            self.is_open = False
        self.returning = number + 1
        self.shown_at = now

    cdef inline bint takes(self, size_t size, int64_t now) noexcept:
        """Return whether NATS would deliver a message of this size now, as far as is known."""
        return (
            self.is_open and self.generation == self.copies.generation and size <= self.largest + SIZE_TOLERANCE
            and -SHOWN_NS <= now - self.shown_at <= SHOWN_NS and self.copies.takes(size + MARK_BYTES)
        )

    cdef void put_mark(self, Bytes* b, const uint8_t* start) noexcept:
        """Begin the envelope of a copy. `start` is the result of `copy_mark`."""
        put(b, start, MARKED_START)
        put(b, &self.producer, 8)
        put(b, &self.number, 8)
        put(b, &self.copies.count, 4)
        self.number += 1
