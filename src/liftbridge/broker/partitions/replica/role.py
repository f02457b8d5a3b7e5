"""The role of a replica: what it does with messages. There are four.

| role | what it owns |
|---|---|
| `LeaderRole` (`leader_role.py`) | the current batch, pending acks and the followers |
| `FollowerRole` (`follower_role.py`) | the fetches from the leader |
| `OfflineRole` (`offline_role.py`) | the problem of the log |
| `ReplicaRole` itself | nothing, until the next role begins |

The NATS subscriptions outlast roles, and belong to the replica's intake (`nats_intake.py`).

A replica stores messages only while its role is `LeaderRole`, which `PartitionReplica.leader_role` returns.
The leader of a paused partition with several replicas has no NATS subscription, and so receives no messages.

Invariants:
- A partition has one role at a time, and only `PartitionReplica.transition` replaces it. The previous role's
  resources are released, and its tasks are cancelled.
- A role that has ended stores nothing. The next role uses the log only after the previous role's
  tasks have finished.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Set

import trio


def _ignore(*_: object) -> None:
    pass


class ReplicaRole:
    """The base class of replica roles, and the role of a replica that is opening, closing or between roles.

    Attributes:
        nursery: the nursery for the tasks of a leader or follower. None once it has been cancelled.
        synced: handles a completed sync of all offsets below its argument.
        commit_replicated: commits what the followers have replicated, and sends the acks that are due.

    The last two run for each batch, so roles set them to methods in the extensions: a leader to those of
    `BatchCommitter` (`native/wire/commit.pxi`), and a follower to one of `ReplicaFetcherBase`
    (`native/replication/fetching.pxi`).
    """

    __slots__ = ("commit_replicated", "nursery", "synced")

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self.synced: Callable[[int], None] = _ignore
        self.commit_replicated: Callable[[], object] = _ignore

    def spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task that is cancelled when the role ends. Do nothing if the role is already cancelled."""
        if self.nursery is not None:
            self.nursery.start_soon(task)

    def cancel(self) -> None:
        """Cancel the tasks of the role."""
        if self.nursery is not None:
            self.nursery.cancel_scope.cancel()
            self.nursery = None

    def end(self) -> None:
        """Cancel the role's tasks and release its resources immediately."""
        self.cancel()

    def followed_at(self, rivals: Set[str]) -> float:
        """Return the latest time at which all of `rivals` are known to have followed this replica."""
        return -math.inf if rivals else math.inf

    @property
    def acks_wait(self) -> bool:
        return False

    def conflicts(self, offset: int | None) -> None:
        """Handle that the leader lacks the committed messages from `offset` on, or no longer does (None)."""

    def truncated(self) -> None:
        """Handle a truncation of the log."""

    def shrink_buffers(self) -> None:
        """Release the memory of buffers that were not used since the last call."""
