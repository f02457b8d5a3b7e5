# Counts what each gRPC client publishes to each stream. broker/publishing/publishers.py names the clients, reports
# them, and removes the idle ones.
#
# The clock is read once per batch of requests, and the table is searched only when the stream changes.
#
# Invariant: every message is counted exactly once, even if the table is full.
#
# Uses: progress

@cython.final
cdef class PublisherTraffic:
    """What one publisher has sent to one stream."""

    def __init__(self, double now):
        self.meter = TrafficMeter(now)
        self.since = time.time_ns()

    @property
    def messages(self) -> int:
        return self.meter.total.messages


@cython.final
cdef class PublisherTable:
    """The recent publishers of all streams on this server.

    A publisher has several names, each of which is shared by more publishers than the one before. It is counted under
    the first name that has an entry or for which there is room. Each further name gives a stream room for
    `max_per_name` more entries, up to `max_count` in the whole table. The last name always gets an entry.
    """

    def __init__(self, size_t max_per_name, size_t max_count):
        self.streams = {}
        self.max_per_name = max_per_name
        self.max_count = max_count

    cdef PublisherTraffic find(self, bytes stream_id, tuple names, double now):
        cdef dict entries = self.streams.get(stream_id)
        cdef PublisherTraffic traffic
        cdef size_t room = 0
        if entries is None:
            entries = self.streams[stream_id] = {}
        for name in names:
            if (traffic := entries.get(name)) is not None:
                return traffic
            room += self.max_per_name
            if <size_t> len(entries) < room and self.count < self.max_count:
                break
        traffic = entries[name] = PublisherTraffic(now)
        self.count += 1
        return traffic

    def remove_idle(self, bytes stream_id, double before) -> None:
        """Remove the publishers of a stream whose last message is older than `before`."""
        cdef dict entries = self.streams.pop(stream_id, {})
        cdef dict kept = {
            name: traffic for name, traffic in entries.items() if (<PublisherTraffic> traffic).active_at >= before
        }
        self.count -= len(entries) - len(kept)
        if kept:
            self.streams[stream_id] = kept


@cython.final
cdef class PublisherCounter:
    """Counts the messages of one client in `table`. Call `end_batch` after `add`, before any other task runs."""

    def __init__(self, PublisherTable table not None, tuple names not None):
        assert names, "a publisher needs a name"
        self.table = table
        self.names = names

    cpdef int add(self, bytes stream_id, int64_t messages, int64_t size) except -1:
        if stream_id is not self.stream_id:
            if self.stream_id is None:
                self.now = time.monotonic()
            self.traffic = self.table.find(stream_id, self.names, self.now)
            self.traffic.active_at = self.now
            self.stream_id = stream_id
        self.traffic.meter.add(messages, size, self.now)
        return 0

    cpdef void end_batch(self) noexcept:
        self.stream_id = None
        self.traffic = None
