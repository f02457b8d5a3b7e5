ctypedef object CommitWaiters  # liftbridge.broker.partitions.replica.commit_waiters.CommitWaiters
ctypedef object GroupCommitFlusher  # liftbridge.log.flusher.GroupCommitFlusher
ctypedef object LogBase  # liftbridge._log.LogBase
ctypedef object PartitionRecord  # liftbridge.core.metadata.model.PartitionRecord
ctypedef object PartitionSettings  # liftbridge.broker.config.partition_settings.PartitionSettings
ctypedef object ReplicaRole  # liftbridge.broker.partitions.replica.role.ReplicaRole

cdef struct TimelineEntry:
    int64_t end  # the entry covers the offsets from the previous entry's end up to this one
    int64_t time  # when those offsets were reached, or 0 if that is unknown


cdef class OffsetTimeline:
    cdef TimelineEntry* moves
    cdef size_t count
    cdef size_t capacity
    cdef int64_t end  # the end of the last entry

    cpdef int record(self, int64_t end, int64_t now) except -1

    # Internal to this part:
    cdef int make_room(self) except -1


cdef struct TrafficSample:
    double time
    int64_t messages  # the total at that time
    int64_t size


cdef class TrafficMeter:
    cdef TrafficSample before, latest, total

    cpdef void add(self, int64_t messages, int64_t size, double now) noexcept

    # Internal to this part:
    cdef void rotate(self, double now) noexcept


cdef class FirstAndLastEventTime:
    cdef public int64_t first
    cdef public int64_t latest

    cpdef void record(self, int64_t now) noexcept


cdef class DurationHistogram:
    cdef tuple bounds
    cdef readonly list counts
    cdef readonly double seconds  # the sum of all durations

    cpdef int record(self, double seconds) except -1


cdef class DiskSpaceMonitorBase:
    cdef public int64_t _stored, _step
    cdef public object problem  # why messages must not be stored, or None

    cpdef stored(self, int64_t size)


cdef class ReplicaLogBase:
    cdef public object stream
    cdef public PartitionRecord metadata
    cdef public ReplicaRole role
    cdef public int64_t high_watermark
    cdef public object on_commit
    cdef public double active_at
    cdef FirstAndLastEventTime _received
    cdef readonly TrafficMeter stored, sent
    cdef readonly OffsetTimeline sync_times, commit_times
    cdef readonly CommitWaiters waiters
    cdef GroupCommitFlusher flusher
    cdef PartitionSettings _settings
    cdef readonly bint acks_need_sync  # this and the next three attributes are derived from `settings`
    cdef bint delays_syncs
    cdef double batch_seconds
    cdef uint64_t sync_bytes

    cpdef int advance(self, int64_t high_watermark) except -1
    cdef int request_sync_of(self, LogWriterBase log) except -1
