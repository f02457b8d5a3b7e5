"""The problems that keep a partition from storing messages or from being read.

`/readyz`, `cluster status`, `stream info`, `top`, metrics and the errors of publishers and subscribers all
show the partition's `PartitionHealthProblem`, so they cannot contradict each other.

No problem requires a restart unless its advice says so. A state that a user has requested is not a problem: a
paused or read-only partition has none. Damaged offsets count as a problem even if the rest of the log works.
So does a mirror that has stopped copying, or stays behind its source.

`FAULTS` in `tests/broker/partition_faults.py` lists the known faults, what clients see during each, and what
ends it. Add a row there for a new fault.

Invariant: a partition without a `PartitionHealthProblem` stores published messages and can be read.
"""

from __future__ import annotations

import enum
import errno
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.log import LogDamagedError, LogIdentityMismatchError, LogMissingError, MissingKeyError
from liftbridge.protocol.conditions import StatusCondition


@dataclass(frozen=True)
class PartitionHealthProblem:
    """A reason why a partition cannot store messages or cannot be read.

    Attributes:
        reason: a human-readable description.
        advice: what an operator has to do. The default is the remedy of the cause.
        stores: whether messages are stored nevertheless.
        reads: whether stored messages can be read nevertheless.
        since_ns: when it began, ns since the epoch.
    """

    cause: StatusCondition
    reason: str
    advice: str = ""
    stores: bool = False
    reads: bool = True
    since_ns: int = field(default_factory=time.time_ns)

    def __post_init__(self) -> None:
        object.__setattr__(self, "advice", self.advice or self.cause.remedy)

    def __str__(self) -> str:
        return f"{self.reason}; {self.advice}" if self.advice else self.reason


class PartitionProblemCategory(enum.Enum):
    """The categories of health problems of an open partition. Each has at most one problem at a time."""

    SUBSCRIPTION = "subscription"  # NATS does not deliver the partition's messages
    MORE_SUBJECTS = "more subjects"  # NATS refuses one of the partition's additional subjects
    WRITES = "writes"  # the log can be read, but not written
    DAMAGE = "damage"  # some offsets are damaged
    DIFFERENCE = "difference"  # replicas have different messages
    VALUES = "values"  # replicas have different current values
    CONFLICT = "conflict"  # a follower has committed messages that its leader has lost
    METADATA = "metadata"  # too few replicas in sync, or no leader
    IDS = "ids"  # some message ids needed for deduplication are unknown
    MIRROR = "mirror"  # a mirror is not copying messages
    MIRROR_STATE = "mirror state"  # a mirror is not copying consumer state or settings
    MIRROR_LAG = "mirror lag"  # a mirror is copying messages too slowly


_BY_ERRNO = {
    errno.ENOSPC: StatusCondition.DISK_FULL,
    errno.EDQUOT: StatusCondition.DISK_FULL,
    errno.EMFILE: StatusCondition.TOO_MANY_FILES,
    errno.ENFILE: StatusCondition.TOO_MANY_FILES,
}


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its chain of causes."""
    while error is not None:
        yield error
        error = error.__cause__


def cause_of(error: BaseException, otherwise: StatusCondition) -> StatusCondition:
    """Classify a log error by its chain of causes. Returns `otherwise` if none is recognized."""
    for cause in _with_causes(error):
        if isinstance(cause, MissingKeyError):
            return StatusCondition.KEY_MISSING
        if isinstance(cause, LogDamagedError | LogIdentityMismatchError | LogMissingError):
            return StatusCondition.LOG_DAMAGED
        if isinstance(cause, OSError) and cause.errno in _BY_ERRNO:
            return _BY_ERRNO[cause.errno]
    return otherwise


def _lacks_inodes(error: BaseException) -> bool:
    """Whether a file could not be created because the file system has no more inodes."""
    for cause in _with_causes(error):
        if isinstance(cause, OSError) and isinstance(cause.filename, (str, os.PathLike)):
            try:
                status = os.statvfs(Path(cause.filename).parent)
            except OSError:
                return False
            return status.f_files > 0 and status.f_favail == 0
    return False


def log_problem(
    reason: str, error: BaseException, otherwise: StatusCondition, *, reads: bool = False
) -> PartitionHealthProblem:
    """Return the problem for a log that raised `error`. `reads` is whether the log is still open."""
    cause = cause_of(error, otherwise)
    advice = ""
    if cause is StatusCondition.DISK_FULL and _lacks_inodes(error):
        reason += ". The file system has free space but no free inodes, so no file can be created"
        advice = "delete streams or other files, or use a file system with more inodes"
    # Running out of file descriptors makes reads fail too.
    return PartitionHealthProblem(
        cause, reason, advice, reads=reads and cause is not StatusCondition.TOO_MANY_FILES
    )


def leaderless_problem(stream: StreamRecord, metadata: PartitionRecord) -> PartitionHealthProblem:
    """Return the health problem for a partition that has no leader, because every replica that had all
    messages is down or has lost data."""
    awaited = metadata.elr or metadata.last_known
    if awaited:
        reason = "nobody leads the partition: no server that has all of its messages is running"
        advice = (
            f"start {' or '.join(awaited)}, or if it is gone for good, run `liftbridge cluster remove "
            f"{awaited[0]}`"
        )
        if len(metadata.replicas) > 1:
            advice += "; if it is running, `liftbridge cluster status` says what the election waits for"
    else:
        reason = (
            "nobody leads the partition: the servers that had all of its messages have lost them; replicas "
            f"are on {', '.join(metadata.replicas)}"
        )
        advice = (
            "once these servers are running, with restored data directories if you have any, accept what is "
            f"still lost with `liftbridge cluster elect {stream.name} --unclean`, and restore a backup"
        )
    return PartitionHealthProblem(StatusCondition.NO_LEADER, reason, advice, reads=False)


def metadata_problem(stream: StreamRecord, metadata: PartitionRecord) -> PartitionHealthProblem | None:
    """Return the problem that the metadata shows: no leader, or too few replicas in sync."""
    if not metadata.leader:
        return leaderless_problem(stream, metadata)
    needed = metadata.required_isr(stream.guarantees)
    if len(metadata.isr) < needed:
        return PartitionHealthProblem(
            StatusCondition.TOO_FEW_IN_SYNC,
            f"{len(metadata.isr)} of {len(metadata.replicas)} replicas are in sync, but {needed} are needed "
            "to commit messages",
            stores=True,
        )
    return None
