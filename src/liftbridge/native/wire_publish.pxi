# Converts publish requests to NATS messages, and acks to responses. Included by _wire.pyx.

cdef enum:
    # PublishAsyncError.Code
    ERROR_UNKNOWN = 0
    ERROR_BAD_REQUEST = 1
    ERROR_NOT_FOUND = 2
    ERROR_INTERNAL = 3
    ERROR_READONLY = 4
    ERROR_INCORRECT_OFFSET = 5
    ERROR_ENCRYPTION = 6
    ERROR_PERMISSION_DENIED = 7
    # How many routes and permissions a call keeps.
    MAX_KNOWN = 1024
    # Space for a PUB command without subject, and for tags and lengths of the fields in an envelope.
    PUB_OVERHEAD = 160
    # The maximum number of outstanding messages, and of unread bytes of answers, in an asynchronous call.
    MOST_OUTSTANDING = 65536
    MOST_ANSWERS = 4194304

MAX_OUTSTANDING = MOST_OUTSTANDING
MAX_ANSWERS = MOST_ANSWERS

cdef enum:
    # Of a partition, in StreamRoute.flags.
    ROUTE_READONLY = 1
    ROUTE_WAITING = 2


cdef class StreamRoute:
    """The route of publishes to a stream.

    `subject` is the base subject. The subject of partition N > 0 is `subject.N`. With `check_offsets`, the stream has
    optimistic concurrency control, and a publish has to request an ack. A partition may be readonly. It may also be
    paused or still opening: then a message would be lost, and the publisher has to wait. An `internal` stream only
    accepts messages of the servers, which do not use this route. `acked` says whether a message was acked since NATS
    last refused one. `sinks` has those of the partitions that this server leads, which may take messages directly.
    With `plain`, NATS subscribers get plain copies, and the envelopes go to private subjects.
    """

    cdef readonly bytes name
    cdef readonly bytes subject
    cdef readonly int partitions
    cdef readonly bint check_offsets
    cdef readonly bint internal
    cdef readonly dict sinks
    cdef readonly PlainRoute plain
    cdef bint acked
    cdef uint8_t* flags  # of each partition; NULL as long as none has any

    def __init__(
        self, bytes name, bytes subject, int partitions, bint check_offsets, bint internal=False, PlainRoute plain=None,
    ):
        self.plain = plain
        self.name = name
        self.subject = subject
        self.partitions = partitions
        self.check_offsets = check_offsets
        self.internal = internal
        self.sinks = {}

    def __dealloc__(self):
        free(self.flags)

    cpdef int partition_of(self, bytes subject) except -2:
        """Return the partition with this subject, or -1."""
        cdef const uint8_t* p = <const uint8_t*> PyBytes_AS_STRING(subject)
        cdef size_t length = len(self.subject)
        cdef uint64_t number = 0
        if not subject.startswith(self.subject):
            return -1
        if <size_t> len(subject) == length:
            return 0
        if p[length] != 46 or p[length + 1] == 48:
            return -1
        if get_decimal(p + length + 1, len(subject) - length - 1, &number) < 0:
            return -1
        if number >= <uint64_t> self.partitions:
            return -1
        return <int> number

    def mark(self, int partition, *, bint readonly, bint waiting) -> None:
        """Change the state of a partition, also for calls that already know the route."""
        if not 0 <= partition < self.partitions:
            raise IndexError(f"{self.name!r} has {self.partitions} partitions, not {partition}")
        if self.flags == NULL:
            if not readonly and not waiting:
                return
            self.flags = <uint8_t*> calloc(self.partitions, 1)
            if self.flags == NULL:
                raise MemoryError
        self.flags[partition] = (ROUTE_READONLY if readonly else 0) | (ROUTE_WAITING if waiting else 0)


cdef class RouteTable:
    """The routes of all streams by name. Calls keep the route that they used last, until `version` changes.

    `copies` has the copies of messages that were stored directly. They leave before later messages.
    `retentions` returns for the name of a stream how long it keeps messages, in ns. Without it, that is for ever.
    """

    cdef public object retentions
    cdef dict routes
    cdef CopyQueue copies
    cdef readonly uint64_t version

    def __init__(self, CopyQueue copies=None):
        self.routes = {}
        self.copies = copies
        self.version = 1

    def put(self, StreamRoute route) -> None:
        """Add or replace the route of a stream."""
        cdef StreamRoute before = self.routes.get(route.name)
        if before is not None:
            route.acked = before.acked
            route.sinks = before.sinks
        self.routes[route.name] = route
        self.version += 1

    def remove(self, bytes name) -> None:
        """Remove the route of a stream."""
        self.routes.pop(name, None)
        self.version += 1

    def get(self, bytes name):
        """Return the route of a stream, or None."""
        return self.routes.get(name)

    def touch(self) -> None:
        """Let every call request its routes and permissions again."""
        self.version += 1


cdef struct Request:
    const uint8_t* key
    size_t key_length
    const uint8_t* value
    size_t value_length
    const uint8_t* stream
    size_t stream_length
    const uint8_t* correlation
    size_t correlation_length
    int64_t partition
    int64_t policy
    int64_t expected_offset
    size_t headers_size        # all entries with tags and lengths
    bint has_inbox             # the request names an ack inbox, which only unary calls use
    Numbered numbered


cdef int decode_request(const uint8_t* p, const uint8_t* end, Request* request) noexcept nogil:
    """Decode a `PublishRequest`. Returns -1 if it is invalid."""
    cdef Field field
    request.key = request.value = request.stream = request.correlation = p
    request.key_length = request.value_length = request.stream_length = request.correlation_length = 0
    request.partition = request.policy = request.expected_offset = 0
    request.headers_size = 0
    request.has_inbox = False
    memset(&request.numbered, 0, sizeof(Numbered))
    while p < end:
        p = get_field(p, end, &field)
        if p == NULL:
            return -1
        if field.wire == 2:
            if field.number == 1:
                request.key = field.data
                request.key_length = field.length
            elif field.number == 2:
                request.value = field.data
                request.value_length = field.length
            elif field.number == 5:
                if not is_header_entry(field.data, field.length):
                    return -1
                request.headers_size += 1 + varint_size(field.length) + field.length
            elif field.number == 3 or field.number == 6 or field.number == 7:
                if not is_utf8(field.data, field.length):
                    return -1
                if field.number == 3:
                    request.stream = field.data
                    request.stream_length = field.length
                elif field.number == 7:
                    request.correlation = field.data
                    request.correlation_length = field.length
                else:
                    request.has_inbox = field.length > 0
        elif field.wire == 0:
            if field.number == 4:
                # Protobuf uses the low 32 bits of an int32.
                request.partition = <int> <uint32_t> field.value
            elif field.number == 8:
                request.policy = <int> <uint32_t> field.value
            elif field.number == 9:
                request.expected_offset = <int64_t> field.value
        elif field.number >= PRODUCER_FIELD:
            get_numbered(&field, &request.numbered)
    return 0


cdef uint64_t NO_NUMBER = 0xFFFFFFFFFFFFFFFF

cdef struct Place:
    size_t stream  # its number in the call
    int partition

cdef struct Name:
    const uint8_t* data
    size_t length


cdef class PublishCall(Intake):
    """The messages of one gRPC publish call. Converts requests to NATS messages, and acks to responses.

    `inbox` receives the acks of this call. `slot` and `generation` in it identify the call for `AckRouter`. Several
    streams may store the same subject, and each sends an ack. So the call numbers its streams. A message to stream N >
    0 has the inbox `<inbox>-N`, and only acks of that stream count. `acks_of_others` is the number of other acks, and
    `other` is the stream that sent the first one. Without streams, every ack counts. A call with many messages also
    numbers these, in `<inbox>-N-M`, and answers each once.

    A message whose partition has an open `DirectPath` goes to its sink instead, and `store` has it appended.

    `upstream` is the connection to NATS. While it is closed, requests are answered with an error. `outstanding` is the
    number of messages that wait for an ack.

    As an `Intake`, it publishes requests without waiting, within the limits for outstanding messages. The answers go to
    `outlet`, the `CallStream` of the call, if it is set and has space, and if nobody has set `awaited`. Otherwise
    `answered` calls the owner.

    `permit` gets the name of a stream, and returns None if this call may publish to it, or the text of the refusal. It
    is called once per stream and version of the routes. `denied` counts the refused messages.

    With `first_only`, the call has one message. `failure` is the reason if it gets no ack, or None. `refused` says
    whether NATS has refused it.

    `waits_for` is the stream and the partition of the request at which `feed` has stopped, because the partition is not
    ready. Otherwise None. `too_large` says whether it has stopped at a message that is too large for NATS. With
    `limit_checked`, it refuses such messages.
    """

    cdef RouteTable table
    cdef StreamRoute route
    cdef uint64_t route_version
    cdef readonly bytes inbox
    cdef readonly uint64_t slot
    cdef readonly uint64_t generation
    cdef readonly Outgoing upstream
    cdef public CallStream outlet
    cdef public bint awaited
    cdef Bytes publishes
    cdef Bytes answers
    cdef Unacked unacked  # None with `first_only`
    cdef uint64_t given_up  # all messages below this number were answered
    cdef bint waits       # for the only ack, with `first_only`
    cdef readonly str failure
    cdef readonly bint refused
    cdef public object owner
    cdef readonly object waits_for
    cdef readonly bint too_large
    cdef public bint limit_checked
    cdef bint touched
    cdef bint first_only
    cdef bint negative  # the first ack, with `first_only`
    cdef bint silent    # whether to publish without an inbox
    cdef public object permit
    cdef readonly uint64_t denied
    cdef dict streams   # the numbers of the streams by name
    cdef Name* names    # their names by number; the keys of `streams` own the bytes
    cdef size_t count
    cdef size_t capacity
    cdef bytes stream   # of the last message
    cdef size_t number  # of that stream
    cdef StreamRoute sent
    cdef bytes subject  # of the only message, with `first_only`; None for that of `partition` of `sent`
    cdef int partition
    cdef size_t size
    cdef bytes reply    # the inbox for its acks
    cdef readonly uint64_t acks_of_others
    cdef Bytes other_name
    cdef bytes refusal  # why the last request was not permitted
    cdef dict known     # with `permit`: a route, None without a stream, or the text of a refusal
    cdef list filled    # the sinks that have messages for `store`, or None
    cdef int64_t now    # ns, while there are such sinks
    cdef bint full      # whether one of them has a full batch

    def __cinit__(self):
        bytes_init(&self.publishes)
        bytes_init(&self.answers)
        bytes_init(&self.other_name)

    def __init__(
        self, owner, RouteTable table, bytes inbox, uint64_t slot, uint64_t generation, Outgoing upstream not None,
        bint first_only=False,
    ):
        self.owner = owner
        self.table = table
        self.inbox = inbox
        self.slot = slot
        self.generation = generation
        self.upstream = upstream
        self.first_only = first_only
        self.unacked = None if first_only else Unacked()
        self.known = {}
        self.streams = {}
        self.reply = inbox

    def __dealloc__(self):
        bytes_free(&self.publishes)
        bytes_free(&self.answers)
        bytes_free(&self.other_name)
        free(self.names)

    @property
    def other(self) -> bytes:
        """The first stream whose ack did not count, or b""."""
        return PyBytes_FromStringAndSize(<char*> self.other_name.data, self.other_name.length)

    def expect(self, bytes stream) -> bytes:
        """Return the inbox for a message that only this stream may ack."""
        cdef Name* grown
        cdef size_t number, capacity
        cdef object known = self.streams.get(stream)
        if known is not None:
            number = known
        else:
            number = self.count
            if number == self.capacity:
                capacity = 8 * self.capacity if self.capacity else 1
                grown = <Name*> realloc(self.names, capacity * sizeof(Name))
                if grown == NULL:
                    raise MemoryError
                self.names = grown
                self.capacity = capacity
            self.streams[stream] = number
            self.names[number].data = <const uint8_t*> PyBytes_AS_STRING(stream)
            self.names[number].length = len(stream)
            self.count += 1
        self.stream = stream
        self.number = number
        self.reply = b"%s-%d" % (self.inbox, number) if number or self.unacked is not None else self.inbox
        return self.reply

    @property
    def outstanding(self) -> int:
        """The number of messages that wait for an ack."""
        return self.waits if self.unacked is None else self.unacked.waiting

    @property
    def answers_size(self) -> int:
        """The number of bytes of responses that were not sent yet."""
        return self.answers.length

    def feed(self, frames, str failure=None) -> int:
        """Publish whole gRPC messages with publish requests. Returns how many bytes were used.

        Stops before a request whose partition is not ready, and sets `waits_for`. If `failure` is given, waiting for
        the first one has failed, and it is answered with this error.

        Stops also before a message that is too large for NATS, unless its limit was just checked, and before an invalid
        request. Raises ValueError if that is the first one.
        """
        cdef Py_buffer view
        cdef size_t taken
        cdef const char* problem = NULL
        PyObject_GetBuffer(frames, &view, PyBUF_SIMPLE)
        try:
            taken = self.take(
                <const uint8_t*> view.buf, view.len, failure.encode() if failure is not None else None, &problem,
            )
        finally:
            PyBuffer_Release(&view)
            self.store()
        if problem != NULL and taken == 0:
            raise ValueError(problem.decode())
        return taken

    cdef Py_ssize_t take(self, const uint8_t* data, size_t size, bytes failure, const char** problem) except -1:
        """The work of `feed`. `problem` is set to what is wrong with the request at which it has stopped."""
        cdef const uint8_t* p = data
        cdef const uint8_t* end = data + size
        cdef size_t length
        cdef Request request
        self.waits_for = None
        self.too_large = False
        while p < end:
            length = message_length(p) if end - p >= GRPC_PREFIX else 0
            if end - p < GRPC_PREFIX or p[0] != 0 or <size_t> (end - p) < GRPC_PREFIX + length:
                problem[0] = "a gRPC message is compressed or cut off"
                break
            if decode_request(p + GRPC_PREFIX, p + GRPC_PREFIX + length, &request) < 0:
                problem[0] = "not a PublishRequest"
                break
            if self.publish(&request, p + GRPC_PREFIX, p + GRPC_PREFIX + length, failure):
                break
            failure = None
            p += GRPC_PREFIX + length
        return p - data

    cdef Py_ssize_t take_in(self, const uint8_t* data, size_t size) except -1:
        cdef size_t taken
        cdef const char* problem = NULL
        if (
            not self.upstream.has_room() or self.unacked.waiting > MOST_OUTSTANDING
            or self.answers.length > MOST_ANSWERS
        ):
            return 0
        try:
            taken = self.take(data, size, None, &problem)
        finally:
            self.store()
        if self.publishes.length:
            self.send_copies()
            self.upstream.send(self.publishes.data, self.publishes.length)
            bytes_clear(&self.publishes)
        if self.answers.length:
            self.tell()
        return taken

    cpdef int store(self) except -1:
        """Have the messages appended that were added to sinks. Their acks may arrive before this returns.

        The messages of all calls in a turn share a batch. Only a unary call that comes first has its own, because an
        answer during its read saves it a stream.
        """
        cdef Turn turn
        cdef bint at_once
        cdef PartitionSink sink
        cdef list filled = self.filled
        if filled is None:
            return 0
        self.filled = None
        for sink in filled:
            sink.path.admitted = False
        self.table.copies.send_soon()
        turn = self.table.copies.turn
        at_once = self.full or not turn.is_open or (self.first_only and not turn.stored)
        self.full, turn.stored = False, turn.is_open
        for sink in filled:
            if at_once:
                sink.owner.on_messages()
            else:
                turn.last[sink.owner.on_messages] = None
        return 0

    cdef int send_copies(self) except -1:
        return 0 if self.table.copies is None else self.table.copies.send()

    cdef int tell(self) except -1:
        """There are responses to send."""
        if (
            not self.awaited and self.outlet is not None
            and self.outlet.put_at_once(self.answers.data, self.answers.length)
        ):
            bytes_clear(&self.answers)
        else:
            self.owner.answered()
        return 0

    def begin(self, bytes data, bint wait=True) -> bool:
        """Publish the only request of a unary call, a serialized PublishRequest. Returns False without any effect if it
        is not possible immediately, or if the request names its own inbox.

        If the request needs no ack, or if nobody would `wait` for it, it is published without an inbox, and nothing is
        `outstanding`. `store` has to follow.
        """
        cdef Request request
        cdef const uint8_t* p = <const uint8_t*> PyBytes_AS_STRING(data)
        cdef const uint8_t* end = p + len(data)
        if decode_request(p, end, &request) < 0 or request.has_inbox:
            return False
        self.silent = not wait or request.policy == POLICY_NONE
        if self.publish(&request, p, end, None) or self.answers.length:
            self.answers.length = 0
            self.waits_for = None
            return False
        return True

    cdef StreamRoute find(self, Request* request):
        cdef StreamRoute route = self.route
        if route is not None and self.route_version == self.table.version \
                and request.stream_length == <size_t> len(route.name) \
                and memcmp(request.stream, PyBytes_AS_STRING(route.name), request.stream_length) == 0:
            return route
        if self.permit is not None:
            return self.find_permitted(request)
        self.route = self.table.routes.get(
            PyBytes_FromStringAndSize(<char*> request.stream, request.stream_length)
        )
        self.route_version = self.table.version
        return self.route

    cdef StreamRoute find_permitted(self, Request* request):
        """Return the route of the requested stream. None with `refusal` set if the call may not publish to it."""
        cdef bytes name = PyBytes_FromStringAndSize(<char*> request.stream, request.stream_length)
        cdef object found
        if self.route_version != self.table.version or len(self.known) >= MAX_KNOWN:
            self.known.clear()
            self.route_version = self.table.version
        if name in self.known:
            found = self.known[name]
        else:
            # Check the permission first. Otherwise clients without it could find out whether the stream exists.
            found = self.permit(name)
            if found is None:
                found = self.table.routes.get(name)
            if len(name) <= MAX_INBOX:
                self.known[name] = found
        self.route = None
        self.refusal = None
        if isinstance(found, StreamRoute):
            self.route = found
        elif found is not None:
            self.refusal = found
        return self.route

    cdef int publish(self, Request* request, const uint8_t* p, const uint8_t* end, bytes failure) except -1:
        """Publish a request, or answer it with an error. Returns 1 to stop before it."""
        cdef StreamRoute route = self.find(request)
        cdef uint8_t flags
        cdef Delay delay
        if route is None:
            if self.refusal is not None:
                self.denied += 1
                return self.answer_error(request, ERROR_PERMISSION_DENIED, self.refusal)
            return self.answer_error(request, ERROR_NOT_FOUND, b"no such stream")
        if route.internal:
            return self.answer_error(request, ERROR_PERMISSION_DENIED, b"only servers publish to this stream")
        if request.partition < 0 or request.partition >= route.partitions:
            return self.answer_error(request, ERROR_NOT_FOUND, b"no such partition")
        flags = route.flags[request.partition] if route.flags != NULL else 0
        if flags & ROUTE_READONLY:
            return self.answer_error(request, ERROR_READONLY, b"the partition is readonly")
        if route.check_offsets and request.policy == POLICY_NONE:
            return self.answer_error(
                request, ERROR_BAD_REQUEST, b"stream with concurrency control must have AckPolicy set"
            )
        if request.policy < POLICY_LEADER or request.policy > POLICY_NONE:
            return self.answer_error(request, ERROR_BAD_REQUEST, b"unknown ack policy; it is LEADER, ALL or NONE")
        if request.headers_size:
            delay = find_delay(p, end, 5, 0)
            if delay.delay:
                retention = 0 if self.table.retentions is None else self.table.retentions[route.name]
                refusal = refusal_of_delay(delay, route.name, retention)
                if refusal is not None:
                    return self.answer_error(request, ERROR_BAD_REQUEST, refusal)
        if not self.upstream.is_open:
            return self.answer_error(
                request, ERROR_INTERNAL, self.upstream.closed_reason or b"the server has no connection to NATS",
            )
        if flags & ROUTE_WAITING:
            if failure is not None:
                return self.answer_error(request, ERROR_INTERNAL, failure)
            self.waits_for = (route.name, <int> request.partition)
            return 1
        return self.encode(request, route, p, end)

    cdef int encode(self, Request* request, StreamRoute route, const uint8_t* p, const uint8_t* end) except -1:
        """Append a PUB command with the request as a publish envelope, to the messages for NATS or to the copies.
        Returns 1 to stop before it."""
        cdef PartitionSink sink = route.sinks.get(request.partition) if route.sinks else None
        cdef bint direct
        cdef size_t start, payload
        cdef Bytes* b = &self.publishes
        cdef const uint8_t* subject = <const uint8_t*> PyBytes_AS_STRING(route.subject)
        cdef size_t subject_length = len(route.subject)
        cdef size_t suffix = decimal_size(request.partition) + 1 if request.partition else 0
        cdef size_t inbox_length, number_length = 0
        cdef uint64_t number = 0
        cdef bint waits = not self.silent and (request.policy == POLICY_LEADER or request.policy == POLICY_ALL)
        cdef size_t full_subject = subject_length + suffix
        cdef size_t length
        cdef Field field
        cdef PlainMessage plain
        cdef Py_ssize_t block_size = 0
        if self.stream is not route.name and not self.silent:
            self.expect(route.name)
        inbox_length = 0 if self.silent else len(self.reply)
        if self.unacked is not None and waits:  # later ones may be refused, and are answered then
            number = self.unacked.following()
            number_length = decimal_size(number) + 1
            inbox_length += number_length
        length = (
            ENVELOPE_HEADER + number_size(<uint64_t> request.expected_offset) + field_size(request.key_length)
            + field_size(request.value_length) + field_size(request.stream_length) + field_size(full_subject)
            + request.headers_size + field_size(inbox_length) + field_size(request.correlation_length)
            + number_size(<uint64_t> request.policy) + numbered_size(&request.numbered)
        )
        if route.plain is not None:
            plain = PlainMessage(p, end, 5, request.value, request.value_length)
            block_size = plain_block_size(&plain, PLAIN_MARK)
            if block_size < 0:
                return self.answer_error(request, ERROR_BAD_REQUEST, UNFIT_HEADER)
        if max(length, block_size + request.value_length) > self.upstream.max_message:
            if not self.limit_checked:
                self.too_large = True
                return 1
            return self.answer_error(request, ERROR_INTERNAL, b"the message is larger than NATS max_payload")
        direct = sink is not None and sink.path.is_open and self.goes_directly(sink, length)
        if direct:
            b = &self.table.copies.data
            length += MARK_BYTES
        if block_size:  # first, so that NATS has the copy of each message that is stored through it
            put_plain(b, route.subject, route.plain.mark, &plain, block_size)
            if direct:
                self.table.copies.added()
        if bytes_reserve(b, length + full_subject + PUB_OVERHEAD + (len(route.plain.prefix) if block_size else 0)) < 0:
            raise MemoryError
        put(b, b"PUB ", 4)
        if block_size:
            route.plain.put_prefix(b, request.partition)
        start = b.length
        put(b, subject, subject_length)
        if suffix:
            put_byte(b, 46)
            put_decimal(b, <size_t> request.partition)
        put_byte(b, 32)
        put_decimal(b, length)
        put(b, b"\r\n", 2)
        payload = b.length
        if direct:
            sink.path.put_mark(b, sink.mark)
        else:
            put(b, MAGIC, 4)
            put(b, b"\x00\x08\x00\x00", 4)
        put_number(b, 1, <uint64_t> request.expected_offset)
        put_field(b, 2, request.key, request.key_length)
        put_field(b, 3, request.value, request.value_length)
        put_field(b, 5, request.stream, request.stream_length)
        put_byte(b, (7 << 3) | 2)
        put_varint(b, full_subject)
        put(b, subject, subject_length)
        if suffix:
            put_byte(b, 46)
            put_decimal(b, <size_t> request.partition)
        while request.headers_size and p < end:
            p = get_field(p, end, &field)
            if field.number == 5 and field.wire == 2:
                put_byte(b, (9 << 3) | 2)
                put_varint(b, field.length)
                put(b, field.data, field.length)
        if inbox_length:
            put_byte(b, (10 << 3) | 2)
            put_varint(b, inbox_length)
            put(b, PyBytes_AS_STRING(self.reply), inbox_length - number_length)
            if number_length:
                put_byte(b, 45)
                put_decimal(b, <size_t> number)
        if sink is not None and not direct:
            if waits:
                sink.path.await_arrival(b.data + b.length - inbox_length, inbox_length, length)
            else:
                sink.path.close()
        put_field(b, 11, request.correlation, request.correlation_length)
        put_number(b, 12, <uint64_t> request.policy)
        put_numbered(b, &request.numbered)
        put(b, b"\r\n", 2)
        if waits:
            self.sent = route
            if self.unacked is None:
                self.waits = True
                self.partition = <int> request.partition
                self.size = 0 if direct else length
            else:
                self.unacked.add(
                    request.correlation, request.correlation_length, self.number, <int> request.partition,
                    0 if direct else length,
                )
        if direct:
            self.table.copies.added()
            sink.ttl = TTL_NONE
            sink.header_size = 0
            self.full = sink.add(b.data + start, full_subject, NULL, 0, b.data + payload, length, self.now)
            if self.full and not self.first_only:
                self.store()
        return 0

    cdef bint goes_directly(self, PartitionSink sink, size_t size) except -1:
        """Return whether a message of this size goes to the sink, whose path is open. If so, `store` has to follow."""
        cdef DirectPath path = sink.path
        if self.publishes.length:
            return False  # its copy would overtake these messages
        if self.filled is None:
            self.now = time.time_ns()
        if not path.takes(size, self.now):
            return False
        if not path.admitted:
            if not sink.owner.admits():
                return False
            path.admitted = True
            if self.filled is None:
                self.filled = []
            self.filled.append(sink)
        return True

    cdef int answer_error(self, Request* request, int code, bytes text) except -1:
        if self.put_error(request.correlation, request.correlation_length, code, text, NULL, 0) < 0:
            raise MemoryError
        return 0

    cdef int put_error(
        self, const uint8_t* correlation, size_t correlation_length, int code, const char* text,
        const uint8_t* reason, size_t reason_length,
    ) noexcept nogil:
        """Answer with an error. Its message is `text` followed by `reason`."""
        cdef Bytes* b = &self.answers
        cdef size_t text_length = strlen(text) + reason_length
        cdef size_t detail = number_size(code) + field_size(text_length)
        cdef size_t length = 2 + 1 + varint_size(detail) + detail + field_size(correlation_length)
        if bytes_reserve(b, GRPC_PREFIX + length) < 0:
            return -1
        put_grpc_prefix(b, length)
        put(b, b"\x0a\x00", 2)  # an empty ack, which old clients need
        put_byte(b, (2 << 3) | 2)
        put_varint(b, detail)
        put_number(b, 1, code)
        put_byte(b, (2 << 3) | 2)
        put_varint(b, text_length)
        put(b, <const uint8_t*> text, text_length - reason_length)
        put(b, reason, reason_length)
        put_field(b, 3, correlation, correlation_length)
        return 0

    cdef bint counts(self, uint64_t number, const uint8_t* stream, size_t length) noexcept nogil:
        """Return whether an ack from `stream` counts for a message to the stream with this number."""
        if self.count == 0:
            return True
        if number < self.count and length == self.names[number].length \
                and memcmp(stream, self.names[number].data, length) == 0:
            return True
        self.acks_of_others += 1
        if not self.other_name.length and length <= MAX_INBOX and bytes_reserve(&self.other_name, length) == 0:
            put(&self.other_name, stream, length)
        return False

    cdef int add_ack(self, const uint8_t* ack, size_t length, uint64_t number, uint64_t message) noexcept nogil:
        """Handle a serialized Ack for a message to stream `number`. Returns 0, 1 if it does not count, -1 if it is
        invalid, or -2 without memory."""
        cdef const uint8_t* p = ack
        cdef const uint8_t* end = ack + length
        cdef const uint8_t* correlation = ack
        cdef const uint8_t* stream = ack
        cdef const uint8_t* reason = NULL
        cdef size_t correlation_length = 0, stream_length = 0, reason_length = 0, size
        cdef uint64_t error = ACK_OK
        cdef Field field
        cdef Bytes* b = &self.answers
        while p < end:
            p = get_field(p, end, &field)
            if p == NULL:
                return -1
            if field.wire == 2 and (1 <= field.number <= 3 or 5 <= field.number <= 6 or field.number == REASON_FIELD):
                # The client gets this ack unchanged, and must be able to decode it.
                if not is_utf8(field.data, field.length):
                    return -1
                if field.number == 1:
                    stream = field.data
                    stream_length = field.length
                elif field.number == 6:
                    correlation = field.data
                    correlation_length = field.length
                elif field.number == REASON_FIELD:
                    reason = field.data
                    reason_length = field.length
            elif field.number == 10 and field.wire == 0:
                error = field.value
        if not self.counts(number, stream, stream_length):
            return 1
        if self.sent is not None and number == self.number:
            self.sent.acked = True
        if self.unacked is None:
            self.waits = False
        elif message != NO_NUMBER and not self.unacked.take(message) and message < self.given_up:
            return 1
        if self.first_only:
            if self.answers.length == 0:
                if bytes_reserve(b, length + 1) < 0:
                    return -2
                self.negative = error != ACK_OK
                put_byte(b, 1)  # an empty ack is also valid
                put(b, ack, length)
            return 0
        if error != ACK_OK:
            return -2 if self.put_refusal(
                correlation, correlation_length, error, reason, reason_length,
            ) < 0 else 0
        size = 1 + varint_size(length) + length + field_size(correlation_length)
        if bytes_reserve(b, GRPC_PREFIX + size) < 0:
            return -2
        put_grpc_prefix(b, size)
        put_byte(b, (1 << 3) | 2)
        put_varint(b, length)
        put(b, ack, length)
        put_field(b, 3, correlation, correlation_length)
        return 0

    cdef int put_refusal(
        self, const uint8_t* correlation, size_t length, uint64_t error, const uint8_t* reason, size_t reason_length,
    ) noexcept nogil:
        cdef const char* text = NULL
        cdef int code = refusal_of(error, reason, &reason_length, &text)
        return self.put_error(correlation, length, code, text, reason, reason_length)

    def sent_by_others(self, bytes subject, size_t size) -> None:
        """Wait for the ack of the only message, which was published elsewhere."""
        self.subject = subject
        self.size = size
        self.waits = True

    def lose(self, str reason) -> None:
        """No more acks will come. Answer each message that waits for one with an error, and call the owner."""
        if self.unacked is None:
            self.fail(reason, False)
        elif self.unacked.waiting:
            self.fail_each(reason.encode(), NULL, 0, 0)
            self.given_up = self.unacked.following()
            self.tell()

    cdef size_t larger(self, size_t limit) noexcept:
        """Return how many of the waiting messages are larger than this."""
        cdef uint64_t number
        cdef SentMessage* message
        cdef size_t count = 0
        if self.unacked is None:
            return self.waits and self.size > limit
        for number in range(self.unacked.first, self.unacked.following()):
            message = self.unacked.find(number)
            count += message != NULL and message.size > limit
        return count

    cdef int refuse_larger(self, size_t limit, str reason, str behind) except -1:
        """NATS refuses messages larger than this. `behind` is the answer to later messages, or None."""
        cdef uint64_t last
        if self.unacked is None:
            if self.size > limit:
                self.fail(reason, True)
        elif self.unacked.waiting:
            last = self.fail_each(reason.encode(), NULL, limit + 1, 0)
            if last:
                if behind is not None:
                    self.fail_each(behind.encode(), NULL, 1, last)
                self.tell()
        return 0

    cdef int refuse_subject(self, bytes subject, str reason, str doubt, set concerned) except -1:
        """NATS refuses messages to this subject. Adds the routes with this subject to `concerned`."""
        cdef StreamRoute route
        cdef size_t number
        cdef Place place
        cdef bint failed = False
        if self.unacked is None:
            if self.subject is not None:
                if self.subject == subject:
                    self.fail(reason + doubt, True)
            elif self.waits and self.size and self.sent.partition_of(subject) == self.partition:
                concerned.add(self.sent)
                self.fail(reason + doubt if self.sent.acked else reason, True)
            return 0
        if not self.unacked.waiting:
            return 0
        for name, number in self.streams.items():
            route = self.table.routes.get(name)
            if route is None:
                continue
            place.partition = route.partition_of(subject)
            place.stream = number
            if place.partition >= 0:
                concerned.add(route)
                text = reason + doubt if route.acked else reason
                if self.fail_each(text.encode(), &place, 1, 0):
                    failed = True
        if failed:
            self.tell()
        return 0

    cdef int fail(self, str reason, bint refused) except -1:
        """The only message gets no ack."""
        if self.waits:
            self.waits = False
            self.failure = reason
            self.refused = refused
            self.owner.answered()
        return 0

    cdef uint64_t fail_each(self, bytes text, Place* place, size_t least, uint64_t since) except? 0:
        """Answer waiting messages that have at least the size `least` and the number `since`. If `place` is not
        NULL, answer only those to this place. Returns the number after the last of them, or 0 for none."""
        cdef uint64_t number, last = 0
        cdef SentMessage* message
        for number in range(max(since, self.unacked.first), self.unacked.following()):
            message = self.unacked.find(number)
            if message == NULL or message.size < least:
                continue
            if place != NULL and (message.stream != place.stream or message.partition != place.partition):
                continue
            if self.put_error(
                self.unacked.correlation(message), message.length, ERROR_INTERNAL, text, NULL, 0,
            ) < 0:
                raise MemoryError
            self.unacked.take(number)
            last = number + 1
        self.given_up = max(self.given_up, last)
        return last

    def forget_outstanding(self) -> None:
        """Do not wait for acks of earlier messages. If they come, the client still gets them."""
        self.unacked.forget()

    def take_publishes(self) -> bytes:
        """Return the messages since the last call, as NATS protocol bytes. Write them at once."""
        if not self.publishes.length:
            return b""
        self.send_copies()
        return bytes_take(&self.publishes)

    def take_answers(self) -> bytes:
        """Return the publish responses since the last call, as gRPC messages."""
        return bytes_take(&self.answers) if self.answers.length else b""

    def first_response(self):
        """Return the ack of a call with `first_only` as a gRPC message with a PublishResponse. None without an ack, or
        if it is negative: unary calls return a status then."""
        cdef Bytes response
        cdef size_t length = self.answers.length - 1 if self.answers.length else 0
        cdef size_t size = 1 + varint_size(length) + length
        cdef Bytes* b = &response
        if self.answers.length == 0 or self.negative:
            return None
        bytes_init(b)
        if bytes_reserve(b, GRPC_PREFIX + size) < 0:
            raise MemoryError
        put_grpc_prefix(b, size)
        put_byte(b, (1 << 3) | 2)
        put_varint(b, length)
        put(b, self.answers.data + 1, length)
        taken = bytes_take(b)
        bytes_free(b)
        return taken

    def take_first_ack(self):
        """Return the serialized Ack of a call with `first_only`, or None."""
        if self.answers.length == 0:
            return None
        return bytes_take(&self.answers)[1:]


cdef inline size_t decimal_size(uint64_t value) noexcept nogil:
    cdef size_t size = 1
    while value >= 10:
        value //= 10
        size += 1
    return size


cdef inline void put_grpc_prefix(Bytes* b, size_t length) noexcept nogil:
    grpc_prefix_write(b.data + b.length, <uint32_t> length)
    b.length += GRPC_PREFIX


cdef class AckRouter(Sink):
    """Gives acks from NATS to the publish calls that wait for them.

    All inboxes of a server are `<prefix>.<slot>.<generation>`, some with an additional `-<number>`. So one wildcard
    subscription is enough for all calls. When a slot is reused, the generation changes, so late acks do not reach
    another call. The router is the owner of its sink.
    """

    cdef bytes prefix
    cdef readonly bytes inboxes            # the common prefix
    cdef list calls
    cdef list free_slots
    cdef PyObject** slots
    cdef PyObject** waiting
    cdef size_t capacity
    cdef size_t waiting_count
    cdef uint64_t generation
    cdef readonly uint64_t acks_received
    cdef readonly uint64_t acks_late       # their call has ended
    cdef readonly uint64_t acks_malformed  # not an ack envelope

    def __init__(self, bytes prefix):
        self.owner = self
        self.prefix = prefix
        self.inboxes = prefix + b"."
        self.calls = []
        self.free_slots = []

    def __dealloc__(self):
        free(self.slots)
        free(self.waiting)

    def open(self, owner, RouteTable table, Outgoing upstream, bint first_only=False) -> PublishCall:
        """Return a new call with its own inbox. `close` must follow."""
        cdef uint64_t slot
        cdef PublishCall call
        cdef size_t capacity
        cdef PyObject** grown
        slot = self.free_slots.pop() if self.free_slots else len(self.calls)
        if slot >= self.capacity:
            capacity = self.capacity * 2 if self.capacity else 64
            grown = <PyObject**> realloc(self.slots, capacity * sizeof(PyObject*))
            if grown == NULL:
                raise MemoryError
            self.slots = grown
            grown = <PyObject**> realloc(self.waiting, capacity * sizeof(PyObject*))
            if grown == NULL:
                raise MemoryError
            self.waiting = grown
            for i in range(self.capacity, capacity):
                self.slots[i] = NULL
            self.capacity = capacity
        self.generation += 1
        inbox = b"%s.%d.%d" % (self.prefix, slot, self.generation)
        call = PublishCall(owner, table, inbox, slot, self.generation, upstream, first_only)
        if slot == <uint64_t> len(self.calls):
            self.calls.append(call)
        else:
            self.calls[slot] = call
        self.slots[slot] = <PyObject*> call
        return call

    def close(self, PublishCall call) -> None:
        """End a call. Later acks for it are counted and ignored."""
        cdef size_t i, kept = 0
        assert self.calls[call.slot] is call, f"slot {call.slot} belongs to another call"
        for i in range(self.waiting_count):
            if self.waiting[i] != <PyObject*> call:
                self.waiting[kept] = self.waiting[i]
                kept += 1
        self.waiting_count = kept
        call.waits = False
        self.slots[call.slot] = NULL
        self.calls[call.slot] = None
        self.free_slots.append(call.slot)

    def __len__(self):
        return len(self.calls) - len(self.free_slots)

    def lose(self, str reason) -> None:
        """The connection for acks was lost, so no waiting message will get one."""
        for call in [call for call in self.calls if call is not None]:
            call.lose(reason)

    def refuse_larger(self, size_t limit, str reason, str doubt, str behind) -> None:
        """NATS has refused a message larger than this, and has ignored everything after it.

        Answers the larger messages that wait for an ack. If there is one, `behind` is the answer to the later messages
        of its call. If there are several, NATS may have accepted some, so their answers end with `doubt`.
        """
        cdef PublishCall call
        cdef list calls = [call for call in self.calls if call is not None]
        cdef size_t count = 0
        for call in calls:
            count += call.larger(limit)
        if count:
            for call in calls:
                if count == 1:
                    call.refuse_larger(limit, reason, behind)
                else:
                    call.refuse_larger(limit, reason + doubt, None)

    def refuse_subject(self, bytes subject, str reason, str doubt) -> None:
        """NATS has refused messages to a subject. Answer those that wait for an ack. If others were acked since the
        last refusal, NATS may have accepted some, so the answers end with `doubt`."""
        cdef PublishCall call
        cdef StreamRoute route
        cdef set concerned = set()
        for call in [call for call in self.calls if call is not None]:
            call.refuse_subject(subject, reason, doubt, concerned)
        for route in concerned:
            route.acked = False

    cpdef on_messages(self):
        """Call the owners of the calls that got acks since the last time."""
        cdef list calls
        cdef size_t i
        cdef PublishCall call
        if not self.waiting_count:
            return
        calls = []
        for i in range(self.waiting_count):
            calls.append(<PublishCall> self.waiting[i])
        self.waiting_count = 0
        for call in calls:
            call.touched = False
        for call in calls:
            if self.slots[call.slot] == <PyObject*> call:  # otherwise an earlier callback has ended it
                call.tell()

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        cdef uint64_t slot = 0, generation = 0, number = 0, message = 0
        cdef const uint8_t* ack
        cdef PyObject* call
        cdef int status
        self.acks_received += 1
        ack = envelope_payload(payload, payload_length, TYPE_ACK)
        if ack == NULL or parse_inbox(subject, subject_length, &slot, &generation, &number, &message) < 0:
            self.acks_malformed += 1
            return 0
        if slot >= self.capacity or self.slots[slot] == NULL or \
                (<PublishCall> self.slots[slot]).generation != generation:
            self.acks_late += 1
            return 0
        call = self.slots[slot]
        status = (<PublishCall> call).add_ack(ack, payload_length - (ack - payload), number, message)
        if status == -2:
            return out_of_memory()
        if status == -1:
            self.acks_malformed += 1
            return 0
        if status == 1:
            return 0
        if not (<PublishCall> call).touched:
            (<PublishCall> call).touched = True
            self.waiting[self.waiting_count] = call
            self.waiting_count += 1
        return 0


cdef int refusal_of(uint64_t error, const uint8_t* reason, size_t* length, const char** text) noexcept nogil:
    """Return the PublishAsyncError code of a negative ack, and set `text` to its message.

    `reason` is the text that the leader has written into the ack. It follows `text`, unless `length` becomes 0. There
    are few codes, so the texts distinguish the causes: those in native/wire_partition.pxi for invalid messages, and
    those in leading.py for a readonly partition.
    """
    if error == ACK_INCORRECT_OFFSET:
        text[0] = "incorrect expected offset"
        length[0] = 0
        return ERROR_INCORRECT_OFFSET
    if error == ACK_TOO_LARGE:
        text[0] = "the message is larger than clustering.replication.max.bytes allows"
        length[0] = 0
        return ERROR_BAD_REQUEST
    if error == ACK_ENCRYPTION:
        text[0] = "the value could not be encrypted"
        length[0] = 0
        return ERROR_ENCRYPTION
    if length[0] == 0:
        text[0] = "the partition leader could not store the message"
        return ERROR_UNKNOWN
    text[0] = ""
    if begins(reason, length[0], "the partition is readonly"):
        return ERROR_READONLY
    if begins(reason, length[0], "the message has ") or begins(reason, length[0], "the header ") \
            or begins(reason, length[0], "the subject "):
        return ERROR_BAD_REQUEST
    text[0] = "the partition leader could not store the message: "
    return ERROR_UNKNOWN  # a temporary error, such as a full disk: clients try again


cdef inline bint begins(const uint8_t* data, size_t length, const char* words) noexcept nogil:
    return length >= strlen(words) and memcmp(data, words, strlen(words)) == 0


def explain_refusal(uint64_t error, bytes reason) -> tuple[int, str]:
    """Return the PublishAsyncError code and the message of a negative ack."""
    cdef const char* text = NULL
    cdef size_t length = len(reason)
    cdef int code = refusal_of(error, <const uint8_t*> PyBytes_AS_STRING(reason), &length, &text)
    return code, (<bytes> text + reason[:length]).decode(errors="replace")


cdef int parse_inbox(
    const uint8_t* p, size_t length, uint64_t* slot, uint64_t* generation, uint64_t* number, uint64_t* message
) noexcept nogil:
    """Parse the last two tokens of an inbox, and the numbers after them, or 0. Returns -1 if they are invalid."""
    cdef size_t second, first
    cdef int last = cut_number(p, &length, message)
    cdef int before = cut_number(p, &length, number) if last == 1 else 0
    if last < 0 or before < 0:
        return -1
    if before == 0:  # the only token
        number[0] = message[0] if last else 0
        message[0] = NO_NUMBER
    second = length
    while second > 0 and p[second - 1] != 46:
        second -= 1
    if second < 2:
        return -1
    first = second - 1
    while first > 0 and p[first - 1] != 46:
        first -= 1
    if get_decimal(p + first, second - 1 - first, slot) < 0:
        return -1
    return get_decimal(p + second, length - second, generation)


cdef int cut_number(const uint8_t* p, size_t* length, uint64_t* number) noexcept nogil:
    """Remove `-<number>` from the end. Returns 1, 0 if there is none, or -1 if it is too long."""
    cdef size_t start = length[0]
    while start > 0 and 48 <= p[start - 1] <= 57:
        start -= 1
    if start == 0 or p[start - 1] != 45:
        return 0
    if get_decimal(p + start, length[0] - start, number) < 0:
        return -1
    length[0] = start - 1
    return 1
