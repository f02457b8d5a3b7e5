# The offsets, times and rates of a replica, which each batch updates.
#
# Uses: nothing

cdef enum:
    INITIAL_ENTRIES = 16  # the initial capacity of an `OffsetTimeline`
    MAX_ENTRIES = 65536
    SHARED_ENTRIES = 1048576
    METER_SECONDS = 30

cdef size_t shared_entries_left = SHARED_ENTRIES


@cython.final
cdef class OffsetTimeline:
    """The times at which a replica's synced or committed offset advanced, for `liftbridge explain`.

    The times are kept only in memory. There is one entry per advance, however many messages it covers, and no time for
    an offset whose advance was not observed. A timeline has at most MAX_ENTRIES entries, and those beyond its
    INITIAL_ENTRIES come from a process-wide budget of SHARED_ENTRIES. A timeline that cannot grow drops its older half.
    """

    def __dealloc__(self):
        global shared_entries_left
        if self.capacity > INITIAL_ENTRIES:
            shared_entries_left += self.capacity - INITIAL_ENTRIES
        free(self.moves)

    cpdef int record(self, int64_t end, int64_t now) except -1:
        """Record that the offset advanced to `end` at `now`, in ns since the epoch."""
        if end > self.end:
            if self.count == self.capacity:
                self.make_room()
            self.moves[self.count].end = self.end = end
            self.moves[self.count].time = now
            self.count += 1
        return 0

    def continue_at(self, int64_t end) -> None:
        """Set the tracked offset to `end`: discard later entries, and record skipped offsets with an unknown time."""
        while self.count and self.moves[self.count - 1].end > end:
            self.count -= 1
        self.end = self.moves[self.count - 1].end if self.count else 0
        self.record(end, 0)

    def time_of(self, int64_t offset) -> int:
        """Return when the tracked offset advanced past `offset`, in ns since the epoch, or 0 if that is unknown."""
        cdef size_t low = 0, high = self.count, middle
        while low < high:
            middle = (low + high) // 2
            if self.moves[middle].end <= offset:
                low = middle + 1
            else:
                high = middle
        return self.moves[low].time if low < self.count else 0

    cdef int make_room(self) except -1:
        global shared_entries_left
        cdef size_t capacity = 2 * self.capacity if self.capacity else INITIAL_ENTRIES
        cdef TimelineEntry* grown
        if capacity > MAX_ENTRIES or self.capacity > shared_entries_left:
            self.count //= 2
            memcpy(self.moves, self.moves + self.count, self.count * sizeof(TimelineEntry))
            self.moves[0].time = 0  # the first entry now also covers the dropped offsets, whose times are unknown
            return 0
        grown = <TimelineEntry*> realloc(self.moves, capacity * sizeof(TimelineEntry))
        if grown == NULL:
            raise MemoryError
        shared_entries_left -= self.capacity
        self.moves = grown
        self.capacity = capacity
        return 0


@cython.final
cdef class TrafficMeter:
    """The message and byte rates of a partition in one direction. `now` is a time of the monotonic clock.

    The rates are computed on demand from two samples at least METER_SECONDS apart, so no background task is needed, and
    an idle partition costs nothing.
    """

    def __init__(self, now=None):
        self.before.time = self.latest.time = time.monotonic() if now is None else now

    cpdef void add(self, int64_t messages, int64_t size, double now) noexcept:
        if now - self.latest.time >= 2 * METER_SECONDS:  # there was no traffic in the last period
            self.latest = self.total
            self.latest.time = now - METER_SECONDS
            self.rotate(now)
        elif now - self.latest.time >= METER_SECONDS:
            self.rotate(now)
        self.total.messages += messages
        self.total.size += size

    cdef void rotate(self, double now) noexcept:
        self.before = self.latest
        self.latest = self.total
        self.latest.time = now

    def rates(self, double now) -> tuple[float, float]:
        """Return the messages and bytes per second, averaged over the last 30 to 90 seconds."""
        cdef double seconds
        self.add(0, 0, now)
        seconds = max(now - self.before.time, 1.0)  # so that a single early message does not look like a high rate
        return (self.total.messages - self.before.messages) / seconds, (self.total.size - self.before.size) / seconds


@cython.final
cdef class FirstAndLastEventTime:
    """The first and the latest time of an event since the start of the server, in ns. 0 means never."""

    cpdef void record(self, int64_t now) noexcept:
        self.first = self.first or now
        self.latest = now


@cython.final
cdef class DurationHistogram:
    """A histogram of durations, with one bucket per upper bound (in seconds) and one for longer durations."""

    def __init__(self, tuple bounds not None):
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)

    cpdef int record(self, double seconds) except -1:
        cdef Py_ssize_t bucket = 0
        while bucket < len(self.bounds) and <double> self.bounds[bucket] < seconds:
            bucket += 1
        self.counts[bucket] += 1
        self.seconds += seconds
        return 0


cdef class DiskSpaceMonitorBase:
    """Counts the bytes of each batch for `DiskSpaceMonitor` (broker/datadir/free_space.py), which checks the disk."""

    cpdef stored(self, int64_t size):
        """Count `size` newly stored bytes, and check the free space after every `_step` bytes."""
        self._stored += size
        if self._stored >= self._step > 0:
            self.look()

    # -- for the subclass to define

    def look(self):
        """Check the free space, and reset `_stored`."""
        raise NotImplementedError


cdef class ReplicaLogBase:
    """The high watermark, statistics and sync scheduling of a replica.

    This class has what runs for each batch. `ReplicaLog` (broker/partitions/replica/replica_log.py) opens and closes
    the log, handles its failures, and documents the attributes.
    """

    def __cinit__(self):
        self.high_watermark = -1
        self._received = FirstAndLastEventTime()
        self.stored = TrafficMeter()
        self.sent = TrafficMeter()
        self.sync_times = OffsetTimeline()
        self.commit_times = OffsetTimeline()

    def __init__(self, GroupCommitFlusher flusher, CommitWaiters waiters):
        self.flusher = flusher
        self.waiters = waiters

    @property
    def received(self):
        return self._received

    @received.setter
    def received(self, FirstAndLastEventTime received not None):
        self._received = received

    @property
    def settings(self):
        return self._settings

    @settings.setter
    def settings(self, PartitionSettings settings):
        self._settings = settings
        self.acks_need_sync = settings.sync_policy == "always"
        self.delays_syncs = settings.sync_policy == "interval"
        self.batch_seconds = settings.batch_max_time / 1e9
        self.sync_bytes = settings.sync_bytes

    cpdef int advance(self, int64_t high_watermark) except -1:
        """Raise the high watermark if the new value is higher, and serve the waiting subscribers."""
        if high_watermark > self.high_watermark:
            self.high_watermark = high_watermark
            self.waiters.committed()
            if (on_commit := self.on_commit) is not None:
                self.on_commit = None
                on_commit()
        return 0

    def request_sync(self, LogBase log) -> None:
        """Request a sync as the sync policy requires. Rolled segments are synced even under the policy `never`."""
        self.request_sync_of(<LogWriterBase?> log.writer)

    cdef int request_sync_of(self, LogWriterBase log) except -1:
        if self.delays_syncs and log._written_bytes - log._synced_bytes < self.sync_bytes:
            self.flusher.request(log, self._on_synced, self._on_sync_failed, delay=self._settings.sync_interval / 1e9)
        elif self.acks_need_sync or self.delays_syncs or log.unsynced:
            self.flusher.request(log, self._on_synced, self._on_sync_failed)
        return 0

    def _on_synced(self, synced_offset) -> None:
        """Handle the end of a sync. Everything below `synced_offset` is on disk."""
        self.sync_times.record(synced_offset, wall_clock())
        self.role.synced(synced_offset)

    # -- for the subclass to define

    def make_sink(self, owner):
        """Return a `PartitionSink` that continues at the end of the log."""
        raise NotImplementedError

    def send_refusals(self, sink):
        """Send the negative acks of a sink."""
        raise NotImplementedError

    def send_acks(self, commands):
        """Send encoded acks to NATS publishers."""
        raise NotImplementedError

    def contain(self, task, error):
        """Handle an unexpected exception."""
        raise NotImplementedError

    def _on_sync_failed(self, error):
        """Handle a sync that has failed."""
        raise NotImplementedError
