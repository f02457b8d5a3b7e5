# A JetStream ordered consumer that counts messages.

cdef enum:
    # The size of the buffer for JetStream's response to the consumer creation request.
    MAX_ANSWER = 65536
    # The maximum number of words in a MSG or HMSG line, and the number of dots in an ack subject.
    MAX_WORDS = 6
    ACK_DOTS = 8
    CONSUMER_SEQUENCE = 6
    # The maximum size of a PUB command that this consumer sends.
    MAX_PUB = 1024


cdef struct Word:
    const uint8_t* data
    size_t size


cdef class JetStreamMessageCounter(BenchmarkReceiver):
    """A counter of the messages of one JetStream ordered consumer. Like the ordered consumers of NATS clients, it
    detects missing messages by the consumer sequence and responds to flow control.

    The caller has subscribed with sid 1 to the delivery subject, and with sid 2 to the reply subject of the request
    that creates the consumer. A push consumer replies to flow-control requests. A pull consumer requests the next
    `batch` messages whenever fewer than half that many are outstanding.

    Args:
        stamped: the number of messages whose values begin with a stamp (see `DeliveryTracker`). With 0, values are not
            parsed.
    """

    cdef readonly DeliveryTracker stamps
    cdef readonly int64_t pending  # how many undelivered messages the server last reported
    cdef readonly bint answered  # whether the request that creates the consumer was answered
    cdef bint reads_stamps
    cdef uint8_t* answer_data
    cdef size_t answer_size
    cdef uint8_t detail[MAX_DETAIL]
    cdef size_t detail_size
    # The state of a pull consumer
    cdef bytes pull_text
    cdef const uint8_t* pull_data
    cdef size_t pull_size
    cdef int64_t batch
    cdef int64_t asked

    def __cinit__(self, *, int64_t stamped=0):
        self.reads_stamps = stamped > 0
        self.stamps = DeliveryTracker(stamped)
        self.answer_data = <uint8_t*> malloc(MAX_ANSWER)
        if self.answer_data == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.answer_data)

    @property
    def answer(self):
        """The response to the request that creates the consumer."""
        return self.answer_data[:self.answer_size]

    def pull(self, bytes request, int64_t batch):
        """Start pulling messages. `request` is a complete PUB command that requests `batch` of them."""
        if not 0 < len(request) <= MAX_PUB or batch < 1:
            raise ValueError(f"a pull request must have 1 to {MAX_PUB} bytes, and batch must be at least 1")
        self.pull_text = request
        self.pull_data = request
        self.pull_size = len(request)
        self.batch = batch
        self.check(self.ask())

    cdef check(self, int error):
        if error == REFUSED:
            raise RefusedError(_ERRORS[error], "text", self.detail[:self.detail_size])
        BenchmarkReceiver.check(self, error)

    cdef bint waiting(self, int64_t messages) noexcept nogil:
        return self.messages < messages or not self.answered

    cdef int walk(self, const uint8_t* p, size_t size) noexcept nogil:
        cdef const uint8_t* end = p + size
        cdef size_t line, payload
        cdef int kind
        cdef int error = OK
        while p < end and error == OK:
            kind = nats_item(p, <size_t> (end - p), MAX_MESSAGE, &line, &payload)
            if kind == NATS_INCOMPLETE:
                break
            if kind == NATS_BROKEN:
                error = BAD_LINE
            elif kind == NATS_MESSAGE:
                error = self.take(p, line, p + line + 2, payload)
                p += line + 2 + payload + 2
            else:
                error = self.control(p, line)
                p += line + 2
        self.kept = <size_t> (end - p) if error == OK else 0
        memmove(self.received, p, self.kept)
        return self.ask() if error == OK else error

    cdef int ask(self) noexcept nogil:
        """Queue pull requests while fewer than half a batch of messages are outstanding."""
        while self.batch and 2 * (self.asked - self.messages) < self.batch:
            if self.reply_have + self.pull_size > MAX_REPLY:
                return TOO_MUCH_CONTROL
            memcpy(self.reply + self.reply_have, self.pull_data, self.pull_size)
            self.reply_have += self.pull_size
            self.asked += self.batch
        return OK

    cdef int control(self, const uint8_t* p, size_t size) noexcept nogil:
        if size == 4 and memcmp(p, b"PING", 4) == 0:
            return self.add(b"PONG\r\n", 6)
        if size >= 4 and memcmp(p, b"-ERR", 4) == 0:
            return self.refuse(p, size)
        if size >= 3 and (memcmp(p, b"+OK", 3) == 0 or memcmp(p, b"INF", 3) == 0 or memcmp(p, b"PON", 3) == 0):
            return OK
        return BAD_LINE

    cdef int take(self, const uint8_t* line, size_t size, const uint8_t* p, size_t length) noexcept nogil:
        """Handle a message whose line is `MSG|HMSG subject sid [reply] [header size] size`."""
        cdef Word words[MAX_WORDS]
        cdef bint headers = line[0] == c'H'
        cdef int count = split(line, size, words)
        cdef bint replies = count == (6 if headers else 5)
        if not replies and count != (5 if headers else 4):
            return BAD_LINE
        if words[2].size == 1 and words[2].data[0] == c'2':
            if headers:
                return self.refuse(p, length)
            self.answer_size = min(length, <size_t> MAX_ANSWER)
            memcpy(self.answer_data, p, self.answer_size)
            self.answered = True
            return OK
        if headers:
            return self.status(&words[3], replies, p, length)
        if not replies or not self.in_order(&words[3]):
            return OUT_OF_ORDER
        self.messages += 1
        self.data_bytes += <int64_t> (size + 2 + length + 2)
        return self.stamps.take(p, length, self.now) if self.reads_stamps else OK

    cdef bint in_order(self, Word* ack) noexcept nogil:
        """Return whether a message is the consumer's next one, according to its reply subject.

        The subject is $JS.ACK.<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<time>.<pending>.
        """
        cdef const uint8_t* p = ack.data
        cdef const uint8_t* end = p + ack.size
        cdef int64_t number = 0
        cdef int64_t sequence = -1
        cdef int dots = 0
        while p < end:
            if p[0] == c'.':
                if dots == CONSUMER_SEQUENCE:
                    sequence = number
                dots += 1
                number = 0
            else:
                number = number * 10 + (p[0] - c'0')
            p += 1
        self.pending = number
        return dots == ACK_DOTS and sequence == self.messages + 1

    cdef int status(self, Word* reply, bint replies, const uint8_t* p, size_t length) noexcept nogil:
        """Handle a status message. Status 100 is a heartbeat or a flow-control request, and may need a reply."""
        cdef const uint8_t* stalled
        cdef const uint8_t* end
        if length < 12 or memcmp(p, b"NATS/1.0 100", 12) != 0:
            return self.refuse(p, length)
        if replies:
            return self.reply_to(reply.data, reply.size)
        stalled = find(p, length, b"Nats-Consumer-Stalled: ", 23)
        if stalled == NULL:
            return OK
        stalled += 23
        end = <const uint8_t*> memchr(stalled, c'\r', <size_t> (p + length - stalled))
        return BAD_LINE if end == NULL else self.reply_to(stalled, <size_t> (end - stalled))

    cdef int reply_to(self, const uint8_t* subject, size_t size) noexcept nogil:
        if size + 16 > MAX_PUB:
            return BAD_LINE
        if self.add(b"PUB ", 4) or self.add(subject, size) or self.add(b" 0\r\n\r\n", 6):
            return TOO_MUCH_CONTROL
        return OK

    cdef int add(self, const uint8_t* p, size_t size) noexcept nogil:
        if self.reply_have + size > MAX_REPLY:
            return TOO_MUCH_CONTROL
        memcpy(self.reply + self.reply_have, p, size)
        self.reply_have += size
        return OK

    cdef int refuse(self, const uint8_t* p, size_t size) noexcept nogil:
        self.detail_size = min(size, <size_t> MAX_DETAIL)
        memcpy(self.detail, p, self.detail_size)
        return REFUSED


cdef int split(const uint8_t* p, size_t size, Word* words) noexcept nogil:
    """Split a line at spaces. Returns the number of words, or MAX_WORDS + 1 if there are too many."""
    cdef const uint8_t* end = p + size
    cdef const uint8_t* space
    cdef int count = 0
    while count < MAX_WORDS:
        space = <const uint8_t*> memchr(p, c' ', <size_t> (end - p))
        words[count].data = p
        words[count].size = <size_t> ((end if space == NULL else space) - p)
        count += 1
        if space == NULL:
            return count
        p = space + 1
    return MAX_WORDS + 1
