"""The interfaces through which replication and repair use the local replicas of partitions.

The classes behind them are in a higher layer, `broker/partitions/replica`. A Protocol that stands for only
one of those classes has the same name.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from liftbridge._log import LogBase
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.log import KEPT_DAYS, Log, ReceivedBatches
from liftbridge.protocol.conditions import StatusCondition

# A log line with the partition, what was removed from its log, and the directory.
KEPT_ASIDE = f"%s: %s are kept for up to {KEPT_DAYS} days in %s, which `liftbridge log restore` can read"


class ReplicaRole(Protocol):
    """The callbacks of a replica's leader or follower role (`broker/partitions/replica/role.py`)."""

    @property
    def acks_wait(self) -> bool:
        """Whether any publisher's acks are pending, that is, not sent yet."""

    @property
    def commit_replicated(self) -> Callable[[], object]:
        """Called on a leader when the high watermark may have advanced, or acks may have become sendable."""

    def truncated(self) -> None:
        """Called on a follower after it has truncated its log, even if the role has ended meanwhile."""

    def conflicts(self, offset: int | None) -> None:
        """Called on a follower whose leader lacks its committed messages from `offset` on; None if not."""

    def spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task that is cancelled with the role."""


class NatsIntake(Protocol):
    """Callbacks for a follower's progress. They run only if `standby` is set (`intake/nats_intake.py`)."""

    @property
    def standby(self) -> object: ...

    def appended(self, received: ReceivedBatches, count: int) -> None:
        """Called after an attempt to append the last `count` of these batches."""

    def committed(self) -> None:
        """Called when the high watermark may have advanced."""


class ReplicaLog(Protocol):
    """The log of a replica, as replication uses it (`broker/partitions/replica/replica_log.py`)."""

    stream: StreamRecord
    metadata: PartitionRecord
    high_watermark: int
    copied: int
    erasures_before: int
    last_transfer: tuple[int, int]

    @property
    def may_have_missed_deletions(self) -> bool: ...

    @property
    def log(self) -> Log: ...

    @property
    def role(self) -> ReplicaRole: ...

    @property
    def acks_need_sync(self) -> bool:
        """Whether messages count as stored only after a sync."""

    def advance(self, high_watermark: int) -> object:
        """Raise the high watermark, and serve the readers that wait for it."""

    def set_copied(self, offset: int) -> None:
        """Record the offset below which NATS is owed no copies."""

    def request_sync(self, log: LogBase) -> None:
        """Request a sync of `log` as the sync policy requires."""

    def truncated(self) -> None:
        """Handle a truncation of the log."""

    def notify_cleaner(self) -> None:
        """Called on a follower when the start of the leader's log has advanced."""

    @property
    def repaired(self) -> Callable[[int, str], Awaitable[bool]]:
        """A function that reports damage, waits for the repair and returns whether it succeeded.

        Its arguments are the damaged offset and the name of the component that found it.
        """

    def contain(self, task: str, error: Exception) -> None:
        """Report an unexpected exception, and take the replica offline until its log is open again."""

    def fail(self, reason: str, cause: StatusCondition = StatusCondition.WRITE_FAILED) -> None:
        """Take the partition offline, because its log is unusable."""


class PartitionReplica(Protocol):
    """A replica, as repairs use it (`broker/partitions/replica/partition.py`)."""

    stream: StreamRecord
    metadata: PartitionRecord
    ready: trio.Event
    closing: bool

    @property
    def log(self) -> Log: ...

    @property
    def replica_log(self) -> ReplicaLog: ...

    @property
    def readable(self) -> bool:
        """Whether the replica is the leader or an in-sync follower."""

    @property
    def leader_start(self) -> int:
        """The leader's log start offset, as last reported to this follower."""

    @property
    def matches_leader(self) -> bool:
        """Whether the replica leads, or its log is known to be a prefix of the leader's."""

    def damage_changed(self, text: str, advice: str = "") -> None:
        """Set the description of the replica's known damage; empty if there is none."""


class SourceHistory(Protocol):
    """The commit and removal state of a log that supplies a repair."""

    high_watermark: int
    erasures_before: int

    @property
    def may_have_missed_deletions(self) -> bool: ...


class RangeSource(Protocol):
    """A current or former replica (`broker/partitions/departing_copy.py`) that supplies a repair."""

    metadata: PartitionRecord

    @property
    def log(self) -> Log: ...

    @property
    def replica_log(self) -> SourceHistory: ...

    @property
    def matches_leader(self) -> bool: ...


def key_of(partition: ReplicaLog | PartitionReplica) -> PartitionKey:
    return partition.stream.stream_id, partition.metadata.id


class isolated:  # noqa: N801 (used like a function; a generator takes four times as long)
    """A context manager that takes one partition offline on an unexpected exception, not the whole server."""

    __slots__ = ("_partition", "_task")

    def __init__(self, partition: ReplicaLog, task: str = "replication") -> None:
        self._partition = partition
        self._task = task

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, Exception):
            return False
        self._partition.contain(self._task, error)
        return True
