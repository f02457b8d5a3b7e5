cdef enum:
    # Besides its bytes, a message costs as much time and memory as this many, and so does a part.
    MESSAGE_COST = 256


cdef enum PartState:
    AWAITING_PARTITION  # queued while its partition is paused or has no leader
    BEHIND_NATS  # queued, and could overtake a message that is still in NATS
    QUEUED
    SENT
    REQUEUED  # this and the next: an earlier attempt may have stored it
    RESENT
    IN_NATS  # its messages went through NATS, so it has no runs
    FINISHED


cdef struct SentMessage:  # what a call needs to answer a message of a part
    void* batch  # its `PendingBatch`, which the call keeps alive while the message waits, or NULL
    uint64_t number  # among the messages of the call that expect an ack
    uint32_t index  # in the batch
    uint32_t size  # of its records, or of its envelope if it goes through NATS
    uint32_t correlation  # the position of its correlation id in `Part.correlations`
    uint16_t correlation_length
    uint8_t waits, by_key


cdef class LaneSupervisorBase:
    cpdef locate(self, PublishLane lane)
    cpdef prepare(self, PublishLane lane)
    cpdef flush_nats(self, PublishLane lane)
    cpdef wake(self)
    cpdef str explain_timeout(self, PublishLane lane)
    cpdef tuple explain_missing_leader(self, bytes stream_id, partition)
    cpdef str postpone(self, bytes stream_id, partition)


cdef class LinkPacerBase:
    cdef public int64_t room, bytes_until_probe, part_bytes
    cdef public bint has_waiters, is_narrow
    cdef int64_t admitted  # the bytes that a call has added to parts that it is still filling

    cpdef queue_for_turn(self, PublishLane lane, int64_t size)
    cpdef send_probe(self)

    # Internal to this part:
    cdef int count(self, int64_t size) except -1


cdef class PartOwner:
    cdef dict parts  # the unfinished ones as keys, the oldest first
    cdef int64_t inflight_cost
    cdef bint is_closed

    # Handle the leader's result. Returns the first temporary error in it, or None.
    cdef bytes on_result(self, Part part, const ResultHeader* result, const OutcomeRange* outcomes, errors)
    cdef int on_failure(self, Part part, bytes error) except -1
    cdef int on_finished(self) except -1


cdef class Part:
    cdef PartHeader header
    cdef RunWriter runs
    cdef ByteBuffer messages, correlations  # a `SentMessage` for each message, and their correlation ids
    cdef bytes inbox  # the one that its acks name
    cdef PublishLane lane
    cdef Part previous, next  # in its lane
    cdef LaneShare share
    cdef PartOwner owner
    cdef int64_t cost
    cdef uint64_t serial  # its position among all parts of the server
    cdef double created
    cdef uint64_t lane_number  # `lane.next_number` at its creation
    cdef PartState state
    cdef uint32_t unacked  # while it is IN_NATS
    cdef bytes earlier_failure  # of its call in this lane, after which it must not be sent again

    # Count a message that has taken `size` bytes. It waits for no answer yet.
    cdef inline SentMessage* add(self, const uint8_t* correlation, size_t correlation_length, size_t size) except NULL
    cdef inline SentMessage* message(self, uint32_t index) noexcept
    # Return an error as this part's client has to see it.
    cdef bytes qualify(self, bytes error)
    cdef int fail(self, bytes error) except -1
    cdef int finish(self) except -1

    # Internal to this part:
    cdef inline int charge(self, int64_t cost) except -1


cdef class PublishLane:
    cdef LaneTable table
    cdef readonly StreamRoute route
    cdef readonly int partition
    cdef readonly bytes subject
    cdef uint64_t version  # of the table, for which the next five are valid
    cdef public str leader
    cdef public FrameWriter writer
    cdef readonly LinkPacerBase pacer
    cdef public bint via_nats
    cdef public bint is_numbered
    cdef uint64_t sender  # also its producer id
    cdef uint64_t next_number
    cdef Part filling  # the part to which a call is adding messages
    cdef size_t last_bytes, last_count  # of the last one, which predict those of the next
    # Its parts are a linked list, in which those that were sent precede `first_queued`.
    cdef Part first, last, first_queued
    cdef uint64_t requeues  # how often sent parts have been queued again
    cdef uint64_t last_attempt_id
    cdef int64_t retry_cost  # how much the next retry may send
    cdef bint is_flushing
    cdef bint is_held  # whether it waits for a turn from `pacer`
    cdef readonly bint is_preparing  # whether the supervisor waits until the partition is ready
    cdef bytes last_error
    # Messages that wait for a commit have their own share, because the others are acked with too few replicas too.
    cdef LaneShare share, commit_share

    cdef Part new_part(self, PartOwner owner, const PartHeader* header, bytes inbox, double now)
    cdef int enqueue(self, Part part) except -1
    # A call announces the bytes that it adds to `filling`, and then calls `end_filling`, which sends them.
    cdef inline int announce(self, int64_t size) except -1
    cdef int end_filling(self) except -1
    cdef inline LaneShare share_for(self, bint is_awaited, int64_t policy)
    cpdef Part last_unordered_part(self, PartOwner owner)

    # Internal to this part:
    cdef inline PartState first_state(self) except *
    cdef int unlink(self, Part part) except -1
    cdef list queued_parts(self)
    cdef int send_queued(self) except -1
    cdef int send_up_to(self, FrameWriter writer, int64_t cost, bint has_turn=*) except -1
    cdef int hold_shares(self, bint is_held) except -1
    cdef int requeue_all(self, bytes error, bint may_be_stored) except -1
    cdef int requeue_from(self, uint64_t first_attempt_id, bytes error, bint may_be_stored) except -1
    cdef int fail_all_queued(self, bytes error) except -1
    cdef int stall(self) except -1
    cdef int stop_successors(self, Part part, bytes error) except -1
    cdef int on_result(self, Part part, const ResultHeader* result, const OutcomeRange* outcomes, errors) except -1


cdef class LaneTable(FrameWriter):
    cdef public LaneSupervisorBase supervisor
    cdef public RequestBudgetBase budget
    cdef public uint64_t version
    cdef dict parts  # the unfinished ones as keys, the oldest first
    cdef dict in_flight  # the parts that were sent, by attempt id
    cdef uint64_t last_attempt_id, last_serial
    cdef readonly dict stalled  # the lanes that wait for `PublishLane.retry`, as keys
    cdef public bint is_watched  # whether the supervisor calls `expire` regularly
    cdef readonly ShareTable shares
    cdef public bint batches_linger  # whether `batch.max.time` is set
    cdef readonly uint64_t answered, resent, dropped  # numbers of messages

    cdef inline PublishLane lane_of(self, StreamRoute route, int partition)
