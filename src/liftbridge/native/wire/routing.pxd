cdef class CallRouting:
    cdef CallResponses responses
    cdef LaneTable lanes
    cdef list filled  # the lanes with a part that is being filled
    cdef double now  # when the first of them was begun
    cdef dict earlier_numbers  # see `ProducerUnplaced.resume`

    # `producer` has the id of a stream, its partition count, and the id of the producer.
    cdef int place_producer(self, tuple producer, list next_numbers) except -1
    # Choose the partition of a message with a number per stream. Returns False if its producer is not placed yet.
    cdef inline bint place_numbered(self, DecodedRequest* request, StreamRoute route) except -1
    cdef inline int send(
        self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited,
    ) except -1
    # Let the leader skip the number of a message that is refused here.
    cdef int skip_number(self, const DecodedRequest* request, CallStream stream, PublishLane lane) except -1
    # Send the messages since the last call. Their results may arrive before this returns.
    cdef int flush(self) except -1

    # Internal to this part:
    cdef inline Part part_for(
        self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited,
    )
    cdef Part begin_part(self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited)

cdef PartHeader part_header(const DecodedRequest* request, PublishCallKind kind, bint is_awaited) noexcept
