"""The types through which the Raft core talks to its caller: the initial state, and batches of work."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from liftbridge.core.raft.messages import RaftHardState, RaftLogEntry, RaftMessageBase, RaftStateSnapshot


class RaftNodeRole(Enum):
    """The role of a node in its term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class MembershipRefusal(Enum):
    """The reason why a Raft membership change is refused."""

    NOT_LEADER = "this node is not the leader"
    TOO_EARLY = "the leader has not committed an entry of its own term yet"
    CHANGING = "another membership change is in progress"
    SAME = "the requested membership is already in effect"
    UNKNOWN = "there is no such learner"
    BEHIND = "the learner is too far behind to become a voter"
    TOO_FEW = "too few of the new voters respond, so nothing could be committed"
    LAST_VOTER = "the last voter cannot be removed"


_NEW = RaftHardState()


@dataclass(frozen=True, slots=True)
class StoredRaftState:
    """The state that a Raft node loads from disk at startup: term, vote, snapshot and later entries.

    `committed` is an index that is known to be committed, if that is beyond the snapshot.
    """

    hard_state: RaftHardState = _NEW
    snapshot: RaftStateSnapshot | None = None
    entries: Sequence[RaftLogEntry] = ()
    committed: int = 0


@dataclass(slots=True)
class PendingWrite:
    """A write that a `RaftReadyBatch` has requested and that is not confirmed yet.

    Once it is confirmed, the entries up to `last` are on disk in their current form. A later truncation
    lowers `last`, because the written entries beyond that point are obsolete.
    """

    token: int
    hard: RaftHardState
    last: int
    snapshot: RaftStateSnapshot | None


@dataclass(frozen=True, slots=True)
class RaftReadyBatch:
    """A batch of work that the Raft core asks its caller to execute, in this order.

    Attributes:
        messages: send at once.
        snapshot: install it in the storage as the start of the log. Later entries stay if the log contains
            its last entry.
        hard_state: store it; None if unchanged.
        entries: store them, and remove existing entries from the first one's index on.
        token: pass it to `persisted`, in order, after snapshot, hard state and entries are on disk.
        later: messages to send after that.
        committed: apply them in order; they are on disk.
        reads: contexts of `read_index`, with the index that must be applied before the read.
        unanswered: contexts of `read_index` that will get no answer, because this node has stopped leading.
    """

    token: int
    messages: Sequence[RaftMessageBase]
    snapshot: RaftStateSnapshot | None
    hard_state: RaftHardState | None
    entries: Sequence[RaftLogEntry]
    later: Sequence[RaftMessageBase]
    committed: Sequence[RaftLogEntry]
    reads: Sequence[tuple[object, int]]
    unanswered: Sequence[object] = ()

    @property
    def stores(self) -> bool:
        """Whether there is anything to store."""
        return self.snapshot is not None or self.hard_state is not None or bool(self.entries)
