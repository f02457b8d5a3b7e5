"""The messages between Raft nodes, and the state that nodes store. All are plain values.

Each message has the term, the id and the incarnation of its sender. The incarnation is a random number that
each start of a process draws. A reply names the incarnation and the sequence number of the message that it
answers. So messages may be lost, delayed, duplicated or reordered: the receiver knows which message a reply
belongs to, and whether it still matters.

There is no separate heartbeat. A leader sends an `AppendEntriesRequest` without entries, at a position that
the follower is known to have. A follower thus adopts a commit index only from a message that also verifies
that its log matches the leader's.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import TypeAlias

NodeId: TypeAlias = int
"""A random number from 1 to 2**64 - 1, drawn when the storage is created. A wiped disk gets a new id."""


class EntryKind(IntEnum):
    EMPTY = 1
    """The first entry of each leader. It commits the entries of earlier terms."""
    COMMAND = 2
    """A command for the state machine."""
    MEMBERS = 3
    """The members from this entry on; the data is encoded `RaftMembership`."""


@dataclass(frozen=True, slots=True)
class RaftLogEntry:
    index: int
    term: int
    kind: EntryKind
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class RaftHardState:
    """The term and this node's vote in it. They must be on disk before any message depends on them."""

    term: int = 0
    vote: NodeId | None = None


@dataclass(frozen=True, slots=True)
class RaftMembership:
    """The membership of a Raft cluster. Learners receive the log but do not vote."""

    voters: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()

    def __post_init__(self) -> None:
        assert not self.voters & self.learners, self

    @property
    def all(self) -> frozenset[NodeId]:
        return self.voters | self.learners


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The last entry that a snapshot covers, and the members at that time."""

    index: int
    term: int
    members: RaftMembership


@dataclass(frozen=True, slots=True)
class RaftStateSnapshot:
    """The complete state of the state machine after an entry."""

    meta: SnapshotMeta
    state: bytes


@dataclass(frozen=True, slots=True)
class RaftMessageBase:
    """The common fields of all messages."""

    source: NodeId
    target: NodeId
    term: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class VoteRequest(RaftMessageBase):
    """A request for a vote. With `pre`, it only asks how the node would vote in the next term.

    `last_index` and `last_term` describe the candidate's newest entry, and `ballot` counts its elections.
    `forced` marks a leadership transfer: the receiver considers the request even if it has a live leader.
    """

    pre: bool
    last_index: int
    last_term: int
    ballot: int
    forced: bool = False


@dataclass(frozen=True, slots=True)
class VoteReply(RaftMessageBase):
    """The reply to a `VoteRequest`. `to_incarnation` and `ballot` identify the request."""

    pre: bool
    granted: bool
    to_incarnation: int
    ballot: int


@dataclass(frozen=True, slots=True)
class AppendEntriesRequest(RaftMessageBase):
    """A leader's request to append entries after the one at `prev_index`, which must have `prev_term`."""

    sequence: int
    prev_index: int
    prev_term: int
    entries: tuple[RaftLogEntry, ...]
    commit: int


@dataclass(frozen=True, slots=True)
class AppendEntriesReply(RaftMessageBase):
    """The reply to an `AppendEntriesRequest`. `to_incarnation` and `sequence` identify the request.

    If `accepted`, the follower has the leader's log up to `match` on disk. Otherwise its entry at
    `prev_index` is missing or has the term `hint_term`, which starts at `hint_index`. `last_index` is the
    follower's newest entry, whether on disk or not.
    """

    to_incarnation: int
    sequence: int
    accepted: bool
    match: int
    prev_index: int
    hint_index: int
    hint_term: int
    last_index: int


@dataclass(frozen=True, slots=True)
class SnapshotChunk(RaftMessageBase):
    """A part of a snapshot, starting at `offset`. `checksum` is the CRC-32 of all `total` bytes."""

    sequence: int
    meta: SnapshotMeta
    offset: int
    total: int
    checksum: int
    data: bytes


@dataclass(frozen=True, slots=True)
class SnapshotReply(RaftMessageBase):
    """The reply to a `SnapshotChunk`, with the number of bytes received of the snapshot at `index`.

    With `installed`, the transfer is over: the follower has the leader's log up to `index` on disk.
    """

    to_incarnation: int
    sequence: int
    index: int
    received: int
    installed: bool


@dataclass(frozen=True, slots=True)
class TimeoutNow(RaftMessageBase):
    """A leader's request that its chosen successor start an election at once."""


@dataclass(frozen=True, slots=True)
class RemovalNotice(RaftMessageBase):
    """A leader's notice that the committed entry at `index` has removed the receiver from the cluster."""

    index: int
