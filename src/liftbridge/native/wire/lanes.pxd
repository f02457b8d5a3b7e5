cdef enum:
    # Besides its bytes, a message costs as much time and memory as this many, and so does a part.
    MESSAGE_COST = 256


cdef class PartOwner:
    cdef dict parts  # for each lane, a dict with the unfinished ones as keys
    cdef int64_t inflight_cost
    cdef bint is_closed

    cdef list unfinished_parts(self)
    # Handle the leader's result. Returns the first temporary error in it, or None.
    cdef bytes on_result(self, Part part, const ResultHeader* result, list errors)
    cdef int on_failure(self, Part part, bytes error) except -1
    cdef int on_finished(self) except -1


cdef class Part:
    cdef PartHeader header
    cdef ByteBuffer body
    cdef PublishLane lane
    cdef LaneShare share
    cdef PartOwner owner
    cdef int64_t cost
    cdef double created
    cdef uint64_t lane_number  # `lane.next_number` at its creation
    cdef bint via_nats  # if so, its entries only have the numbers of its messages
    cdef uint32_t unacked  # with `via_nats`
    cdef bint is_behind_nats  # whether it could overtake a message that is still in NATS
    cdef bint awaits_partition  # whether its partition was not ready, and nobody has waited for that yet
    cdef bint may_be_stored  # by an earlier attempt
    cdef bytes earlier_failure  # of its call in this lane, after which it must not be sent again
    cdef readonly bint is_finished

    cdef int add(self, const PartEntry* entry, const uint8_t* request) except -1
    cdef inline const PartEntry* first_entry(self) noexcept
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
    cdef bytes subject
    cdef uint64_t version  # of the table, for which the next four are valid
    cdef public str leader
    cdef public FrameWriter writer
    cdef public bint via_nats
    cdef public bint is_numbered
    cdef uint64_t sender  # also its producer id
    cdef uint64_t next_number
    cdef Part filling  # the part to which a call is adding messages
    # These two are OrderedDicts, because a dict does not find its first item in constant time after removals.
    cdef object queued  # as keys
    cdef object sent  # by ticket
    cdef uint64_t take_backs  # how often parts have moved from `sent` to `queued`
    cdef uint64_t last_ticket
    cdef int64_t allowance  # the cost that the next retry may send
    cdef bint is_flushing
    cdef readonly bint is_preparing  # whether the supervisor waits until the partition is ready
    cdef bytes last_error
    # Messages that wait for a commit have their own share, because the others are acked with too few replicas too.
    cdef LaneShare share, commit_share

    cdef Part new_part(self, PartOwner owner, const PartHeader* header, bytes inbox, bint via_nats)
    cdef int send_queued(self) except -1
    cdef inline LaneShare share_for(self, bint is_awaited, int64_t policy)
    cpdef Part last_unordered_part(self, PartOwner owner)

    # Internal to this part:
    cdef int send_up_to(self, FrameWriter writer, int64_t cost) except -1
    cdef int take_back(self, uint64_t first_ticket, bint may_be_stored, bytes error) except -1
    cdef int fail_all_queued(self, bytes error) except -1
    cdef int stall(self) except -1
    cdef int stop_successors(self, Part part, bytes error) except -1
    cdef int on_result(self, Part part, const ResultHeader* result, list errors) except -1


cdef class LaneTable:
    cdef public object supervisor
    cdef public SharedBufferBudget budget
    cdef public uint64_t version
    cdef dict parts  # the unfinished ones as keys, the oldest first
    cdef dict tickets  # the parts in flight
    cdef uint64_t last_ticket
    cdef readonly dict stalled  # the lanes that wait for `PublishLane.retry`, as keys
    cdef public bint is_watched  # whether the supervisor calls `expire` regularly
    cdef readonly ShareTable shares
    cdef public bint batches_linger  # whether `batch.max.time` is set
    cdef readonly uint64_t answered, resent, dropped  # numbers of messages

    cdef PublishLane lane_of(self, StreamRoute route, int partition)
