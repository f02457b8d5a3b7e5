# The outgoing bytes of a link between servers. Everything that one read cycle adds leaves in one frame.
#
# Invariants:
# - Bytes leave in the order in which they were added. Nothing is sent inline while `queue` has earlier ones.
# - A payload directly follows the message whose last record describes it.

cdef enum:
    # The maximum size of a message that packs the records of many partitions. It is handled without a pause.
    MAX_RECORDS_BYTES = 8192
    MAX_FRAME_BYTES = 262144  # what a call accepts without waiting


cdef bytes message_prefix(size_t size):
    cdef uint8_t prefix[5]
    prefix[:] = [0, <uint8_t> (size >> 24), <uint8_t> (size >> 16), <uint8_t> (size >> 8), <uint8_t> size]
    return prefix[:5]


@cython.final
cdef class LinkOutput:
    """Collects the messages of a link, and sends them at the end of the read cycle.

    Arguments:
        send_at_once: sends bytes if all of them fit, and otherwise returns False.
        wake: wakes the link's task, which must call `flush` and then send the items of `queue`.
        lose: closes the link with a reason.
        max_queued: the bytes that may wait for a server that keeps sending, but does not read.
    """

    cdef readonly Deque queue
    cdef object send_at_once, wake, lose
    cdef ReadCycle read_cycle
    cdef double max_queued
    cdef list records, parts
    cdef size_t records_size, parts_size, queued_size
    cdef bint is_due, is_closed

    def __init__(self, send_at_once, wake, lose, ReadCycle read_cycle, double max_queued):
        self.send_at_once = send_at_once
        self.wake = wake
        self.lose = lose
        self.read_cycle = read_cycle
        self.max_queued = max_queued
        self.queue = deque()
        self.records = []
        self.parts = []

    cpdef add_record(self, bytes record):
        """Add a record to the current message."""
        if not record:
            return
        if self.records_size + len(record) > MAX_RECORDS_BYTES:
            self.end_records()
        self.records.append(record)
        self.records_size += len(record)
        self.flush_soon()

    cpdef add_message(self, bytes message):
        """Add a message of its own."""
        self.end_records()
        self.add_part(message_prefix(len(message)))
        self.add_part(message)
        self.flush_soon()

    cdef flush_soon(self):
        if not self.is_due:
            self.is_due = True
            if not self.read_cycle.before_end(self.flush):
                self.wake()

    cdef end_records(self):
        if self.records:
            self.add_part(message_prefix(self.records_size) + b"".join(self.records))
            self.records = []
            self.records_size = 0

    cdef add_part(self, bytes part):
        if self.parts_size + len(part) > MAX_FRAME_BYTES:
            self.send_parts()
        self.parts.append(part)
        self.parts_size += len(part)
        if self.parts_size >= MAX_FRAME_BYTES:  # a large part is sent alone, without a copy
            self.send_parts()

    cdef send_parts(self):
        cdef bytes frame = b"".join(self.parts)
        self.parts = []
        self.parts_size = 0
        try:
            if not frame or self.is_closed or (not self.queue and self.send_at_once(frame)):
                return
        except Exception:
            self.lose("this server has failed to send")  # the other end could not decode later frames
            raise
        self.queue.append(frame)
        self.queued_size += len(frame)
        self.wake()
        if self.queued_size > self.max_queued:
            self.lose("the other server does not read its messages")

    def remove_sent(self) -> None:
        """Remove the first item of `queue`, which the task has sent."""
        if not self.is_closed:
            self.queued_size -= len(self.queue.popleft())

    def flush(self) -> None:
        """Send or queue everything that has been added."""
        self.is_due = False
        self.end_records()
        self.send_parts()

    def close(self) -> None:
        """Drop all that has not been sent, now and in the future."""
        self.is_closed = True
        self.queue.clear()
