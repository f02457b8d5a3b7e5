"""What a leader knows about the log of another node.

- PROBE: the leader looks for the last entry that both logs have, with one message at a time.
- REPLICATE: it sends messages without waiting for replies, up to a limit.
- SNAPSHOT: it no longer has the entry that the follower needs, and sends a snapshot in chunks.

Invariants: `match` comes only from replies of the same term, and `next` is greater. `match` decreases only if
the follower's disk has lost entries. A rejection of a message that was sent before the current mode began
changes nothing.
"""

from __future__ import annotations

import zlib
from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from liftbridge.core.raft.messages import RaftStateSnapshot


class ReplicationMode(Enum):
    """How a Raft leader currently sends entries to one follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class RaftFollowerProgress:
    """The state of a follower, as the leader knows it.

    Attributes:
        next: index of the next entry to send.
        match: the follower has the leader's log up to this index on disk.
        known: sequence number of the last message that had been sent when `match` last advanced.
        since: sequence number of the first message in this mode.
        active: whether it has answered since the last quorum check.
        answered: the leader's tick at its last answer; None before the first.
        waiting: whether a probe is unanswered. It is repeated without entries at the next heartbeat.
        commit_sent: the highest commit index that was sent to it.
        in_flight: sequence number, last index and size of each unanswered message with entries.
        in_flight_bytes: the sum of these sizes.
        snapshot: the snapshot that is being sent.
        offset: number of its bytes that have arrived.
        checksum: that of the snapshot.
        chunks: sequence number and end of each unanswered chunk of the snapshot.
        responsive: whether it has answered since the last heartbeat.
    """

    next: int
    match: int = 0
    known: int = 0
    mode: ReplicationMode = ReplicationMode.PROBE
    since: int = 0
    active: bool = True
    answered: int | None = None
    waiting: bool = False
    commit_sent: int = 0
    in_flight: deque[tuple[int, int, int]] = field(default_factory=deque)
    in_flight_bytes: int = 0
    snapshot: RaftStateSnapshot | None = None
    offset: int = 0
    checksum: int = 0
    chunks: deque[tuple[int, int]] = field(default_factory=deque)
    responsive: bool = False
    _chunk_at_heartbeat: int = 0

    def probe(self, sequence: int, next_index: int) -> None:
        """Switch to probing for the last entry that both logs share, starting with index `next_index`.

        `sequence` is the sequence number of the next message to the follower.
        """
        self._enter(ReplicationMode.PROBE, sequence)
        self.next = max(next_index, self.match + 1)

    def lost(self, sequence: int, next_index: int) -> None:
        """Forget the match index of a follower that has lost entries, and probe from `next_index` on."""
        self.match = 0
        self.probe(sequence, next_index)

    def replicate(self, sequence: int) -> None:
        """Switch to pipelined replication: send the entries after `match` without waiting for replies."""
        self._enter(ReplicationMode.REPLICATE, sequence)
        self.next = self.match + 1

    def send_snapshot(self, sequence: int, snapshot: RaftStateSnapshot) -> None:
        self._enter(ReplicationMode.SNAPSHOT, sequence)
        self.snapshot = snapshot
        self.checksum = zlib.crc32(snapshot.state)

    @property
    def sent_offset(self) -> int:
        """The number of bytes of the snapshot that have arrived or are on their way."""
        return self.chunks[-1][1] if self.chunks else self.offset

    def chunk_answered(self, sequence: int, received: int) -> None:
        """Record that the follower had `received` bytes after the chunk `sequence` and all earlier ones."""
        if self.snapshot is None or not self.chunks or sequence < self.chunks[0][0]:
            return
        expected = self.offset
        while self.chunks and self.chunks[0][0] <= sequence:
            expected = self.chunks.popleft()[1]
        self.offset = min(received, len(self.snapshot.state))
        if self.offset != expected:
            self.chunks.clear()  # the later ones do not continue what the follower has

    def sent(self, sequence: int, last: int, size: int) -> None:
        """Record that a message with `size` bytes of entries up to `last` was sent."""
        self.next = last + 1
        self.in_flight.append((sequence, last, size))
        self.in_flight_bytes += size

    def matched(self, index: int) -> bool:
        """Record that the follower has all entries up to `index`. Return whether that is an advance."""
        while self.in_flight and self.in_flight[0][1] <= index:
            self.in_flight_bytes -= self.in_flight.popleft()[2]
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        return True

    def is_missing(self, sequence: int, last_index: int) -> bool:
        """Whether an append was lost: a later message is answered, but the follower lacks the entries."""
        return bool(self.in_flight) and self.in_flight[0][0] < sequence and last_index < self.in_flight[0][1]

    def is_unanswered(self, sequence: int) -> bool:
        """Whether an append that was sent before the just answered message `sequence` still has no reply."""
        return bool(self.in_flight) and self.in_flight[0][0] < sequence

    def idle_heartbeats(self) -> bool:
        """Return whether the oldest pending chunk was already unanswered at the last heartbeat.

        Only a responsive follower counts, so that an unreachable one is not asked about it forever.
        """
        oldest = self.chunks[0][0] if self.chunks else 0
        idle = 0 < oldest == self._chunk_at_heartbeat and self.responsive
        self._chunk_at_heartbeat = oldest
        self.responsive = False
        return idle

    def _enter(self, mode: ReplicationMode, sequence: int) -> None:
        self.mode = mode
        self.since = sequence
        self.waiting = False
        self.in_flight.clear()
        self.in_flight_bytes = 0
        self.snapshot = None
        self.chunks.clear()
        self.offset = 0
