# Sends newly committed messages to the subscribers that wait for them, without waking their tasks.
#
# The subclasses `CommitWaiters` (broker/partitions/replica/commit_waiters.py) and `_LiveMessageSender`
# (broker/partitions/reading/subscriptions.py) document the attributes and the invariants.

MAX_CALLBACKS_PER_COMMIT = 16

cdef enum:
    # The maximum number of bytes that a commit sends to each of several subscribers. Larger amounts are left to their
    # tasks, so that commits stay short.
    MAX_SERVED_BYTES = 65536


cpdef bint may_be_read(partition, bint replica) except -1:
    """Return whether this server may serve a reader of a partition. With `replica`, a follower may too."""
    return not partition.cut_off and (partition.readable if replica else partition.serves_as_leader)


cdef class CommitCallbacks:
    """The base of `CommitWaiters`, which defines `_wake_task`."""

    cdef readonly dict waiting

    def __cinit__(self):
        self.waiting = {}

    def committed(self) -> None:
        """Notify the waiting tasks that the high watermark has moved."""
        cdef int left = MAX_CALLBACKS_PER_COMMIT
        for task, on_commit in list(self.waiting.items()):
            left -= 1
            try:
                if left >= 0 and on_commit is not None and on_commit():
                    continue
                result = outcome.Value(None)
            except Exception as error:
                result = outcome.Error(error)
            (<object> self)._wake_task(task, result)


cdef class TailSender:
    """The base of `_LiveMessageSender`, which defines `_serve_filtered` and `_read_shared`."""

    cdef readonly object _partition, _outlet, _framing, _scan
    cdef bint may_follow
    cdef public int64_t offset

    def __init__(self, partition, outlet, framing, scan, *, bint replica):
        self._partition = partition
        self._outlet = outlet
        self._framing = framing
        self._scan = scan
        self.may_follow = replica

    def serve(self) -> bool:
        """Send the committed messages, or return False to leave that to the task."""
        cdef int64_t limit, most, next_offset
        cdef bytes data
        partition = self._partition
        replica = partition.replica_log
        # In these cases the subscription ends, and its task has to send the reason.
        if partition.is_final or not may_be_read(partition, self.may_follow):
            return False
        if (log := replica._log) is None or self.offset < max(log.start_offset, partition.metadata.purged):
            return False  # messages were removed, and the task reports the gap
        limit = replica.high_watermark + 1
        most = self._outlet.room
        if partition.subscribers > 1 or self._scan is not None:
            most = min(most, MAX_SERVED_BYTES)
        if self.offset >= limit or most <= 0:
            return self.offset >= limit
        try:
            if self._scan is not None:
                return (<object> self)._serve_filtered(limit, most)
            if partition.subscribers > 1:
                data, next_offset = (<object> self)._read_shared(limit, most)
            else:
                data, next_offset = log.reader.read_frames(self.offset, limit, self._framing, most, True)
        except (OSError, LogError):  # the subscription's task repeats the read and handles the error
            return False
        if data:
            if not self._outlet.send_at_once(data):
                return False
            replica.sent.add(next_offset - self.offset, len(data), time.monotonic())
        self.offset = next_offset
        return next_offset >= limit
