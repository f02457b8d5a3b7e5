# Publishes the messages that cannot take a lane: those of `PublishToSubject` and of load-balance groups. acks.pxi
# receives their acks.
#
# They are never resent. Those that expect an ack still have parts, so that they are limited and time out alike.
#
# Uses: bytes, request, read_cycle, pacing, direct, parts, routes, outgoing, lanes, responses, routing

cdef enum:
    MAX_PACED_RUN_BYTES = 32768  # a call checks the backlog of its stream again after so many


cdef inline bint goes_through_nats(const DecodedRequest* request, PublishLane lane) noexcept:
    return lane.via_nats and not request.key_partitions  # only a lane can keep the order of numbers that have gaps


@cython.final
cdef class NatsSender:
    """The messages for NATS that a call has admitted since its last flush."""

    def __init__(self, CallResponses responses, NatsRepublishQueueBase copies, SendBuffer upstream):
        self.responses = responses
        self.copies = copies
        self.upstream = upstream
        self.filling = {}

    def __dealloc__(self):
        bytes_free(&self.commands)

    cdef inline bint is_paced(self) noexcept:
        return self.copies is not None and self.copies.pacer.is_active

    cdef bint is_behind(self, StreamRoute route) except -1:
        return self.is_paced() and route is not self.route and self.copies.has_backlog(route.paced_as)

    cdef int send(
        self, const DecodedRequest* request, PublishLane lane, const EnvelopeLayout* layout, bint is_awaited,
    ) except -1:
        cdef PartEntry entry = PartEntry(self.responses.unacked.next_number(), 0, 0, 0, layout.size, 0)
        cdef PartHeader header = part_header(request, self.responses.kind, is_awaited)
        cdef Part part = self.filling.get(lane)
        if lane.route is not self.route and self.is_paced():
            self.write_commands()
        self.route = lane.route
        put_commands(&self.commands, request, lane.route, layout)
        if self.commands.length >= MAX_PACED_RUN_BYTES and self.is_paced():
            self.write_commands()
        lane.route.in_nats.add(lane.partition)
        if not is_awaited:
            return 0
        if part is None or not may_continue(part, &header):
            part = self.filling[lane] = lane.new_part(self.responses, &header, NULL, 0)
        self.responses.unacked.add(request, <void*> part, self.responses.batch)
        part.unacked += 1
        return part.add(&entry, request.start)

    cdef int flush(self) except -1:
        self.filling.clear()
        return self.write_commands()

    cdef int write_commands(self) except -1:
        if not self.commands.length:
            return 0
        if self.copies is not None:
            self.copies.send()  # they belong to earlier messages
        if self.is_paced():
            waiting = WaitingCommands(self.upstream, self.commands.data[:self.commands.length])
            self.copies.add_waiting_messages(self.route.paced_as, waiting)
        else:
            self.upstream.send(self.commands.data, self.commands.length)
            if self.copies is not None:
                self.copies.pacer.count_written(self.commands.length)
        bytes_clear(&self.commands)
        self.route = None
        return 0
