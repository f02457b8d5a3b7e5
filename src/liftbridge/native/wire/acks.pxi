# Routes the acks of messages that went through NATS to their publish calls, and fails those whose acks cannot come.
#
# Uses: bytes, envelope, reasons, request, read_cycle, nats, ack_queue, parts, ack_decoding, routes, lanes,
# responses, publish

cdef packed struct ReceivedAck:  # followed by the serialized Ack
    uint64_t call, stream, message
    size_t length

cdef bytes ACK_MISSING = with_unknown_outcome(temporary_error("the leader has sent no ack"))


cdef class AckRouter(LocalAckSink):
    """The open publish calls of a server, and the sink for their acks.

    Message M of call C to its stream S has the inbox `<prefix>.C.S-M`, so one wildcard subscription is enough for all
    calls. Several streams may record a subject, but only the ack of stream S or its load-balance group counts. Unlike
    other sinks, the router is its own `owner`.
    """

    cdef readonly LaneTable lanes
    cdef dict calls  # by number
    cdef uint64_t last_call
    cdef ByteBuffer received
    cdef readonly uint64_t acks_received
    cdef readonly uint64_t acks_late  # acks for a call that has ended
    cdef readonly uint64_t acks_malformed  # not an ack envelope

    def __init__(self, bytes prefix):
        self.owner = <SinkOwner> self
        self.inboxes = prefix + b"."
        self.lanes = LaneTable()
        self.calls = {}

    def __dealloc__(self):
        bytes_free(&self.received)

    def open(
        self, CallOwner owner, RouteTable table, SendBuffer upstream, PublishCallKind kind=STREAM_CALL,
    ) -> PublishCall:
        """Return a new call with its own inbox. The caller must `close` it."""
        self.last_call += 1
        responses = CallResponses(owner, kind, b"%s%d" % (self.inboxes, self.last_call))
        call = self.calls[self.last_call] = PublishCall(self.last_call, responses, table, self.lanes, upstream)
        return call

    def close(self, PublishCall call not None) -> None:
        """End a call. Later acks for it are counted and ignored."""
        del self.calls[call.number]
        call.responses.close()
        if call.subject_stream is not None:
            call.subject_stream.route.lanes[0] = None  # breaks a reference cycle

    def __len__(self):
        return len(self.calls)

    # -- acks

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        cdef const uint8_t* ack = envelope_payload(payload, payload_length, TYPE_ACK)
        cdef ReceivedAck received
        self.acks_received += 1
        received.message = cut_number(subject, &subject_length, c'-')
        received.stream = cut_number(subject, &subject_length, c'.')
        received.call = cut_number(subject, &subject_length, c'.')
        if ack == NULL or received.call == NO_NUMBER:
            self.acks_malformed += 1
            return 0
        received.length = payload_length - (ack - payload)
        if bytes_reserve(&self.received, sizeof(received) + received.length) < 0:
            return out_of_memory()
        put(&self.received, &received, sizeof(received))
        put(&self.received, ack, received.length)
        return 0

    cpdef on_messages(self):
        """Handle the acks that have arrived since the last invocation."""
        if not self.received.length:
            return
        cdef bytes data = bytes_take(&self.received)
        cdef const uint8_t* p = data
        cdef const ReceivedAck* received
        cdef DecodedAck ack
        cdef PublishCall call
        cdef dict answered = {}
        while p < <const uint8_t*> data + len(data):
            received = <const ReceivedAck*> p
            p += sizeof(ReceivedAck) + received.length
            if (call := self.calls.get(received.call)) is None:
                self.acks_late += 1
            elif decode_ack(<const uint8_t*> (received + 1), received.length, &ack) < 0:
                self.acks_malformed += 1
            else:
                add_ack(call, &ack, received.stream, received.message)
                answered[call] = None
        for call in answered:
            call.responses.on_finished()

    def deliver(self, PublishCall call not None, bytes envelope) -> None:
        """Handle a NATS message on the ack inbox that the client of a unary call has chosen."""
        cdef const uint8_t* p = envelope
        cdef const uint8_t* data = envelope_payload(p, len(envelope), TYPE_ACK)
        cdef DecodedAck ack
        if data != NULL and decode_ack(data, len(envelope) - (data - p), &ack) == 0:
            add_ack(call, &ack, 0, 0)
            call.responses.on_finished()
        else:
            text = "the message that arrived on the ackInbox is not an ack"
            fail_messages(list(call.responses.in_nats.values()), "INTERNAL", text)

    # -- messages whose acks will not come

    cdef list in_nats(self, size_t above=0, bytes subject=None):
        """Return the part and the index of each unacked message above this size, and with this subject."""
        cdef Part part
        cdef uint32_t index
        cdef list unacked = []
        for part in self.lanes.parts:
            if part.state == IN_NATS and (subject is None or subject == part.lane.subject):
                for index in range(part.header.count):
                    if part.message(index).waits and part.message(index).size > above:
                        unacked.append((part, index))
        return unacked

    def lose(self, str cause) -> None:
        """Report an unknown outcome for all messages in NATS, because the connection for their acks was lost."""
        cdef Part part
        messages = self.in_nats()
        for part, _ in messages:
            (<CallResponses> part.owner).lost = True
        fail_messages(messages, "OUTCOME_UNKNOWN", f"{cause}: the message may have been stored or not")

    def refuse_larger(self, size_t limit, str cause, str behind) -> None:
        """Fail the unacked messages larger than `limit`, after NATS closed the connection over an oversized one.

        If there is exactly one such message, the later messages of its call fail with the cause `behind`. If there are
        several, NATS may have accepted some of them, so their outcome is unknown.
        """
        cdef Part part
        larger = self.in_nats(limit)
        if len(larger) != 1:
            fail_messages(larger, "OUTCOME_UNKNOWN", text_with_advice("OUTCOME_UNKNOWN", cause).decode())
            return
        part, index = larger[0]
        number = part.message(index).number
        later = [place for other, place in (<CallResponses> part.owner).in_nats.items() if other > number]
        fail_messages(larger, "MESSAGE_TOO_LARGE", cause)
        fail_messages(later, "PUBLISH_AGAIN", text_with_advice("PUBLISH_AGAIN", behind).decode())

    def refuse_subject(self, bytes subject, str cause) -> None:
        """Fail the unacked messages to a subject that NATS has refused. If the stream has acked any message since the
        last refusal, NATS may have accepted some of the failed ones too, so their outcome is unknown."""
        cdef Part part
        cdef StreamRoute route
        cdef dict by_route = {}
        for part, index in self.in_nats(0, subject):
            (<list> by_route.setdefault(part.lane.route, [])).append((part, index))
        for route, messages in by_route.items():
            # With `nats-plain`, NATS may have refused only the plain copy, so the message may be stored.
            reason = "OUTCOME_UNKNOWN" if route.acked or route.marks is not None else "INTERNAL"
            route.acked = False
            fail_messages(messages, reason, text_with_advice(reason, cause).decode())


cdef int fail_messages(list messages, str reason, str text) except -1:
    cdef bytes error = encode_error(ERROR_INTERNAL, reason.encode(), text.encode())
    cdef Part part
    cdef dict owners = {}
    for part, index in messages:
        (<CallResponses> part.owner).fail(part, part.message(index), error)
        owners[part.owner] = None
    for owner in owners:
        (<CallResponses> owner).on_finished()
    return 0


cdef int add_ack(PublishCall call, const DecodedAck* ack, uint64_t stream, uint64_t number) except -1:
    cdef CallResponses responses = call.responses
    cdef SentMessage* message
    cdef OutcomeRange outcome = OutcomeRange(ack.offset, ack.reception, 1, 0, ack.duplicate)
    cdef StreamRoute route
    cdef Part part
    if stream >= <uint64_t> len(responses.numbered_streams):
        return 0
    route = (<CallStream> responses.numbered_streams[stream]).route
    if not is_from_destination(call, route, ack):
        return 0
    route.acked = True
    if number == NO_NUMBER and ack.error != ACK_OK and not is_unary(responses.kind):
        return responses.report(ack.correlation.data, ack.correlation.length, error_in(ack))
    if number not in responses.in_nats:
        return 0
    part, index = responses.in_nats[number]
    message = part.message(index)
    part.lane.table.shares.record_answer(part.share, part.cost // part.header.count)
    # `PublishToSubject` returns a negative ack as it is.
    if ack.error == ACK_OK or not route.name:
        return responses.acknowledge(part, message, ack.data, ack.length, &outcome)
    if message.batch != NULL and ack.reason.data[:ack.reason.length] == b"EARLIER_MESSAGES_MISSING":
        give_up_before(responses, message)
    return responses.fail(part, message, error_in(ack))


cdef bint is_from_destination(PublishCall call, StreamRoute route, const DecodedAck* ack) except -1:
    cdef StreamRoute other
    if not route.name or bytes_equal(ack.stream.data, ack.stream.length, <const char*> route.name, len(route.name)):
        return True
    other = call.table.routes.get(ack.stream.data[:min(ack.stream.length, <size_t> MAX_INBOX)])
    return other is not None and route.group != "" and other.group == route.group


cdef int give_up_before(CallResponses responses, const SentMessage* refused) except -1:
    """Stop waiting for the earlier messages of a batch, because the leader has missed the one before `refused`."""
    cdef uint64_t number
    cdef Part part
    if not refused.index or refused.number - 1 not in responses.in_nats:
        return 0
    for number in range(refused.number - min(refused.number, refused.index), refused.number):
        part, index = responses.in_nats.get(number, (None, 0))
        if part is not None and part.message(index).batch == refused.batch:
            responses.fail(part, part.message(index), ACK_MISSING)
    return 0


cdef uint64_t cut_number(const uint8_t* p, size_t* length, uint8_t separator) noexcept nogil:
    """Remove a separator and a number from the end, and return the number, or NO_NUMBER if there is none."""
    cdef size_t start = length[0]
    cdef uint64_t number = 0
    while start > 0 and c'0' <= p[start - 1] <= c'9':
        start -= 1
    if start == 0 or p[start - 1] != separator or get_decimal(p + start, length[0] - start, &number) < 0:
        return NO_NUMBER
    length[0] = start - 1
    return number
