cdef enum:
    # The checks that only the task of a call can make, as bits.
    METADATA_CHECK = 1
    PAYLOAD_LIMIT_CHECK = 2
    ACK_INBOX_CHECK = 4
    LANE_CHECK = 8


cdef class PublishWait:
    cdef readonly str stream  # this and the next two describe the request that waits
    cdef readonly int64_t partition
    cdef readonly str correlation_id
    cdef int passed  # the check that `resume` has vouched for, or 0
    cdef tuple failure  # the arguments of `fail`, or None


cdef class CallBacklog(PublishWait):
    pass


cdef class WindowFull(PublishWait):
    cdef readonly PublishLane lane
    cdef readonly LaneShare share
    cdef readonly int64_t cost  # of the request
    cdef int64_t credit


cdef class PartitionNotReady(PublishWait):
    pass


cdef class MetadataUnconfirmed(PublishWait):
    pass


cdef class ProducerUnplaced(PublishWait):
    cdef CallRouting routing
    cdef readonly bytes stream_id
    cdef readonly int partitions
    cdef readonly uint64_t producer


cdef class AckInboxUnchecked(PublishWait):
    cdef readonly bint via_nats


cdef class PayloadLimitUnchecked(PublishWait):
    pass


cdef class LaneNotEmpty(PublishWait):
    cdef readonly Part part


cdef class NatsBacklog(PublishWait):
    pass


cdef class QuotaExceeded(PublishWait):
    cdef QuotaMeter meter
    cdef readonly tuple charge  # the quota, the client or stream that it applies to, and the amount
