# Puts the admitted messages of a publish call into the lanes of their partitions.
#
# With PARTITION_BY_KEY, a client numbers its messages per stream, so each partition stores an increasing subsequence.
# It does so under a producer id that is derived from the partition count. After partitions were added, a resent
# message therefore finds its original, wherever its key belongs now (broker/publishing/producers.py).
#
# Uses: envelope, request, direct, parts, routes, outgoing, lanes, responses

cdef enum:
    FULL_PART_BYTES = 131072
    DEFAULT_UNACKED = 10000  # as in api.proto
    MAX_PLACED_PRODUCERS = 1024  # that one call remembers


cpdef uint64_t stored_producer(uint64_t producer, bytes stream_id, uint64_t partitions, uint32_t partition) except 0:
    """Return the id under which a partition stores a producer's numbers per stream. This is part of the format.

    It differs for each stream and partition, so that no two sequences of numbers share an id.
    """
    cdef uint64_t stream = 0
    memcpy(&stream, <const char*> stream_id, min(<size_t> len(stream_id), sizeof(stream)))
    return derived_producer(producer, stream, partitions << 32 | partition)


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


cdef inline bint may_continue(Part part, const PartHeader* header) noexcept:
    if part.lane.pacer is not None and <int64_t> part.body.length >= part.lane.pacer.part_bytes:
        return False
    return (
        part.header.producer == header.producer and part.header.policy == header.policy
        and part.header.numbering == header.numbering and part.body.length < FULL_PART_BYTES
    )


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

    cdef bint place_numbered(self, DecodedRequest* request, StreamRoute route) except -1:
        cdef ProducerNumber* numbered = &request.numbered
        cdef list earlier
        request.key_partitions = route.partitions
        if route.has_grown:
            earlier = (self.earlier_numbers or {}).get((route.stream_id, route.partitions, numbered.producer))
            if earlier is None:
                return False
            for next_numbers in earlier:
                choose_partition(request, len(next_numbers))
                if numbered.number < next_numbers[request.partition]:
                    request.key_partitions = len(next_numbers)
                    break
        choose_partition(request, request.key_partitions)
        numbered.producer = stored_producer(
            numbered.producer, route.stream_id, request.key_partitions, request.partition,
        )
        numbered.unacked = max(numbered.unacked, <uint32_t> DEFAULT_UNACKED)
        return True

    cdef int measure(
        self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited,
        EnvelopeLayout* layout,
    ) except -1:
        """Choose the subject and the inbox of a message, and compute its size."""
        layout[0] = EnvelopeLayout(lane.subject, len(lane.subject), stream.inbox, len(stream.inbox), NO_NUMBER, 0, 0)
        # A streaming call has an inbox even with the ack policy NONE, because it reports refusals.
        if request.inbox_length or (is_unary(self.responses.kind) and not is_awaited):
            layout.inbox = request.inbox
            layout.inbox_length = request.inbox_length
            self.responses.has_own_inbox = request.inbox_length > 0
        elif is_awaited:
            layout.number = self.responses.unacked.next_number()
        return measure_envelope(request, stream.route, layout)

    cdef int send(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ) except -1:
        cdef const ProducerNumber* numbered = &request.numbered
        cdef PartEntry entry = PartEntry(
            NO_NUMBER, numbered.number, numbered.unacked, numbered.age, layout.size, request.end - request.start,
        )
        cdef Part part = self.part_for(request, lane, layout, is_awaited)
        if part.header.numbering == NUMBERED_BY_SERVER:
            entry.number = lane.next_number
            entry.age = 0
            lane.next_number += 1
        if is_awaited:
            entry.message = self.responses.unacked.next_number()
            self.responses.unacked.add(request, <void*> part, self.responses.batch)
        lane.announce(entry.length)
        return part.add(&entry, request.start)

    cdef int skip_number(self, const DecodedRequest* request, CallStream stream, PublishLane lane) except -1:
        cdef PartEntry entry = PartEntry(NO_NUMBER, request.numbered.number, request.numbered.unacked, 0, 0, 0)
        cdef EnvelopeLayout layout
        if lane.via_nats or request.policy not in (POLICY_LEADER, POLICY_ALL):
            return 0
        self.measure(request, stream, lane, True, &layout)
        return self.part_for(request, lane, &layout, True).add(&entry, request.start)

    cdef inline Part part_for(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ):
        cdef Part part = lane.filling
        cdef PartHeader header = part_header(request, self.responses.kind, is_awaited)
        if header.numbering == UNNUMBERED and lane.is_numbered:
            header.numbering = NUMBERED_BY_SERVER
            header.producer = lane.sender
        if part is None:
            self.filled.append(lane)
        elif (
            may_continue(part, &header)
            # A part is answered as a whole, but the ack of a single message must not wait for a later batch's timer.
            and not (self.lanes.batches_linger and self.responses.kind == STREAM_CALL)
            and (part.serial == self.lanes.last_serial or not lane.twins)  # or it could overtake a twin's part
        ):
            return part
        part = lane.filling = lane.new_part(self.responses, &header, layout.inbox, layout.inbox_length)
        lane.enqueue(part)
        return part

    cdef int flush(self) except -1:
        cdef PublishLane lane
        cdef list filled = self.filled
        self.filled = []
        for lane in filled:
            lane.filling = None
        for lane in filled:
            lane.end_filling()
        return 0
