"""The replicas of this server, as replication uses them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from liftbridge.broker.partition_health import Cause
from liftbridge.broker.peers import LinkError
from liftbridge.core.metadata.model import Partition as PartitionModel
from liftbridge.core.metadata.model import PartitionKey, Stream
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.log import Log
from liftbridge.proto import internal_pb2

# Sends a request of a kind to a broker, and returns the answer. Raises UnreachableError, LostError.
AskBroker = Callable[[str, str, bytes], Awaitable[bytes]]

logger = logging.getLogger("liftbridge.replication")


class Role(Protocol):
    """What a replica does, as replication informs it (`broker/partitions/role.py`)."""

    @property
    def acks_wait(self) -> bool:
        """Whether messages wait for an ack."""

    def advanced(self) -> None:
        """More may be committed, or more acks may be sent."""

    def written(self) -> None:
        """Batches of the leader were appended."""

    def spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task that is cancelled with the role."""


class ReplicaLog(Protocol):
    """The log of a replica, as replication uses it (`broker/partitions/replica_log.py`)."""

    stream: Stream
    model: PartitionModel
    high_watermark: int

    @property
    def log(self) -> Log:
        """The open log."""

    @property
    def role(self) -> Role:
        """What the replica does."""

    def truncated(self) -> None:
        """The end of the log was removed."""

    @property
    def repaired(self) -> Callable[[int, str], Awaitable[bool]]:
        """Reports a damaged offset and who has met it. Waits, and returns whether it was repaired."""

    def fail(self, reason: str, cause: Cause = Cause.WRITE_FAILED) -> None:
        """Take the partition offline, because its log is unusable."""


class Replica(Protocol):
    """A replica, as repairs use it (`broker/partitions/partition.py`)."""

    stream: Stream
    model: PartitionModel
    ready: trio.Event

    @property
    def data(self) -> ReplicaLog:
        """Its log and its messages."""

    @property
    def readable(self) -> bool:
        """Whether the replica leads, or follows in sync."""

    @property
    def leader_start(self) -> int:
        """The start of the leader's log, as far as a follower knows."""

    def damage_changed(self, text: str) -> None:
        """Describe the damage that is known. An empty text means that there is none."""


def key_of(partition: ReplicaLog | Replica) -> PartitionKey:
    return partition.stream.stream_id, partition.model.id


def encode_key(key: PartitionKey) -> internal_pb2.ReplicaId:
    return internal_pb2.ReplicaId(stream_id=key[0].bytes, partition=key[1])


def decode_key(message: internal_pb2.ReplicaId) -> PartitionKey:
    """Raises OperationError."""
    return decode_stream_id(message.stream_id), message.partition


class isolated:  # noqa: N801 (used like a function; a generator takes four times as long)
    """Limits the effect of a defect to one partition."""

    __slots__ = ("_partition",)

    def __init__(self, partition: ReplicaLog) -> None:
        self._partition = partition

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, Exception) and contain(self._partition, error)


def contain(partition: ReplicaLog, error: Exception) -> bool:
    """Take a partition offline after a defect. Returns False if the error concerns a link instead."""
    if isinstance(error, LinkError):
        return False
    logger.error("%s has failed", partition, exc_info=error)
    partition.fail(f"replication has failed: {type(error).__name__}: {error}")
    return True
