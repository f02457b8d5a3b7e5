"""The messages between the leader and the followers of one partition.

Each message carries its leader epoch and session, so delayed data of an earlier session is recognized.
`codec.py` defines the encoding.

The messages that are created for every batch are not frozen, because a frozen dataclass takes five times as
long to create. Nothing modifies them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol, TypeAlias

from liftbridge.core.offset_ranges import OffsetRanges

NO_EPOCH = 0
NEVER = float("-inf")


class LogView(Protocol):
    """The read-only view of a log that the replication protocol needs. `log.Log` implements it."""

    @property
    def start_offset(self) -> int:
        """The offset of the oldest record, or `next_offset` if there is none. Always a batch boundary."""

    @property
    def next_offset(self) -> int:
        """The offset after the newest record."""

    @property
    def synced_offset(self) -> int:
        """All records below this offset are on disk."""

    @property
    def last_epoch(self) -> int:
        """The leader epoch of the last batch, including batches without records; NO_EPOCH for none."""

    @property
    def epochs(self) -> Sequence[tuple[int, int]]:
        """The log's leader epochs as (epoch, start offset) pairs, oldest first."""

    @property
    def holes(self) -> OffsetRanges:
        """The offsets that the log is known to have lost. All other properties include them."""


@dataclass(slots=True, unsafe_hash=True)
class FetchPosition:
    """The position of a follower's log. It requests data and acknowledges received data.

    Attributes:
        leader_epoch: the epoch of the leader that the follower is following.
        session: a higher number than before starts a new session. The follower appends no more data from
            earlier sessions.
        next_offset, last_epoch, synced_offset, log_start: as in `LogView`.
        leader_time: the latest `ReplicationDataMessage.sent` received in this leader epoch; NEVER for none.
    """

    broker: str
    broker_epoch: int
    leader_epoch: int
    session: int
    next_offset: int
    last_epoch: int
    synced_offset: int
    log_start: int
    leader_time: float = NEVER


@dataclass(slots=True, unsafe_hash=True)
class FetchAcceptedResponse:
    """The follower's log is a prefix of the leader's. Data follows."""

    leader_epoch: int
    session: int
    high_watermark: int


@dataclass(frozen=True, slots=True)
class LogDivergedResponse:
    """The follower's log diverges from the leader's.

    Attributes:
        epoch: the largest epoch in the leader's log that is not above the follower's last one; below 0 for
            none.
        end_offset: the end of that epoch in the leader's log.
    """

    leader_epoch: int
    session: int
    epoch: int
    end_offset: int


@dataclass(frozen=True, slots=True)
class LogStartAheadResponse:
    """The leader's log starts after the follower's end. The follower has to drop its log and start there."""

    leader_epoch: int
    session: int
    log_start: int


class FenceReason(Enum):
    """The reason why a leader rejects a fetch position."""

    OLD_LEADER_EPOCH = "the leader has a newer leader epoch"
    UNKNOWN_LEADER_EPOCH = "the leader does not know that leader epoch yet"
    NOT_A_REPLICA = "the sender holds no replica of the partition"
    OLD_BROKER_EPOCH = "the sender has a newer registration"
    OLD_SESSION = "the sender has begun another session since"
    NOT_LEADING = "the receiver no longer leads the partition"


@dataclass(frozen=True, slots=True)
class FetchFencedResponse:
    """The leader's rejection of a fetch position. `leader_epoch` is the epoch known to the responder."""

    leader_epoch: int
    session: int
    reason: FenceReason


@dataclass(slots=True, unsafe_hash=True)
class BatchInfo:
    """The description of a batch in the leader's log, without its bytes.

    Attributes:
        first: the first offset that it covers, which is the end of the previous batch. Records removed by
            compaction therefore do not appear as a gap.
        next_offset: its end; equal to `first` for an empty batch, such as the start of an epoch.
        size: in bytes.
    """

    first: int
    next_offset: int
    epoch: int
    size: int


@dataclass(slots=True, unsafe_hash=True)
class ReplicationDataMessage:
    """Batches in the order of the leader's log. Without batches it is a heartbeat.

    Attributes:
        high_watermark: the leader's high watermark at the time of sending.
        log_start: the start of the leader's log.
        sent: time of sending by the leader's clock. Followers return it to the leader.
    """

    leader_epoch: int
    session: int
    batches: tuple[BatchInfo, ...]
    high_watermark: int
    log_start: int
    sent: float = NEVER


FetchResponse: TypeAlias = (
    FetchAcceptedResponse | LogDivergedResponse | LogStartAheadResponse | FetchFencedResponse
)
ToFollower: TypeAlias = FetchResponse | ReplicationDataMessage
