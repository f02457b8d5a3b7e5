"""The parameters of the Raft core. Times are in ticks, whose length the caller chooses."""

from __future__ import annotations

from dataclasses import dataclass

_POSITIVE = (
    "max_append_entries",
    "max_append_bytes",
    "max_in_flight",
    "max_in_flight_bytes",
    "chunk_bytes",
    "max_snapshot_bytes",
    "max_reads",
)


@dataclass(frozen=True, slots=True)
class RaftNodeOptions:
    """The limits and timeouts of a Raft node.

    Attributes:
        election_ticks: a follower starts an election after this time without a message from its leader, plus
            a random part of up to the same length. A leader steps down after this time without answers from a
            majority.
        heartbeat_ticks: time between two messages of a leader to a follower.
        max_append_entries, max_append_bytes: the limits of one message, which always has at least one entry.
        max_in_flight, max_in_flight_bytes: the limits on the number and total size of unacknowledged appends
            or chunks to one follower. A single one is allowed regardless of its size.
        chunk_bytes: size of the part of a snapshot in one message.
        max_snapshot_bytes: maximum size of a snapshot that a follower accepts.
        retained_entries: entries before a snapshot that stay in memory for slightly slower followers.
        max_reads: reads that can wait for a majority.
        promotion_lag: number of entries that a learner may lack and still become a voter.
    """

    election_ticks: int = 10
    heartbeat_ticks: int = 2
    max_append_entries: int = 256
    max_append_bytes: int = 1 << 20
    max_in_flight: int = 16
    max_in_flight_bytes: int = 4 << 20
    chunk_bytes: int = 256 << 10
    max_snapshot_bytes: int = 1 << 30
    retained_entries: int = 1024
    max_reads: int = 1024
    promotion_lag: int = 64

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError(
                f"heartbeat_ticks must be 1 to {self.election_ticks - 1}, not {self.heartbeat_ticks}"
            )
        for name in _POSITIVE:
            if getattr(self, name) < 1:
                raise ValueError(f"{name} has to be at least 1")
