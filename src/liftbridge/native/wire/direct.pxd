cdef enum:
    MARK_PARTITION = 20
    MARK_BYTES = 43  # with tag and length
    MARKED_START = 31  # the prefix shared by a partition's copies: envelope header, tag, length, stream, partition

# Read the producer number from the mark of a NATS copy that another stream sent, so that a resent copy is deduplicated.
cdef void number_copy(const uint8_t* mark, ProducerNumber* numbered) noexcept nogil


cdef class NatsRepublishBuffer:
    cdef ReadCycle read_cycle
    cdef SendBuffer upstream
    cdef object flush  # `send_due`, bound once, so that a read cycle schedules it only once
    cdef ByteBuffer data
    cdef size_t sent
    cdef bint due  # whether `flush` will be called
    cdef readonly bint is_echoed  # see `use`
    cdef uint64_t phase  # counts the periods in which `is_echoed` is set
    cdef public bint is_paused  # whether copies are held back, because the connection is about to change
    cdef public bint is_urgent  # whether a confirmation is needed now
    cdef public bint needs_echo  # whether `require_echo` was called since this was cleared
    cdef public bint enabled  # whether all servers of the cluster understand copy marks
    cdef public bint marks_unawaited  # whether they all understand the mark in records (unawaited.h)
    cdef readonly uint64_t generation  # incremented when the NATS connection is lost
    cdef readonly uint32_t count  # how many copies wait for their confirmation
    # The numbers of all copies, of resent copies, and of copies dropped as too large for NATS.
    cdef readonly uint64_t total, repeated, dropped

    # If one of these two returns False, the caller has to wait for the next confirmation.
    cdef inline bint has_room(self, size_t length) except -1
    # Return whether the copies use the connection of the messages that go through NATS, and ask for that.
    cdef inline bint require_echo(self) except -1
    # Count a copy that the caller has appended to `data`.
    cdef int added(self) except -1
    cdef int send_soon(self) except -1
    cpdef int send(self) except -1

    # Internal to this part:
    cdef int hurry(self) except -1
    cdef void drop_larger(self, size_t limit) noexcept


cdef class DirectPublishState:
    cdef NatsRepublishBuffer copies
    cdef uint64_t producer
    cdef uint64_t number  # of the next copy
    cdef uint64_t returning  # the number of the next copy that NATS should deliver back
    cdef uint64_t phase  # the `copies.phase` for which `returning` is valid
    cdef int64_t detour_left  # the bytes that go through NATS before `is_worth_waiting`
    cdef ByteBuffer awaited  # the inbox of the last message through NATS, until it has arrived
    cdef size_t awaited_size
    cdef uint64_t generation  # `copies.generation` when the awaited message was sent
    cdef size_t largest  # the largest message that NATS has delivered in this generation
    cdef int64_t delivered_at  # when NATS last delivered the awaited message or a copy, ns
    cdef int64_t distrusted_at  # when NATS last failed to deliver a copy, ns
    cdef readonly bint is_open
    cdef bint admitted  # whether the owner of the sink takes the requests of the current read

    cpdef void close(self) noexcept
    # Close the direct path until the message with this unique inbox has arrived through NATS.
    cdef int await_arrival(self, const uint8_t* inbox, size_t length, size_t size) except -1
    # Record that NATS delivered a message with this inbox, and open the direct path if it is the awaited message.
    cdef inline void arrived(self, const uint8_t* inbox, size_t length, int64_t now) noexcept nogil
    # Record that NATS delivered a copy with this mark, and close the direct path if an earlier copy is missing.
    cdef inline void returned(self, const uint8_t* mark, int64_t now) noexcept nogil
    # Return whether NATS would deliver a message of this size now, as far as is known.
    cdef inline bint delivers(self, size_t size, int64_t now) noexcept
    # Return whether a pipelining publisher should pause until the awaited message has arrived.
    cdef inline bint is_worth_waiting(self, int64_t now) noexcept
    cdef void note_futile_wait(self) noexcept
    # Begin the envelope of a copy. `start` is the result of `copy_mark`.
    cdef void put_mark(self, ByteBuffer* b, const uint8_t* start) noexcept
