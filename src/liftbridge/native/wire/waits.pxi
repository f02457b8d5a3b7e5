# The reasons for which a publish call (publish.pxi) stops before a request.
#
# The task of the call finds one in `PublishCall.wait`, and waits for what it describes (broker/publishing/waits.py). It
# then calls `resume` or `fail`, and submits the request again. Resuming promises nothing: the call repeats its own
# checks, and may stop again.
#
# Uses: quota, routes, shares, lanes, routing

cdef class PublishWait:
    """Why a request cannot be published yet."""

    def fail(self, reason, text) -> None:
        """Refuse the request with this error if it would have to wait for its partition or the metadata again."""
        self.failure = reason, text


@cython.final
cdef class CallBacklog(PublishWait):
    """The call has too many unacked messages or unsent responses."""

    def resume(self) -> None:
        """Continue, because `CallResponses.has_backlog` has become false."""


@cython.final
cdef class WindowFull(PublishWait):
    """The lane has used up its share (shares.pxi)."""

    def __init__(self, PublishLane lane not None, LaneShare share not None, int64_t cost):
        self.lane = lane
        self.share = share
        self.cost = cost

    def resume(self, int64_t credit) -> None:
        """Continue, because it is the call's turn, in which it may publish requests that cost `credit` together."""
        self.credit = credit


@cython.final
cdef class PartitionNotReady(PublishWait):
    """The partition is paused or has no leader, and the message cannot wait in its lane."""

    def resume(self) -> None:
        """Continue, because the partition is ready."""


@cython.final
cdef class MetadataUnconfirmed(PublishWait):
    """The request would be refused, but this server may not know of a recent change."""

    def resume(self) -> None:
        """Continue, because the server has caught up. That holds for all requests that were submitted with this one."""
        self.passed = METADATA_CHECK


@cython.final
cdef class ProducerUnplaced(PublishWait):
    """The stream has grown to `partitions` partitions, and the producer may have stored messages before that."""

    def __init__(self, CallRouting routing not None, StreamRoute route not None, uint64_t producer):
        self.routing = routing
        self.stream_id = route.stream_id
        self.partitions = route.partitions
        self.producer = producer

    def resume(self, list next_numbers not None) -> None:
        """Continue with the leaders' answers. For each earlier partition count under which the producer has stored
        messages, the oldest first, `next_numbers` has a list with the number after the last one in each partition."""
        self.routing.place_producer((self.stream_id, self.partitions, self.producer), next_numbers)


@cython.final
cdef class AckInboxUnchecked(PublishWait):
    """The client of a unary call has chosen an ack inbox. With `via_nats`, the ack will arrive there."""

    def __init__(self, bint via_nats):
        self.via_nats = via_nats

    def resume(self) -> None:
        """Continue, because the client may use the inbox."""
        self.passed = ACK_INBOX_CHECK


@cython.final
cdef class PayloadLimitUnchecked(PublishWait):
    """The message is too large for NATS, but NATS may have raised its limit."""

    def resume(self) -> None:
        """Continue, because the limit is current. That holds for all requests that were submitted with this one."""
        self.passed = PAYLOAD_LIMIT_CHECK


@cython.final
cdef class LaneNotEmpty(PublishWait):
    """The message goes through NATS, and would overtake `part`."""

    def __init__(self, Part part not None):
        self.part = part

    def resume(self) -> None:
        """Continue, because that part is finished. The message does not wait for parts that have come since."""
        self.passed = LANE_CHECK


@cython.final
cdef class NatsBacklog(PublishWait):
    """The message goes through NATS, and the connection's send buffer is full."""

    def resume(self) -> None:
        """Continue, because it has room."""


@cython.final
cdef class QuotaExceeded(PublishWait):
    """A quota is exhausted."""

    def __init__(self, QuotaMeter meter not None):
        self.meter = meter
        self.charge = meter.due

    def resume(self) -> None:
        """Continue, because the task has had its turn at the bucket, and has taken the amount."""
        self.meter.paid |= 1 << self.meter.quotas.index(self.charge[0])
