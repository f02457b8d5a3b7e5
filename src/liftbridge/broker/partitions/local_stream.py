"""The replicas that this server has of one stream.

The tasks that use or delete the directory of a replica run one after another (`LocalStream.reserve`).
"""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass, field

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica


@dataclass
class LocalStream:
    """The partitions of one stream that have replicas here, by id.

    Attributes:
        in_use: the replica directories that a task is using, each with the events of the tasks queued for it.
        running: the replicas whose tasks use those directories. After a resume, this may still be
            the paused object.
        created: the number of partitions that have been set up so far, in order of id.
        complete: set when all partitions have been set up.
        resume_all: whether a publish to any partition resumes all paused ones.
        subjects: the subjects of partition 0 when the route was created.
        acked_subjects: what its neighbours were last told about the subjects on which it acks.
    """

    name: bytes
    partitions: dict[int, PartitionReplica] = field(default_factory=dict)
    in_use: dict[int, tuple[trio.Event, ...]] = field(default_factory=dict)
    running: dict[int, PartitionReplica] = field(default_factory=dict)
    created: int = 0
    complete: trio.Event = field(default_factory=trio.Event)
    deleted: bool = False
    resume_all: bool = False
    subjects: tuple[str, ...] = ()
    acked_subjects: tuple[object, ...] = ()

    def has(self, partition: PartitionReplica) -> bool:
        """Whether `partition` is still the current replica object, and its stream has not been deleted."""
        return not self.deleted and self.partitions.get(partition.metadata.id) is partition

    def reserve(self, partition_id: int) -> Awaitable[None]:
        """Join the queue for a replica's directory. Await the result before using it, and call
        `release` afterwards.

        The wait is shielded from cancellation. It still ends, because the tasks ahead of it are
        cancelled too.
        """
        if partition_id not in self.in_use:
            self.in_use[partition_id] = ()
            return _wait_shielded(None)
        reservation = trio.Event()
        self.in_use[partition_id] += (reservation,)
        return _wait_shielded(reservation)

    def release(self, partition_id: int) -> None:
        """Release a replica's directory, and wake the next task that is waiting for it."""
        if waiting := self.in_use.pop(partition_id):
            self.in_use[partition_id] = waiting[1:]
            waiting[0].set()

    async def wait_released(self) -> None:
        """Wait until no task uses a replica directory of this stream. Stop the replicas first."""
        for partition_id in list(self.in_use):
            await self.reserve(partition_id)
            self.release(partition_id)


async def _wait_shielded(event: trio.Event | None) -> None:
    if event is not None:
        with trio.CancelScope(shield=True):
            await event.wait()
