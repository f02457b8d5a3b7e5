"""The messages between the leader and the followers of one partition, and their view of a log.

The classes are defined in `native/replication/messages.pxi`, because each batch creates some of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeAlias

from liftbridge.core.offset_ranges import OffsetRanges
from liftbridge.native._replication import (
    NEVER,
    BatchInfo,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    FetchPosition,
    LogDivergedResponse,
    LogStartAheadResponse,
    ReplicationDataMessage,
)

__all__ = [
    "NEVER",
    "NO_EPOCH",
    "BatchInfo",
    "FenceReason",
    "FetchAcceptedResponse",
    "FetchFencedResponse",
    "FetchPosition",
    "FetchResponse",
    "LogDivergedResponse",
    "LogStartAheadResponse",
    "LogView",
    "ReplicationDataMessage",
    "ToFollower",
]

NO_EPOCH = 0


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


FetchResponse: TypeAlias = (
    FetchAcceptedResponse | LogDivergedResponse | LogStartAheadResponse | FetchFencedResponse
)
ToFollower: TypeAlias = FetchResponse | ReplicationDataMessage
