# The messages between the leader and the followers of one partition.
#
# Each message carries its leader epoch and session, so delayed data of an earlier session is recognized. codec.pxi
# defines the encoding. Nothing modifies a message after it has been created.

NEVER = -INFINITY


@cython.final
@cython.dataclasses.dataclass
cdef class FetchPosition:
    """The position of a follower's log. It requests data and acknowledges received data.

    Attributes:
        leader_epoch: the epoch of the leader that the follower is following.
        session: a higher number than before starts a new session. The follower appends no more data from earlier
            sessions.
        next_offset, last_epoch, synced_offset, log_start: as in `LogView`.
        leader_time: the latest `ReplicationDataMessage.sent` received in this leader epoch; NEVER for none.
    """

    broker: str
    broker_epoch: int64_t
    leader_epoch: int64_t
    session: int64_t
    next_offset: int64_t
    last_epoch: int64_t
    synced_offset: int64_t
    log_start: int64_t
    leader_time: cython.double = -INFINITY


@cython.final
@cython.dataclasses.dataclass
cdef class FetchAcceptedResponse:
    """The follower's log is a prefix of the leader's. Data follows."""

    leader_epoch: int64_t
    session: int64_t
    high_watermark: int64_t


@cython.final
@cython.dataclasses.dataclass(frozen=True)
cdef class LogDivergedResponse:
    """The follower's log diverges from the leader's.

    Attributes:
        epoch: the largest epoch in the leader's log that is not above the follower's last one; below 0 for none.
        end_offset: the end of that epoch in the leader's log.
    """

    leader_epoch: int64_t
    session: int64_t
    epoch: int64_t
    end_offset: int64_t


@cython.final
@cython.dataclasses.dataclass(frozen=True)
cdef class LogStartAheadResponse:
    """The leader's log starts after the follower's end. The follower has to drop its log and start there."""

    leader_epoch: int64_t
    session: int64_t
    log_start: int64_t


class FenceReason(Enum):
    """The reason why a leader rejects a fetch position. Links number them in this order, from 1."""

    OLD_LEADER_EPOCH = "the leader has a newer leader epoch"
    UNKNOWN_LEADER_EPOCH = "the leader does not know that leader epoch yet"
    NOT_A_REPLICA = "the sender holds no replica of the partition"
    OLD_BROKER_EPOCH = "the sender has a newer registration"
    OLD_SESSION = "the sender has begun another session since"
    NOT_LEADING = "the receiver no longer leads the partition"


@cython.final
@cython.dataclasses.dataclass(frozen=True)
cdef class FetchFencedResponse:
    """The leader's rejection of a fetch position. `leader_epoch` is the epoch known to the responder."""

    leader_epoch: int64_t
    session: int64_t
    reason: object  # a FenceReason


@cython.final
@cython.dataclasses.dataclass
cdef class BatchInfo:
    """The description of a batch in the leader's log, without its bytes.

    Attributes:
        first: the first offset that it covers, which is the end of the previous batch. Records removed by compaction
            therefore do not appear as a gap.
        next_offset: its end; equal to `first` for an empty batch, such as the start of an epoch.
        size: in bytes.
    """

    first: int64_t
    next_offset: int64_t
    epoch: int64_t
    size: int64_t


@cython.final
@cython.dataclasses.dataclass
cdef class ReplicationDataMessage:
    """Batches in the order of the leader's log. Without batches it is a heartbeat.

    Attributes:
        high_watermark: the leader's high watermark at the time of sending.
        log_start: the start of the leader's log.
        sent: time of sending by the leader's clock. Followers return it to the leader.
        copied: the offset below which NATS is owed no copies. -1 from release 0.9.0, which copies before it commits.
    """

    leader_epoch: int64_t
    session: int64_t
    batches: tuple
    high_watermark: int64_t
    log_start: int64_t
    sent: cython.double = -INFINITY
    copied: int64_t = -1
