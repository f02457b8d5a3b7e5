# Puts the admitted messages of a publish call into the lanes of their partitions.
#
# With PARTITION_BY_KEY, a client numbers its messages per stream, so each partition stores an increasing subsequence.
# It does so under a producer id that is derived from the partition count. After partitions were added, a resent
# message therefore finds its original, wherever its key belongs now (broker/publishing/producers.py).
# PARTITION_SPREAD works the same way, but places a message without a key by its producer and its number.
#
# Uses: bytes, envelope, request, copy_marks, parts, routes, runs, lanes, responses

cdef enum:
    FULL_PART_BYTES = 131072
    DEFAULT_UNACKED = 10000  # as in api.proto
    MAX_PLACED_PRODUCERS = 1024  # that one call remembers
    SPREAD_SINGLY = 1024  # how many of a producer's first messages change the partition one by one
    SPREAD_RUN = 16  # how many consecutive messages share a partition after those


cpdef inline uint64_t stored_producer(
    uint64_t producer, bytes stream_id, uint64_t partitions, uint32_t partition,
) except 0:
    """Return the id under which a partition stores a producer's numbers per stream. This is part of the format.

    It differs for each stream and partition, so that no two sequences of numbers share an id.
    """
    cdef uint64_t stream = 0
    memcpy(&stream, <const char*> stream_id, min(<size_t> len(stream_id), sizeof(stream)))
    return sequence_id(producer, stream, partitions << 32 | partition)


cdef inline void choose_numbered_partition(DecodedRequest* request, bint spreads, uint32_t partitions) noexcept:
    """Choose by the key, or with `spreads` by the number. No release may change this, or resends are stored twice.

    A producer with few messages reaches every partition, and a busy one fills fewer and larger parts.
    """
    cdef uint64_t turn = request.numbered.number
    if not spreads:
        choose_partition(request, partitions)
        return
    if turn > SPREAD_SINGLY:
        turn = SPREAD_SINGLY + (turn - SPREAD_SINGLY) // <uint64_t> SPREAD_RUN
    choose_in_turn(request, (mix_bits(request.numbered.producer) >> 32) + turn, partitions)


cdef inline PartHeader part_header(const DecodedRequest* request, PublishCallKind kind, bint is_awaited) noexcept:
    cdef PartHeader header
    memset(&header, 0, sizeof(header))
    header.producer = request.numbered.producer
    header.key_partitions = request.key_partitions
    header.kind = kind
    header.policy = request.policy
    header.numbering = numbering_of(request)
    header.is_awaited = is_awaited
    return header


cdef inline bint may_continue(Part part, const DecodedRequest* request) noexcept:
    cdef int64_t most = FULL_PART_BYTES
    cdef int numbering = numbering_of(request)
    if part.lane.pacer is not None:
        most = min(most, part.lane.pacer.part_bytes)
    if <int64_t> part.runs.body.length >= most or part.header.policy != request.policy:
        return False
    if numbering == UNNUMBERED:
        return part.header.numbering == (NUMBERED_BY_SERVER if part.lane.is_numbered else UNNUMBERED)
    return part.header.numbering == numbering and part.header.producer == request.numbered.producer


@cython.final
cdef class CallRouting:
    """The messages for lanes that a call has admitted since its last flush."""

    def __init__(self, CallResponses responses, LaneTable lanes):
        self.responses = responses
        self.lanes = lanes
        self.filled = []

    cdef int place_producer(self, tuple producer, list next_numbers) except -1:
        if self.earlier_numbers is None or len(self.earlier_numbers) >= MAX_PLACED_PRODUCERS:
            self.earlier_numbers = {}
        self.earlier_numbers[producer] = next_numbers
        return 0

    cdef inline bint place_numbered(self, DecodedRequest* request, StreamRoute route) except -1:
        cdef ProducerNumber* numbered = &request.numbered
        cdef bint spreads = request.partition == PARTITION_SPREAD and not request.message.key_length
        cdef list earlier
        request.key_partitions = route.partitions
        if route.has_grown:
            earlier = (self.earlier_numbers or {}).get((route.stream_id, route.partitions, numbered.producer))
            if earlier is None:
                return False
            for next_numbers in earlier:
                choose_numbered_partition(request, spreads, len(next_numbers))
                if numbered.number < next_numbers[request.partition]:
                    request.key_partitions = len(next_numbers)
                    break
        choose_numbered_partition(request, spreads, request.key_partitions)
        numbered.producer = stored_producer(
            numbered.producer, route.stream_id, request.key_partitions, request.partition,
        )
        numbered.unacked = max(numbered.unacked, <uint32_t> DEFAULT_UNACKED)
        return True

    cdef inline int send(
        self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited,
    ) except -1:
        cdef Part part = self.part_for(request, stream, lane, is_awaited)
        cdef const ProducerNumber* numbered = &request.numbered
        cdef ProducerNumber own
        cdef SentMessage* message
        cdef size_t size = part.runs.body.length
        if part.header.numbering == NUMBERED_BY_SERVER:
            own = ProducerNumber(
                lane.sender, lane.next_number, min(lane.next_number - part.header.oldest_number, MAX_UNACKED), 0,
            )
            numbered = &own
            lane.next_number += 1
        put_request(
            &part.runs, request, numbered, part.header.numbering != NUMBERED_PER_PARTITION, lane.route, lane.subject,
        )
        size = part.runs.body.length - size
        lane.announce(size)
        message = part.add(request.message.correlation, request.message.correlation_length, size)
        if is_awaited:
            self.responses.expect(message, request.by_key)
        return 0

    cdef int skip_number(self, const DecodedRequest* request, CallStream stream, PublishLane lane) except -1:
        cdef Part part
        if lane.via_nats or request.policy not in (POLICY_LEADER, POLICY_ALL):
            return 0
        part = self.part_for(request, stream, lane, True)
        put_placeholder(&part.runs, &request.numbered)
        part.add(b"", 0, 0)
        return 0

    cdef inline Part part_for(
        self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited,
    ):
        # A part is answered as a whole, but the ack of a single message must not wait for a later batch's timer.
        if lane.filling is not None and may_continue(lane.filling, request):
            if not (self.lanes.batches_linger and self.responses.kind == STREAM_CALL):
                return lane.filling
        return self.begin_part(request, stream, lane, is_awaited)

    cdef Part begin_part(self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited):
        cdef PartHeader header = part_header(request, self.responses.kind, is_awaited)
        cdef bytes inbox = request.inbox[:request.inbox_length] if request.inbox_length else stream.inbox
        if header.numbering == UNNUMBERED and lane.is_numbered:
            header.numbering = NUMBERED_BY_SERVER
            header.producer = lane.sender
        header.inbox_length = request.inbox_length
        if not self.filled:
            self.now = time.monotonic()
        if lane.filling is None:
            self.filled.append(lane)
        lane.filling = lane.new_part(self.responses, &header, inbox, self.now)
        lane.enqueue(lane.filling)
        return lane.filling

    cdef int flush(self) except -1:
        cdef PublishLane lane
        cdef list filled = self.filled
        self.filled = []
        for lane in filled:
            lane.last_bytes = min(lane.filling.runs.body.length, FULL_PART_BYTES // 2u)
            lane.last_count = lane.filling.header.count
            lane.filling = None
        for lane in filled:
            lane.end_filling()
        return 0
