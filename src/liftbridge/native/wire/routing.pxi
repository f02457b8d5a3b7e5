# Sends the admitted messages of a publish call on their way: into the lane of their partition, or through NATS.
#
# With PARTITION_BY_KEY, a client numbers its messages per stream, so each partition stores an increasing subsequence.
# It does so under a producer id that is derived from the partition count. After partitions were added, a resent
# message therefore finds its original, wherever its key belongs now (broker/publishing/producers.py).
#
# Uses: bytes, envelope, request, read_cycle, direct, parts, routes, outgoing, lanes, responses

cdef enum:
    FULL_PART_BYTES = 131072
    DEFAULT_UNACKED = 10000  # as in api.proto


cdef inline uint64_t mix_bits(uint64_t value) noexcept:
    """The finalizer of SplitMix64."""
    value = (value ^ (value >> 30)) * 0xBF58476D1CE4E5B9ULL
    value = (value ^ (value >> 27)) * 0x94D049BB133111EBULL
    return value ^ (value >> 31)


cpdef uint64_t stored_producer(uint64_t producer, bytes stream_id, uint64_t partitions, uint32_t partition) except 0:
    """Return the id under which a partition stores a producer's numbers per stream. This is part of the format.

    It differs for each stream and partition, because another stream may record the copies of several.
    """
    cdef uint64_t stream = 0
    memcpy(&stream, <const char*> stream_id, min(<size_t> len(stream_id), sizeof(stream)))
    return mix_bits(producer ^ stream ^ mix_bits(partitions << 32 | partition)) or 1


cdef inline bint goes_through_nats(const DecodedRequest* request, PublishLane lane) noexcept:
    # Only a lane can keep the order of numbers that have gaps.
    return request.inbox_length or (lane.via_nats and not request.key_partitions)


@cython.final
cdef class CallRouting:
    """The messages that a call has admitted since its last flush. `upstream` is the connection to NATS."""

    def __init__(self, CallResponses responses, LaneTable lanes, NatsRepublishBuffer copies, SendBuffer upstream):
        self.responses = responses
        self.lanes = lanes
        self.copies = copies
        self.upstream = upstream
        self.filled = []

    def __dealloc__(self):
        bytes_free(&self.publishes)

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
        elif is_awaited:
            layout.number = self.responses.unacked.next_number()
        return measure_envelope(request, stream.route, layout)

    cdef int send(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ) except -1:
        cdef const ProducerNumber* numbered = &request.numbered
        cdef PartEntry entry = PartEntry(NO_NUMBER, numbered.number, numbered.unacked, numbered.age, layout.size, 0)
        cdef Part part
        if not is_awaited and self.responses.batch is not None:
            self.responses.batch.unanswered -= 1
        if goes_through_nats(request, lane):
            put_commands(&self.publishes, request, lane.route, layout)
            lane.route.in_nats.add(lane.partition)
            if not is_awaited:
                return 0
        else:
            entry.length = request.end - request.start
        part = self.part_for(request, lane, layout, is_awaited)
        if part.header.numbering == NUMBERED_BY_SERVER:
            entry.number = lane.next_number
            entry.age = 0
            lane.next_number += 1
        if is_awaited:
            entry.message = self.responses.unacked.next_number()
            self.responses.unacked.add(request, <void*> part, self.responses.batch)
            part.unacked += 1
        return part.add(&entry, request.start)

    cdef int skip_number(self, const DecodedRequest* request, CallStream stream, PublishLane lane) except -1:
        cdef PartEntry entry = PartEntry(NO_NUMBER, request.numbered.number, request.numbered.unacked, 0, 0, 0)
        cdef EnvelopeLayout layout
        if goes_through_nats(request, lane) or request.policy not in (POLICY_LEADER, POLICY_ALL):
            return 0
        self.measure(request, stream, lane, True, &layout)
        return self.part_for(request, lane, &layout, True).add(&entry, request.start)

    cdef inline Part part_for(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ):
        cdef Part part = lane.filling
        cdef bint via_nats = goes_through_nats(request, lane)
        cdef uint64_t producer = request.numbered.producer
        cdef int numbering = numbering_of(request)
        cdef PartHeader header
        if numbering == UNNUMBERED and lane.is_numbered and not via_nats:
            numbering = NUMBERED_BY_SERVER
            producer = lane.sender
        if part is None:
            self.filled.append(lane)
        elif (
            part.header.producer == producer and part.header.policy == request.policy and part.via_nats == via_nats
            and part.header.numbering == numbering and part.body.length < FULL_PART_BYTES
            # A part is answered as a whole, but the ack of a single message must not wait for a later batch's timer.
            and not (self.lanes.batches_linger and self.responses.kind == STREAM_CALL)
        ):
            return part
        memset(&header, 0, sizeof(header))
        header.producer = producer
        header.key_partitions = request.key_partitions
        header.kind = self.responses.kind
        header.policy = request.policy
        header.numbering = numbering
        header.is_awaited = is_awaited
        lane.filling = lane.new_part(self.responses, &header, layout.inbox[:layout.inbox_length], via_nats)
        return lane.filling

    cdef int flush(self) except -1:
        cdef PublishLane lane
        cdef list filled = self.filled
        self.filled = []
        for lane in filled:
            lane.filling = None
        if self.publishes.length:
            if self.copies is not None:
                self.copies.send()  # they belong to earlier messages
            self.upstream.send(self.publishes.data, self.publishes.length)
            bytes_clear(&self.publishes)
        for lane in filled:
            lane.send_queued()
        return 0
