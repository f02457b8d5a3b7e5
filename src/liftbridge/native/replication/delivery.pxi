# Hands each commit to the readers that wait at the end of its partition, without waking their tasks.
#
# A reader is a position, a filter, a framing and an outlet, whose room is its credit. Readers with the same position
# and framing get the same bytes from one read. Those that filter by key or subject are called watchers. They share one
# position while they sleep, and an index of their filters finds the few that a commit concerns.
#
# A burst fills the window of a group member for a moment. Its unfiltered readers are then *deferred*: they sleep on,
# and are served when the member's commit makes room. Nothing is read before then, so no stale data waits.
#
# Invariants:
# - A reader is served only while its task sleeps, so the two never send at the same time.
# - Whatever is not an ordinary commit wakes the task: a gap, damage, data that is not in memory, a full outlet unless
#   the reader is deferred, the end of the range, or a change of the partition. The task checks whether the partition
#   may be read before it sleeps.
# - A server whose lease has expired may have missed an erasure (erasure_guard.py). It leaves deferred readers to their
#   tasks, and as a follower also the commits.
# - A deferred reader gets only recent messages, in one response. Anything else is a backlog, for which its task makes
#   further checks.
# - A sleeping watcher's filter matches no message between its own offset and the shared position.

REPORT_OFFSETS = 65_536
"""How many offsets a filter may skip before its reader is told of them."""

cdef enum:
    INDEX_FRAMING = 1 << 30  # never splits a read into several messages
    MAX_FILTERED_BYTES = 65536
    # Each filter reads a commit for itself, which blocks the event loop. After this many offsets in all, the remaining
    # ones are left to their tasks, which take turns.
    MAX_FILTERED_OFFSETS = 16384
    MAX_INDEXED_READS = 64  # for the same reason

cdef double MAX_DEFERRAL_SECONDS = 0.25  # after this long, a reader has a backlog, which its task delivers


cpdef bint may_be_read(PartitionReplica partition, bint replica) except -1:
    """Return whether this server may serve a reader of a partition. With `replica`, a follower may too."""
    return not partition.cut_off and (partition.readable if replica else partition.serves_as_leader)


cdef class FilteredScanBase:
    """The base of `FilteredScan` (broker/partitions/reading/scans.py): how far a filter has read."""

    cdef public RecordFilter only
    cdef public bint reports, slow
    cdef public int64_t _skipped, _offset, _timestamp

    cpdef record_read(self, int64_t offset, int64_t next_offset, Py_ssize_t size, TrafficMeter sent):
        """Count a read from `offset` to `next_offset`, in either direction, that has returned `size` bytes."""
        if size:
            sent.add(self.only.passed, size, time.monotonic())
        if self.reports and next_offset != offset:
            self._skipped += abs(next_offset - offset) - <int64_t> self.only.passed
            self._offset = next_offset - 1 if next_offset > offset else next_offset + 1
            self._timestamp = self.only.timestamp


cdef class LiveReaderSetBase
cdef class DeferredReaders


cdef class LiveReaderBase:
    """The base of `LiveReader` (broker/partitions/reading/live.py): sends commits to a sleeping subscription."""

    cdef readonly LiveReaderSetBase readers
    cdef readonly NonblockingResponseSender outlet
    cdef readonly FilteredScanBase scan
    cdef readonly int64_t number  # watchers are served in this order
    cdef DeferredReaders deferred  # None unless it may be deferred
    cdef object framing
    cdef bint may_follow
    cdef int64_t next_offset, end

    def __init__(
        self, LiveReaderSetBase readers not None, NonblockingResponseSender outlet, framing, FilteredScanBase scan, *,
        bint replica, DeferredReaders deferred,
    ):
        self.readers = readers
        self.outlet = outlet
        self.framing = framing
        self.scan = scan
        self.may_follow = replica
        self.deferred = deferred if scan is None else None
        self.number = readers.last_number = readers.last_number + 1

    @property
    def offset(self) -> int:
        """The next offset to read."""
        self.advance_to_shared()
        return self.next_offset

    def end_deferral(self) -> None:
        if self.deferred is not None:
            self.deferred.since.pop(self, None)

    cpdef advance_to_shared(self):
        """Advance a sleeping watcher to the shared position."""
        cdef LiveReaderSetBase readers = self.readers
        if self.next_offset < readers.watched_offset and self in readers.watchers:
            if self.scan.reports:
                self.scan._skipped += readers.watched_offset - self.next_offset
                self.scan._offset = readers.watched_offset - 1
                self.scan._timestamp = readers.watched_timestamp
            self.next_offset = readers.watched_offset

    cdef bint send(self, LogReader log, TrafficMeter sent, int64_t limit, dict reads) except -1:
        """Send the messages before `limit`, and return whether the task may go on sleeping."""
        cdef int64_t room, next_offset
        cdef bytes data
        if self.deferred is not None and self.deferred.defer(self):
            return True
        room = self.outlet.room
        if room <= 0 or (self.scan is not None and self.scan.slow):
            return False
        limit = min(limit, self.end)
        if self.scan is None:
            place = self.next_offset, limit, self.framing
            if (read := reads.get(place)) is None or len(read[0]) > room:
                read = reads[place] = log.read_frames(self.next_offset, limit, self.framing, room, True)
        else:
            self.scan.only.reset()
            room = min(room, <int64_t> MAX_FILTERED_BYTES)
            read = log.read_frames(self.next_offset, limit, self.framing, room, True, self.scan.only)
        data, next_offset = read
        if data and not self.outlet.send_at_once(data):
            return False
        if self.scan is not None:
            self.scan.record_read(self.next_offset, next_offset, len(data), sent)
        elif data:
            sent.add(next_offset - self.next_offset, len(data), time.monotonic())
        self.next_offset = next_offset
        return limit <= next_offset < self.end and (self.scan is None or self.scan._skipped < REPORT_OFFSETS)


cdef class LiveReaderSetBase:
    """The base of `LiveReaderSet`: serves the sleeping readers of a partition. The subclass has the Trio code."""

    cdef readonly PartitionReplica partition
    cdef readonly dict unindexed, watchers  # the tasks of the sleeping readers
    cdef public FilterIndex index  # once there is a watcher
    cdef public bint wants_reports  # whether the next commit has to call `schedule_reports`
    cdef int64_t last_number, watched_offset, watched_timestamp
    cdef PartitionLeaderLease lease
    cdef object now

    def __init__(self, PartitionReplica partition, PartitionLeaderLease lease, now):
        self.partition = partition
        self.lease = lease
        self.now = now
        self.unindexed = {}
        self.watchers = {}

    def add_sleeping(self, LiveReaderBase reader not None, task, int64_t offset, int64_t end, bint is_watcher) -> None:
        """Serve a reader from `offset`, which is not committed yet, until it has reached `end`."""
        cdef ReplicaLog replica_log = self.partition.replica_log
        if not self.watchers:
            self.watched_offset = replica_log.high_watermark + 1
        reader.next_offset = offset
        reader.end = end
        (self.watchers if is_watcher else self.unindexed)[reader] = task

    cpdef wake_all(self):
        for reader in [*self.unindexed, *self.watchers]:
            self.wake(reader)

    cdef serve(self, LiveReaderBase only=None):
        """Serve all sleeping readers after a commit, or only one that was deferred."""
        cdef LiveReaderBase reader
        cdef int64_t limit, begin, filtered_offsets = 0
        cdef dict reads = {}
        cdef list concerned = list(self.unindexed) if only is None else [only]
        cdef PartitionReplica partition = self.partition
        cdef PartitionRecord metadata = partition.metadata
        cdef ReplicaLog replica_log = partition.replica_log
        cdef LogReader log = replica_log.reader
        cdef TrafficMeter sent = replica_log.sent
        if partition.is_final or partition.cut_off or log is None:
            return self.wake_all()
        cdef bint leads = partition.serves_as_leader
        if not (leads and only is None) and self.now() >= self.lease.until:
            return self.wake_all()
        limit = replica_log.high_watermark + 1
        begin = max(log.start_offset, metadata.purged)
        if self.watchers and only is None:
            concerned += self.concerned_watchers(log, begin, limit)
        for reader in concerned:
            reader.advance_to_shared()
            if reader.next_offset >= limit:
                continue
            may_send = (leads or reader.may_follow) and reader.next_offset >= begin
            if reader.scan is not None:
                may_send &= filtered_offsets < MAX_FILTERED_OFFSETS
                filtered_offsets += limit - reader.next_offset
            try:
                if not (may_send and reader.send(log, sent, limit, reads)):
                    self.wake(reader)
            except (OSError, LogError):  # the task repeats the read and handles the error
                self.wake(reader)
            except Exception as error:
                self.wake(reader, error)
        if only is not None:
            return
        if self.watchers and self.watched_offset < limit:
            self.watched_offset = limit
            self.watched_timestamp = self.index.timestamp
        if self.wants_reports:
            self.schedule_reports()

    cdef list concerned_watchers(self, LogReader log, int64_t begin, int64_t limit):
        """Return the watchers whose filters may match a message before `limit`. If that is unknown, wake all."""
        cdef int64_t offset = self.watched_offset, next_offset
        cdef set matched = set()
        for _ in range(MAX_INDEXED_READS):
            if not begin <= offset < limit:
                break
            try:
                frame, next_offset = log.read_frames(offset, limit, INDEX_FRAMING, nowait=True)
                matched |= self.index.search(frame)
            except (OSError, LogError, ValueError):
                break
            offset = next_offset
        if offset < limit:
            self.wake_all()
        return sorted([watcher for watcher in matched if watcher in self.watchers], key=number_of)

    # -- for the subclass to define

    def wake(self, reader, error=None) -> None:
        """Wake the task of a sleeping reader, and raise `error` there."""
        raise NotImplementedError

    def schedule_reports(self) -> None:
        """Tell the filtered readers soon how far they have come."""
        raise NotImplementedError


cdef class DeferredReaders:
    """The sleeping readers of one client that wait for room in its window. The subclass has that window.

    Readers wait only while the window is full, so whatever makes room in it must call `serve_deferred`.
    """

    cdef dict since  # when each reader was deferred, the oldest first
    cdef object now
    cdef public bint has_waiting_task  # whether a task waits for room too

    def __cinit__(self):
        self.since = {}

    cdef bint is_full(self) except -1:
        """Return whether the client has to commit before it gets more, which ends in `serve_deferred`."""
        raise NotImplementedError

    cdef bint defer(self, LiveReaderBase reader) except -1:
        """Defer a reader and return True, if the window is full and the reader would overtake no task."""
        if self.has_waiting_task or not self.is_full():
            return False
        if reader not in self.since:
            self.since[reader] = self.now()
        return True

    cpdef serve_deferred(self):
        """Serve the deferred readers as far as the window allows.

        If a task waits for room, wake their tasks instead, so that they queue behind it.
        """
        cdef LiveReaderBase reader
        cdef double expired = self.now() - MAX_DEFERRAL_SECONDS
        while self.since:
            reader = next(iter(self.since))
            needs_task = self.has_waiting_task or <double> self.since[reader] < expired
            if not needs_task and self.is_full():
                break
            del self.since[reader]
            try:
                if needs_task:
                    reader.readers.wake(reader)
                else:
                    reader.readers.serve(reader)
            except Exception as error:  # the caller reads for the whole connection
                reader.readers.wake(reader, error)


def number_of(LiveReaderBase reader not None):
    return reader.number


cdef class CommitWaitersBase:
    """The base of `CommitWaiters` (broker/partitions/replica/commit_waiters.py): what runs for each commit."""

    cdef readonly dict waiting
    cdef public LiveReaderSetBase readers

    def __cinit__(self):
        self.waiting = {}

    def committed(self) -> None:
        """Serve the live readers, and notify the waiting tasks that the high watermark has moved."""
        if self.readers is not None:
            self.readers.serve()
        for task, on_commit in list(self.waiting.items()) if self.waiting else ():
            try:
                if on_commit is not None and on_commit():
                    continue
                result = outcome.Value(None)
            except Exception as error:
                result = outcome.Error(error)
            self._wake_task(task, result)

    # -- for the subclass to define

    def _wake_task(self, task, result):
        """Remove a task from `waiting`, and reschedule it with the outcome `result`."""
        raise NotImplementedError
