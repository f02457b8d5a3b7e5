"""Decides which acks may be sent.

| policy | the ack is sent |
|---|---|
| LEADER | once the message is written (synced, if the stream requires it) and the leader's lease is valid, |
| | or once the message is committed |
| ALL | once the message is committed; if the stream allows unclean elections, the lease must be valid too |

A leader that is the only in-sync replica commits alone. Normally no other replica can be elected then,
however long the leader is disconnected. With unclean elections one can, and everything that the old leader
committed meanwhile would be lost. For such streams, an ALL ack therefore also requires a valid lease.

Invariants:
- An ack limit never decreases, so an ack that was allowed stays allowed.
- Once the leader has stepped down, no further acks are allowed.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, unsafe_hash=True)
class HighestAckableOffsets:
    """The offsets up to which acks may be sent, by ack policy; -1 for none."""

    leader: int = -1
    all: int = -1


class AckLimitTracker:
    """Tracks up to which offsets a leader may send acks during one leader epoch.

    Arguments:
        durable: whether only synced messages count.
        unclean: whether an unclean election may replace this leader.
    """

    def __init__(self, durable: bool, unclean: bool) -> None:
        self._durable = durable
        self._unclean = unclean
        self._limits = HighestAckableOffsets()
        self._closed = False

    def require(self, *, durable: bool) -> None:
        """Set whether messages must be synced before they are acked."""
        self._durable = durable

    def limits(
        self, written: int, synced: int, high_watermark: int, *, leased: bool, confirmed: bool
    ) -> HighestAckableOffsets:
        """Return the current limits.

        Arguments:
            written, synced: the offsets after the records that the leader has written and synced.
            high_watermark: the last committed offset.
            leased: whether the lease is valid, confirmed by the controller or by all possible successors.
            confirmed: whether the controller itself has confirmed the lease.
        """
        limits = self._limits
        if self._closed:
            return limits
        leader, committed = limits.leader, limits.all
        if high_watermark > committed and (confirmed or not self._unclean):
            committed = high_watermark
        own = (synced if self._durable else written) - 1
        if leased and own > leader:
            leader = own
        self._limits = limits = HighestAckableOffsets(max(committed, leader), committed)
        return limits

    def close(self) -> None:
        """Allow no further acks, because the leader is stepping down."""
        self._closed = True
        self._limits = HighestAckableOffsets()
