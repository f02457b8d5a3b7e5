# The steady state of a `Consume` call: numbers its responses, and applies the client's commits.
#
# The subclasses in broker/groups/consume document the attributes and the invariants. They add notices, waiting and
# errors.

cdef extern from "native/shared/headers.h" nogil:
    enum:
        GRPC_PREFIX

    ctypedef struct stored_field:
        uint64_t tag
        const uint8_t* data
        size_t length

    const uint8_t* stored_field_read(const uint8_t* p, const uint8_t* end, stored_field* field)
    const uint8_t* varint_read(const uint8_t* p, const uint8_t* end, uint64_t* value)
    uint8_t* varint_write(uint8_t* out, uint64_t value)
    uint8_t* grpc_prefix_write(uint8_t* out, uint32_t length)

cdef extern from "native/shared/fields.h":
    enum:
        TAG_COMMIT "(CONSUME_REQUEST_COMMIT_FIELD << 3)"
        TAG_RESPONSE_ID "(CONSUME_RESPONSE_ID_FIELD << 3)"
        TAG_BATCH_RECORD "(RECORD_BATCH_RECORDS_FIELD << 3 | 2)"
        TAG_RECORD_OFFSET "(RECORD_OFFSET_FIELD << 3)"


cdef const uint8_t* message_end(const uint8_t* p, const uint8_t* end) except NULL:
    """Return the end of the length-prefixed message at `p`. Raises ValueError if it is cut off or compressed."""
    cdef size_t length
    if end - p >= GRPC_PREFIX and not p[0]:
        length = (<size_t> p[1] << 24) | (<size_t> p[2] << 16) | (<size_t> p[3] << 8) | p[4]
        if length <= <size_t> (end - p - GRPC_PREFIX):
            return p + GRPC_PREFIX + length
    raise ValueError("a gRPC message is incomplete")


cdef bytes joined_message(bytes head, const uint8_t* body, size_t size):
    cdef bytes message = PyBytes_FromStringAndSize(NULL, GRPC_PREFIX + len(head) + size)
    cdef uint8_t* out = grpc_prefix_write(<uint8_t*> PyBytes_AS_STRING(message), len(head) + size)
    memcpy(out, PyBytes_AS_STRING(head), len(head))
    memcpy(out + len(head), body, size)
    return message


@cython.final
cdef class BatchCutter:
    """A position in whole, length-prefixed `RecordBatch` messages, which it cuts to the size that a member needs.

    Each call gets the same bytes again, so that the server's budget can drop them in between.
    """

    cdef readonly Py_ssize_t position
    cdef readonly int64_t count, first_offset, last_offset  # of the records that were taken last
    cdef Py_ssize_t message_end

    def take(self, const uint8_t[::1] frames not None, int64_t max_records, Py_ssize_t max_bytes) -> bytes:
        """Return a message with the next records, or else the next message without any. Raises ValueError."""
        if not self.message_end <= frames.shape[0] > self.position:
            raise ValueError("there are no further records")
        return self.cut(None, &frames[0], frames.shape[0], max_records, max_bytes)

    cdef bytes cut(self, bytes whole, const uint8_t* data, size_t size, int64_t max_records, Py_ssize_t max_bytes):
        """Like `take`, but return `whole`, which owns `data`, if the result equals it."""
        cdef const uint8_t* p = data + self.position
        cdef const uint8_t* end = data + self.message_end
        cdef const uint8_t* start = p
        cdef const uint8_t* next_end
        cdef list pieces = []
        self.count = 0
        while self.count < max_records and p < data + size:
            if p == end:
                next_end = message_end(p, data + size)
                has_records = next_end > p + GRPC_PREFIX and p[GRPC_PREFIX] == TAG_BATCH_RECORD
                if self.count:
                    if not has_records or next_end - data - self.position > max_bytes:
                        break
                    pieces.append(start[: p - start])
                start = p + GRPC_PREFIX
                end = next_end
                if not has_records:
                    p = end
                    break
                p = start
            p = self.read_record(p, end)
        self.position = p - data
        self.message_end = end - data
        if whole is not None and start == data + GRPC_PREFIX and p == data + size:
            return whole
        return joined_message(b"".join(pieces), start, p - start)

    cdef const uint8_t* read_record(self, const uint8_t* p, const uint8_t* end) except NULL:
        cdef stored_field record
        cdef uint64_t offset = 0  # which is omitted; any other offset is the first field
        p = stored_field_read(p, end, &record)
        if p == NULL or record.tag != TAG_BATCH_RECORD:
            raise ValueError("a record batch is malformed")
        if record.length and record.data[0] == TAG_RECORD_OFFSET:
            varint_read(record.data + 1, p, &offset)
        self.last_offset = <int64_t> offset
        if not self.count:
            self.first_offset = self.last_offset
        self.count += 1
        return p


cdef enum:
    RESPONSES_PER_HANDLER = 2  # of a client with several handlers: one that it works on, and the next


cdef class PartitionFeedBase


@cython.final
cdef class UncommittedResponse:
    """A response, and the positions that its commit advances."""

    cdef readonly int64_t id, records
    cdef readonly double sent_at
    cdef readonly bytes fields  # the encoded `ConsumeResponse`, without its id and records
    cdef readonly dict progress
    cdef readonly PartitionFeedBase feed  # None if it has no records
    cdef readonly Position position
    cdef readonly int64_t after, last  # its records have offsets above `after`, and up to `last`
    cdef public object start  # the client's answer to an assignment
    cdef public Event committed  # to be set, if any


cdef class ResponseQueueBase(DeferredReaders):
    """The base of `ResponseQueue`: sends responses and applies commits, if that needs no waiting."""

    cdef readonly WorkWindow window
    cdef readonly Wakeup advanced, room
    cdef readonly Deque _uncommitted, _unsent
    cdef Http2MessageStream outlet
    cdef Member member
    cdef readonly int64_t records, _last_id
    cdef public double _committed_at
    cdef public bint is_draining
    cdef int64_t batches  # uncommitted responses with records
    cdef int64_t handlers  # how many partitions the client handles at once

    def __init__(
        self, Http2MessageStream outlet, Member member, WorkWindow window, int64_t handlers, now, Wakeup advanced,
        Wakeup room,
    ):
        self.handlers = handlers
        self.outlet = outlet
        self.member = member
        self.now = now
        self._uncommitted = deque()
        self._unsent = deque()  # the first is being sent
        self.window = window
        self.advanced = advanced
        self.room = room

    cdef bint is_full(self) except -1:
        if self.handlers > 1 and not self.window.is_fixed:
            return self.batches >= RESPONSES_PER_HANDLER * self.handlers
        return self.records >= self.window.max_records or self.batches >= self.window.max_batches

    cpdef bint has_room(self) except -1:
        """Return whether records may be sent."""
        return not (self.is_full() or self._unsent or self.is_draining) and self.now() < self.member.lease_end

    cpdef UncommittedResponse send(self, bytes fields, bytes batch, int64_t records):
        """Send a response that has these encoded fields, and the records of a length-prefixed `RecordBatch`."""
        cdef UncommittedResponse response = UncommittedResponse.__new__(UncommittedResponse)
        cdef uint8_t number[11]
        cdef bytes head, frame
        cdef MessageCompressor compressor
        response.id = self._last_id = self._last_id + 1
        response.records = records
        response.sent_at = self.now()
        response.fields = fields
        response.progress = {}
        self._uncommitted.append(response)
        self.records += records
        self.batches += records > 0
        number[0] = TAG_RESPONSE_ID
        head = number[: varint_write(number + 1, response.id) - number] + fields
        assert len(batch) >= GRPC_PREFIX
        if records and (compressor := self.outlet.compressor) is not None:
            frame = compressor.with_header(head, batch)
        else:
            frame = joined_message(head, <const uint8_t*> batch + GRPC_PREFIX, len(batch) - GRPC_PREFIX)
        self._write(frame)
        return response

    cpdef _write(self, bytes frame):
        if self._unsent or not (self.outlet.responding and self.outlet.send_at_once(frame)):
            self._send_later(frame)

    cpdef advance(self, Position position, int64_t offset):
        """Count a partition as handled up to `offset`, once all responses so far are committed."""
        if self._uncommitted:
            (<UncommittedResponse> self._uncommitted[-1]).progress[position] = offset
        else:
            position.handled = offset
            self.advanced.set()

    def take_commits(self, bytes messages not None) -> int:
        """Apply the leading requests that have only a valid commit, and return their size. An `inline_handler`."""
        cdef const uint8_t* data = messages
        cdef const uint8_t* p = data
        cdef const uint8_t* end
        cdef uint64_t commit
        cdef list commits = []
        while p < data + len(messages) and not self.is_draining:  # the call's task ends a draining call
            end = message_end(p, data + len(messages))
            if end == p + GRPC_PREFIX or p[GRPC_PREFIX] != TAG_COMMIT:
                break
            if varint_read(p + GRPC_PREFIX + 1, end, &commit) != end or commit > <uint64_t> self._last_id:
                break
            commits.append(commit)
            p = end
        self._apply(commits)
        return p - data

    cpdef _apply(self, list commits):
        """Apply commits that have arrived together, and adapt the window to them."""
        cdef UncommittedResponse response
        cdef Position position
        cdef int64_t commit, records = 0, batches = 0, batches_before, handlings = 0, held = self.batches
        cdef double now = self.now()
        cdef bint has_advanced = False
        if not self._uncommitted:
            return
        # The handler is busy from the arrival of a response, and its commit needs the rest of a round trip.
        response = self._uncommitted[0]
        cdef double since = max(self._committed_at, response.sent_at + <double> self.window.round_trip)
        for commit in commits:
            batches_before = batches
            while self._uncommitted and (<UncommittedResponse> self._uncommitted[0]).id <= commit:
                response = self._uncommitted.popleft()
                self._committed_at = now
                if not response.records:
                    self.window.on_notice_committed(now - response.sent_at)
                elif self.handlers > 1:
                    self._release(response)
                    self._measure_alone(response)
                else:
                    self._release(response)
                    records += response.records
                    batches += 1
                for position, offset in response.progress.items():
                    position.handled = offset
                    has_advanced = True
                if response.committed is not None:
                    response.committed.set()
            handlings += batches > batches_before
        if has_advanced and not self.advanced.is_set:
            self.advanced.set()
        if records:
            self.window.on_commit(records, batches, now - since, has_more=self.batches > 0, commits=handlings)
        if self.batches < held:
            self.use_room()

    cpdef _release(self, UncommittedResponse response):
        """Take a response with records out of the window."""
        self.records -= response.records
        self.batches -= 1
        response.feed.batches -= 1
        if self.handlers > 1:
            response.feed.changed.wake()

    cpdef _measure_alone(self, UncommittedResponse response):
        """Adapt the window to a handled response by its age, because commits of other handlers say nothing of it."""
        self.window.on_commit(response.records, 1, self.now() - response.sent_at - self.window.round_trip)

    cpdef use_room(self):
        """Let the partitions send, because the window has changed."""
        if not self.room.is_set:
            self.room.set()
        if self.since:
            self.serve_deferred()

    # -- for the subclass to define

    def _send_later(self, bytes frame) -> None:
        """Add a response to `_unsent`, for the call's task to send."""
        raise NotImplementedError


cdef class PartitionFeedBase:
    """The base of `PartitionFeed`: the outlet of one partition of a member."""

    cdef readonly ResponseQueueBase _responses
    cdef readonly OwnedPartition _owned
    cdef readonly Wakeup changed
    cdef public int64_t _last
    cdef public bint _is_interrupted  # the current subscription is being cancelled, and may send nothing
    cdef int64_t batches  # its uncommitted responses
    cdef object granted  # the tenure in which records may be sent
    cdef bytes fields
    cdef Py_ssize_t max_bytes

    def __init__(
        self, ResponseQueueBase responses not None, OwnedPartition owned, granted, bytes fields not None,
        Py_ssize_t max_bytes, Wakeup changed,
    ):
        self.changed = changed
        self._responses = responses
        self._owned = owned
        self.granted = granted
        self.fields = fields
        self.max_bytes = max_bytes

    @property
    def room(self) -> int:
        return self.max_bytes if self._may_send() else 0

    cpdef bint _has_its_share(self) except -1:
        """Return whether more of its records would take the room of partitions that other handlers could work on."""
        return self._responses.handlers > 1 and self.batches >= RESPONSES_PER_HANDLER

    cpdef bint _may_send(self) except -1:
        if self._is_interrupted or self._has_its_share():
            return False
        return self._owned.tenure is self.granted and self._responses.has_room()

    def send_at_once(self, bytes data not None) -> bool:
        """Send `RecordBatch` messages if they continue the partition and fit into one response."""
        cdef BatchCutter cutter = BatchCutter.__new__(BatchCutter)
        if not (data and self._may_send()):
            return False
        batch = cutter.cut(data, data, len(data), self._responses.window.batch_records, self.max_bytes)
        if not cutter.count or cutter.position < len(data) or cutter.first_offset <= self._last:
            return False
        self._send_records(batch, cutter)
        return True

    cpdef _send_records(self, bytes batch, BatchCutter cutter):
        cdef UncommittedResponse response = self._responses.send(self.fields, batch, cutter.count)
        response.feed = self
        response.position = self._owned.position
        response.after = self._last
        response.last = self._last = cutter.last_offset
        response.progress[response.position] = response.last
        self.batches += 1
