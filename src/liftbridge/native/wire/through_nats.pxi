# Publishes the messages that cannot take a lane: those of `PublishToSubject` and of load-balance groups. acks.pxi
# receives their acks.
#
# They are never resent. Those that expect an ack still have parts, so that they are limited and time out alike.
#
# Uses: bytes, request, read_cycle, parts, outgoing, lanes, responses, routing

cdef inline bint goes_through_nats(const DecodedRequest* request, PublishLane lane) noexcept:
    return lane.via_nats and not request.key_partitions  # only a lane can keep the order of numbers that have gaps


@cython.final
cdef class NatsSender:
    """The messages for NATS that a call has admitted since its last flush."""

    def __init__(self, CallResponses responses, SendBuffer upstream):
        self.responses = responses
        self.upstream = upstream
        self.filling = {}

    def __dealloc__(self):
        bytes_free(&self.commands)

    cdef int measure(
        self, const DecodedRequest* request, CallStream stream, PublishLane lane, bint is_awaited,
        EnvelopeLayout* layout,
    ) except -1:
        layout[0] = EnvelopeLayout(lane.subject, len(lane.subject), stream.inbox, len(stream.inbox), NO_NUMBER, 0, 0)
        # A streaming call has an inbox even with the ack policy NONE, because it reports refusals.
        if request.inbox_length or (is_unary(self.responses.kind) and not is_awaited):
            layout.inbox = request.inbox
            layout.inbox_length = request.inbox_length
        elif is_awaited:
            layout.number = self.responses.next_number
        return measure_envelope(request, stream.route, layout)

    cdef int send(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ) except -1:
        cdef PartHeader header
        cdef Part part = self.filling.get(lane)
        put_commands(&self.commands, request, lane.route, layout)
        lane.route.in_nats.add(lane.partition)
        if not is_awaited:
            return 0
        if part is None or part.header.policy != request.policy or part.header.numbering != numbering_of(request):
            header = part_header(request, self.responses.kind, is_awaited)
            part = self.filling[lane] = lane.new_part(self.responses, &header, None, time.monotonic())
        self.responses.in_nats[self.responses.next_number] = part, part.header.count
        part.unacked += 1
        self.responses.expect(
            part.add(request.message.correlation, request.message.correlation_length, layout.size), request.by_key,
        )
        return 0

    cdef int flush(self) except -1:
        self.filling.clear()
        if self.commands.length:
            self.upstream.send(self.commands.data, self.commands.length)
            bytes_clear(&self.commands)
        return 0
