# The parser of a client connection to NATS, and the base of the sinks that receive its messages.
#
# Uses: bytes, ttl, appends, envelope, copy_marks

include "../shared/filter_rules.pxi"

cdef extern from "native/shared/filter_rules.h" nogil:
    bint subject_passes(const filter_rules* rules, const uint8_t* subject, size_t length)

cdef extern from * nogil:
    int __builtin_ctzll(uint64_t value)

cdef enum:
    PARSE_MORE = 0
    PARSE_CONTROL = 1
    PARSE_FULL = 2
    PARSE_BAD = 3
    MAX_CONTROL_LINE = 65536  # the default limit of nats-server is 4096

cdef struct MessageLine:
    const uint8_t* subject
    size_t subject_length
    const uint8_t* reply
    size_t reply_length
    uint64_t sid
    size_t header_size
    size_t size
    bint has_header


class ProtocolError(Exception):
    """The received data violates the NATS protocol. The connection cannot be used any more."""


cdef inline const uint8_t* token_end(const uint8_t* p, const uint8_t* end) noexcept nogil:
    """Return the first space or tab, or `end`. Subjects are long enough to be worth searching by words."""
    cdef uint64_t word, low_bytes
    while end - p >= 8:
        memcpy(&word, p, 8)
        low_bytes = (word - 0x2121212121212121ULL) & ~word & 0x8080808080808080ULL  # marks the first one below 33
        if low_bytes:
            p += __builtin_ctzll(low_bytes) >> 3
            break
        p += 8
    while p < end and p[0] != 32 and p[0] != 9:
        p += 1
    return p


cdef inline int parse_line(const uint8_t* p, const uint8_t* end, MessageLine* line) noexcept nogil:
    """Parse `subject sid [reply] [header size] size`, the part of a MSG or HMSG line after the name."""
    cdef const uint8_t* tokens[5]
    cdef size_t lengths[5]
    cdef int count = 0
    cdef int last
    cdef uint64_t number = 0
    cdef const uint8_t* start
    while p < end:
        while p < end and (p[0] == 32 or p[0] == 9):
            p += 1
        if p == end:
            break
        if count == 5:
            return -1
        start = p
        p = token_end(p, end)
        tokens[count] = start
        lengths[count] = p - start
        count += 1
    last = count - 1
    if count < (4 if line.has_header else 3) or count > (5 if line.has_header else 4):
        return -1
    if get_decimal(tokens[last], lengths[last], &number) < 0 or number > 0x7FFFFFFF:
        return -1
    line.size = <size_t> number
    line.header_size = 0
    if line.has_header:
        last -= 1
        if get_decimal(tokens[last], lengths[last], &number) < 0 or number > line.size:
            return -1
        line.header_size = <size_t> number
    if get_decimal(tokens[1], lengths[1], &line.sid) < 0:
        return -1
    line.subject = tokens[0]
    line.subject_length = lengths[0]
    line.reply = tokens[2]
    line.reply_length = lengths[2] if last == 3 else 0
    return 0


cdef class SubscriptionSink:
    """The base of receivers of the messages of one NATS subscription. `add` is called without the GIL."""

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        return 0

    cdef int enqueue(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* data, size_t header_size, size_t size,
    ) except -1 nogil:
        """Queue a message for later. `data` is its header block and payload. Returns whether the message was queued."""
        return 0

    cdef void reject(self) noexcept nogil:
        """Handle a message that the parser skipped because it is too large."""

    cdef void drop_copy(self) noexcept nogil:
        """Handle a message that the parser skipped because it begins with `mark`."""

    cpdef on_messages(self):
        """Handle the messages of a socket read. The parser calls this on `owner`, which may be the sink itself."""


@cython.final
cdef class DiscardingSink(SubscriptionSink):
    """A sink that ignores its messages."""

    def __cinit__(self):
        self.owner = <SinkOwner> self


cdef class MessageCollectingSink(SubscriptionSink):
    """A sink that keeps messages as Python objects, for subscriptions with little traffic."""

    cdef readonly list messages

    def __init__(self, SinkOwner owner):
        self.owner = owner
        self.messages = []

    cdef int add(
        self, const uint8_t* subject, size_t subject_length, const uint8_t* reply, size_t reply_length,
        const uint8_t* payload, size_t payload_length, int64_t now,
    ) except -1 nogil:
        with gil:
            self.messages.append((
                PyBytes_FromStringAndSize(<char*> subject, subject_length),
                PyBytes_FromStringAndSize(<char*> reply, reply_length),
                PyBytes_FromStringAndSize(<char*> payload, payload_length),
            ))
        return 0

    def take(self) -> list:
        """Return the messages since the last call, as (subject, reply, payload)."""
        taken = self.messages
        self.messages = []
        return taken


@cython.final
cdef class SubjectFilterSink(SubscriptionSink):
    """A sink whose messages go to `target` if they match one of `subjects`, and are dropped otherwise."""

    cdef SubscriptionSink target
    cdef FilterRules accepted

    def __cinit__(self, SubscriptionSink target not None, subjects):
        self.target = target
        self.filters = True
        self.accepted = FilterRules([(<str?> subject).encode() for subject in subjects])


@cython.final
cdef class KeyRouterSink(SubscriptionSink):
    """A sink that gives each message to the sink of its key's partition, and drops it if there is none.

    A message without a key has the first `key_tokens` tokens of its subject as the key. Messages whose subject begins
    with `skipped` are dropped, because they arrive on other subscriptions too.
    """

    cdef dict owned
    cdef PyObject** sinks
    cdef uint32_t partitions, key_tokens
    cdef ByteBuffer skipped, headers

    def __cinit__(self, uint32_t partitions, uint32_t key_tokens, bytes skipped not None):
        assert partitions and skipped
        self.routes = True
        self.partitions = partitions
        self.key_tokens = key_tokens
        self.owned = {}
        self.sinks = <PyObject**> calloc(partitions, sizeof(PyObject*))
        if self.sinks == NULL or bytes_reserve(&self.skipped, len(skipped)) < 0:
            raise MemoryError
        put(&self.skipped, PyBytes_AS_STRING(skipped), len(skipped))

    def __dealloc__(self):
        free(self.sinks)
        bytes_free(&self.skipped)
        bytes_free(&self.headers)

    def set_sink(self, uint32_t partition, SubscriptionSink sink) -> None:
        if partition >= self.partitions:
            raise IndexError(partition)
        self.sinks[partition] = NULL if sink is None else <PyObject*> sink
        self.owned[partition] = sink

    cdef int choose(self, const MessageLine* line, const uint8_t* data, PyObject** sink) except -1 nogil:
        cdef const uint8_t* encoded = envelope_payload(
            data + line.header_size, line.size - line.header_size, TYPE_PUBLISH,
        )
        cdef Envelope envelope
        cdef int status = -1
        sink[0] = NULL
        if bytes_equal(
            line.subject, min(line.subject_length, self.skipped.length), self.skipped.data, self.skipped.length,
        ):
            return 0
        if encoded != NULL:
            status = decode_message(encoded, data + line.size - encoded, &envelope, &self.headers)
            if status == -2:
                return out_of_memory()
        if status < 0 or envelope.key_length < 0:
            envelope.key = line.subject
            envelope.key_length = tokens_length(line.subject, line.subject_length, self.key_tokens)
        sink[0] = self.sinks[partition_of_key(envelope.key, envelope.key_length, self.partitions)]
        return 0


cdef class NatsParser:
    """The receive buffer and the parser of one NATS connection.

    The owner calls `feed` to add bytes, and then `dispatch_messages` until that returns None.
    `max_payload` limits the size of a message.
    """

    cdef uint8_t* buf
    cdef size_t capacity
    cdef size_t start
    cdef size_t end
    cdef size_t awaited_size
    cdef size_t chunk
    cdef size_t max_payload
    cdef PyObject** sinks
    cdef PyObject** touched
    cdef size_t sinks_capacity
    cdef size_t touched_count
    cdef dict by_sid
    cdef size_t control_start
    cdef size_t control_end
    cdef size_t skipping  # the bytes still to skip of a message that is too large
    cdef readonly uint64_t messages
    cdef readonly uint64_t unknown_subscription

    def __cinit__(self, size_t chunk=524288, size_t max_payload=67108864):
        self.buf = <uint8_t*> malloc(chunk)
        if self.buf == NULL:
            raise MemoryError
        self.capacity = chunk
        self.chunk = chunk
        self.max_payload = max_payload
        self.by_sid = {}

    def __dealloc__(self):
        free(self.buf)
        free(self.sinks)
        free(self.touched)

    def reset(self) -> None:
        """Remove all buffered bytes, for a new connection. The sinks stay."""
        self.start = self.end = self.awaited_size = self.skipping = 0

    def attach(self, uint64_t sid, SubscriptionSink sink) -> None:
        """Deliver the messages of subscription `sid` to `sink`."""
        cdef size_t capacity
        cdef PyObject** grown
        assert sid not in self.by_sid, f"subscription {sid} already has a sink"
        if sid >= self.sinks_capacity:
            capacity = 64
            while capacity <= sid:
                capacity *= 2
            grown = <PyObject**> realloc(self.sinks, capacity * sizeof(PyObject*))
            if grown == NULL:
                raise MemoryError
            self.sinks = grown
            for i in range(self.sinks_capacity, capacity):
                grown[i] = NULL
            grown = <PyObject**> realloc(self.touched, capacity * sizeof(PyObject*))
            if grown == NULL:
                raise MemoryError
            self.touched = grown
            self.sinks_capacity = capacity
        self.by_sid[sid] = sink
        self.sinks[sid] = <PyObject*> sink

    def detach(self, uint64_t sid) -> None:
        """Remove the sink of subscription `sid`. Later messages for that subscription are counted as unknown."""
        cdef SubscriptionSink sink = self.by_sid.pop(sid)
        self.sinks[sid] = NULL
        self.forget(sink)

    cdef void forget(self, SubscriptionSink sink):
        cdef size_t i, kept = 0
        for i in range(self.touched_count):
            if self.touched[i] != <PyObject*> sink:
                self.touched[kept] = self.touched[i]
                kept += 1
        self.touched_count = kept
        sink.touched = False

    cdef int make_room(self) except -1:
        """Make space in the buffer, at least for the rest of the current message."""
        cdef size_t used = self.end - self.start
        cdef size_t needed
        cdef uint8_t* grown
        if self.start:
            memmove(self.buf, self.buf + self.start, used)
            self.start = 0
            self.end = used
        needed = self.awaited_size if self.awaited_size > used + 4096 else used + 4096
        if used == 0 and self.capacity > self.chunk and self.awaited_size <= self.chunk:
            needed = self.chunk
        elif needed < self.capacity:
            needed = self.capacity
        if needed != self.capacity:
            grown = <uint8_t*> realloc(self.buf, needed)
            if grown == NULL:
                raise MemoryError
            self.buf = grown
            self.capacity = needed
        return 0

    def feed(self, data) -> None:
        cdef Py_buffer view
        PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
        try:
            if self.end + view.len > self.capacity:
                self.awaited_size = self.awaited_size if self.awaited_size > self.end - self.start + view.len \
                    else self.end - self.start + view.len
                self.make_room()
            assert self.end + view.len <= self.capacity
            memcpy(self.buf + self.end, view.buf, view.len)
            self.end += view.len
        finally:
            PyBuffer_Release(&view)

    def parse(self, int64_t now):
        """Parse the buffered bytes. `now` is the time of the messages (ns).

        Returns None if more bytes are needed, True if a sink is full (empty the touched sinks and call again), or a
        control line as bytes (handle it and call again). Raises ProtocolError.
        """
        cdef int status
        with nogil:
            status = self.run(now)
        if status == PARSE_MORE:
            return None
        if status == PARSE_FULL:
            return True
        if status == PARSE_CONTROL:
            return PyBytes_FromStringAndSize(
                <char*> self.buf + self.control_start, self.control_end - self.control_start
            )
        shown = PyBytes_FromStringAndSize(<char*> self.buf + self.start, min(self.end - self.start, 80))
        raise ProtocolError(f"not the NATS protocol: {shown!r}")

    def dispatch_messages(self, int64_t now):
        """Parse the buffered bytes, and call the owners of the sinks that got messages.

        Returns None if more bytes are needed, or a control line (handle it and call again). Raises ProtocolError.
        """
        cdef SinkOwner owner
        while True:
            step = self.parse(now)
            failure = None
            for owner in self.take_touched():
                try:
                    owner.on_messages()
                except Exception as error:  # the other owners get no second call for these messages
                    failure = error
            if failure is not None:
                raise failure
            if step is not True:
                return step

    def take_touched(self) -> list:
        """Return the owners of the sinks that got messages since the last call, in the order of the first message."""
        cdef list owners = []
        cdef size_t i
        cdef SubscriptionSink sink
        for i in range(self.touched_count):
            sink = <SubscriptionSink> self.touched[i]
            sink.touched = False
            owners.append(sink.owner)
        self.touched_count = 0
        return owners

    cdef int run(self, int64_t now) except -1 nogil:
        cdef const uint8_t* line_end
        cdef const uint8_t* p
        cdef size_t line_length, total
        cdef MessageLine line
        cdef int status
        while True:
            if self.skipping:
                total = min(self.skipping, self.end - self.start)
                self.start += total
                self.skipping -= total
                if self.skipping:
                    self.awaited_size = 0
                    return PARSE_MORE
            p = self.buf + self.start
            line_end = <const uint8_t*> memchr(p, 10, self.end - self.start)
            if line_end == NULL:
                if self.end - self.start > MAX_CONTROL_LINE:
                    return PARSE_BAD
                self.awaited_size = 0
                return PARSE_MORE
            line_length = line_end - p + 1
            if line_length < 3 or (line_end - 1)[0] != 13:
                return PARSE_BAD
            if line_length > 4 and memcmp(p, b"MSG", 3) == 0 and (p[3] == 32 or p[3] == 9):
                line.has_header = False
                status = parse_line(p + 4, line_end - 1, &line)
            elif line_length > 5 and memcmp(p, b"HMSG", 4) == 0 and (p[4] == 32 or p[4] == 9):
                line.has_header = True
                status = parse_line(p + 5, line_end - 1, &line)
            else:
                self.control_start = self.start
                self.control_end = self.start + line_length - 2
                self.start += line_length
                return PARSE_CONTROL
            if status < 0:
                return PARSE_BAD
            if line.size > self.max_payload:
                if line.sid < self.sinks_capacity and self.sinks[line.sid] != NULL:
                    (<SubscriptionSink> self.sinks[line.sid]).reject()
                self.start += line_length
                self.skipping = line.size + 2
                continue
            total = line_length + line.size + 2
            if self.end - self.start < total:
                self.awaited_size = total
                return PARSE_MORE
            p = line_end + 1
            if p[line.size] != 13 or p[line.size + 1] != 10:
                return PARSE_BAD
            if 0 < self.touched_count == self.sinks_capacity:  # a router has more sinks than subscriptions
                return PARSE_FULL
            self.start += total
            self.messages += 1
            if self.deliver(&line, p, now) == 1:
                return PARSE_FULL

    cdef int deliver(self, MessageLine* line, const uint8_t* data, int64_t now) except -1 nogil:
        """Give a message to its sink. `data` is its header block, if there is one, and its payload."""
        cdef PyObject* sink = NULL
        if line.sid < self.sinks_capacity:
            sink = self.sinks[line.sid]
        if sink == NULL:
            self.unknown_subscription += 1
            return 0
        if (<SubscriptionSink> sink).filters:
            if not subject_passes(&(<SubjectFilterSink> sink).accepted.rules, line.subject, line.subject_length):
                return 0
            sink = <PyObject*> (<SubjectFilterSink> sink).target
        if (<SubscriptionSink> sink).routes:
            (<KeyRouterSink> sink).choose(line, data, &sink)
            if sink == NULL:
                return 0
        if (<SubscriptionSink> sink).mark != NULL and line.size - line.header_size >= ENVELOPE_HEADER + MARK_BYTES \
                and memcmp(data + line.header_size, (<SubscriptionSink> sink).mark, MARKED_START) == 0:
            (<SubscriptionSink> sink).drop_copy()
            return 0
        if (<SubscriptionSink> sink).is_queueing and (<SubscriptionSink> sink).enqueue(
            line.subject, line.subject_length, line.reply, line.reply_length, data, line.header_size, line.size,
        ):
            return 0
        if not (<SubscriptionSink> sink).touched:
            (<SubscriptionSink> sink).touched = True
            self.touched[self.touched_count] = sink
            self.touched_count += 1
        (<SubscriptionSink> sink).ttl = nats_header_ttl(data, line.header_size) if line.header_size else TTL_NONE
        (<SubscriptionSink> sink).header_size = line.header_size
        return (<SubscriptionSink> sink).add(
            line.subject, line.subject_length, line.reply, line.reply_length, data + line.header_size,
            line.size - line.header_size, now,
        )
