# The data path's side of pacing, by which the streams take turns on a NATS connection that a slow subscriber stalls.
#
# net/nats/pacing.py explains and decides that. While no connection is stalled, the data path only counts its bytes.
#
# Uses: bytes, read_cycle

cdef enum:
    MARK_INTERVAL_BYTES = 524288


cdef class NatsPacerBase:
    """Counts what is published on one connection. `NatsPacer` (net/nats/pacing.py) watches and paces it."""

    cpdef int count_written(self, size_t size) except -1:
        if not self.is_active:
            self.unmarked += size
            if self.unmarked >= MARK_INTERVAL_BYTES:
                size = self.unmarked
                self.unmarked = 0
                self.mark(size)
        return 0

    def mark(self, size_t size) -> None:
        """Handle that `size` more bytes have been written."""


@cython.final
cdef class WaitingCommands:
    """PUB and HPUB commands that wait for the turn of their stream."""

    def __init__(self, SendBuffer upstream not None, bytes commands not None):
        self.upstream = upstream
        self.commands = commands
        self.size = len(commands)

    def send(self, size_t limit) -> tuple:
        """Write commands until they reach `limit` bytes, and return their size and their number.

        Like all bytes of a send buffer, they are lost if its connection has been closed.
        """
        cdef const uint8_t* start = <const uint8_t*> self.commands + self.sent
        cdef const uint8_t* end = <const uint8_t*> self.commands + self.size
        cdef size_t size = 0, count = 0
        cdef uint64_t payload = 0
        while start + size < end and size < limit:
            size += publish_command_size(start + size, end, &payload)
            count += 1
        if self.upstream.is_open:
            self.upstream.send(start, size)
        self.sent += size
        self.is_finished = self.sent == self.size
        return size, count


cdef size_t publish_command_size(const uint8_t* p, const uint8_t* end, uint64_t* payload) noexcept:
    cdef const uint8_t* line_end = <const uint8_t*> memchr(p, 13, end - p)
    cdef const uint8_t* digits = line_end
    while (digits - 1)[0] != 32:
        digits -= 1
    get_decimal(digits, line_end - digits, payload)
    return line_end - p + payload[0] + 4
