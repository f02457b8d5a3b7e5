cdef enum:
    # The state of a partition, in StreamRoute.flags.
    ROUTE_READONLY = 1
    ROUTE_WAITING = 2  # paused or still opening: a message would be lost, so the publisher has to wait


cdef class StreamRoute:
    cdef readonly bytes name
    cdef readonly bytes subject  # of partition 0; partition N has `subject.N`, unless there are `key_subjects`
    cdef readonly bint keyed
    cdef bytes key_subjects  # None unless keys come from the subjects; in the form that `subject_of_key` takes
    cdef readonly int partitions
    cdef readonly bint check_offsets  # optimistic concurrency control, which requires publishes to request an ack
    cdef readonly bint internal  # whether clients are refused, because only servers publish to the stream
    cdef readonly bytes stream_id
    cdef str group  # for load balancing
    cdef bint has_grown  # whether partitions were added since producers could number their messages per stream
    # These three are by partition, and outlive a replacement of the route.
    cdef readonly list lanes  # None for one that is not used yet
    cdef readonly dict appenders  # the `PartAppender` (part_receiver.pxi) of each one that this server leads
    cdef readonly set in_nats  # those with a message from this server that may still be in NATS
    cdef readonly PlainNatsRoute plain  # if set, subscribers get plain copies instead of envelopes
    cdef readonly bint is_copied  # whether subscribers get the messages at all
    cdef bytes marks  # for plain copies; None if subscribers get envelopes
    cdef list prefixes  # for a subject route with `marks`: the prefixes of the private subjects
    cdef str quota_owner
    cdef bint acked  # whether a message was acked since NATS last refused one
    cdef uint64_t turns  # how many messages without a key or a number this server has spread
    cdef uint8_t* flags  # the ROUTE_ flags of each partition; NULL until one is set

    cdef bytes subject_of(self, int partition)
    cdef inline uint8_t flags_of(self, int partition) noexcept


cdef class RouteTable:
    cdef public object retentions
    cdef public bint may_be_stale  # whether other servers can change the metadata
    cdef dict routes
    cdef dict routes_by_id
    cdef readonly uint64_t version


cdef class PermittedRoutes:
    cdef dict routes  # by stream name
    cdef uint64_t version  # of the route table
    cdef object __weakref__

    # Return the cached routes, after removing them all if `table` has changed.
    cdef dict current(self, RouteTable table)
