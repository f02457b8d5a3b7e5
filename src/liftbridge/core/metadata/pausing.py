"""Applies the operations that pause and resume partitions, or make them read-only.

Each of these operations has a timestamp and a list of partitions, where an empty list means all. A partition
already in the requested state keeps its timestamps, which record changes rather than requests.

Invariants:
- The time of the first change never changes, and the latest one advances. Both survive snapshots. A pause
  does not affect the read-only times.
- `resume_all` has the value of the last pause, and is false after any resume.
- A partition whose replicas are being moved continues to run. A pause takes effect afterwards.
- If a replica's server has restarted during the pause, a resume removes the leader. The controller then
  compares the replicas' logs before it elects a new leader (`comparison.py`).
- The replicas of a paused partition still stay in sync.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from liftbridge.core.metadata.elections import resume_partition
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.metadata.nats_gaps import Gap, GapRecord
from liftbridge.core.metadata.operations import (
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason

PartitionsOperation = PauseStreamOperation | ResumeStreamOperation | SetStreamReadonlyOperation


def chosen_partitions(stream: StreamRecord, partition_ids: Sequence[int]) -> tuple[int, ...]:
    """Return the requested partition ids, sorted and without duplicates, or all if none is requested.

    Raises MetadataError NOT_FOUND if the stream lacks one of them.
    """
    count = len(stream.partitions)
    if not partition_ids:
        return tuple(range(count))
    for partition_id in partition_ids:
        if not 0 <= partition_id < count:
            raise no_such_partition(stream, partition_id)
    return tuple(sorted(set(partition_ids)))


def named_partition(stream: StreamRecord, partition_id: int | None) -> PartitionRecord:
    """Return the partition that a request names. None selects the only partition of a stream.

    Raises INVALID_ARGUMENT for None if the stream has several partitions, and NOT_FOUND for an unknown id.
    """
    if partition_id is None and len(stream.partitions) > 1:
        raise invalid(
            f"stream {stream.name!r} has {len(stream.partitions)} partitions, and each has its own offsets; "
            "name the partition"
        )
    (chosen,) = chosen_partitions(stream, [partition_id or 0])
    return stream.partitions[chosen]


def no_such_partition(stream: StreamRecord, partition_id: int) -> MetadataError:
    return MetadataError(
        Reason.PARTITION_NOT_FOUND,
        f"No such partition: {partition_id} of stream {stream.name!r}, which has {len(stream.partitions)}",
    )


def changed(
    index: int, stream: StreamRecord, operation: PartitionsOperation, *, records_gaps: bool
) -> StreamRecord:
    """Return the stream after applying the validated pause, resume or read-only operation at `index`."""
    partitions = list(stream.partitions)
    for partition_id in operation.partitions or range(len(partitions)):
        partition = partitions[partition_id]
        if isinstance(operation, SetStreamReadonlyOperation):
            partitions[partition_id] = _with_readonly(partition, operation)
        else:
            partitions[partition_id] = _with_pause(index, stream, partition, operation)
        if (
            records_gaps
            and not partition.leader
            and _is_open(partition)
            and not _is_open(partitions[partition_id])
        ):
            # No leader can record this gap later, because a closed partition misses messages on purpose.
            gap = Gap(max(stream.creation_ns, partition.opened_ns), operation.time_ns)
            gaps = partition.gaps.merged(GapRecord(unreported=gap))
            partitions[partition_id] = partitions[partition_id]._replace(gaps=gaps)
    resume_all = stream.resume_all
    if not isinstance(operation, SetStreamReadonlyOperation):
        resume_all = isinstance(operation, PauseStreamOperation) and operation.resume_all
    return replace(stream, partitions=tuple(partitions), resume_all=resume_all)


def _is_open(partition: PartitionRecord) -> bool:
    return not (partition.paused or partition.readonly)


def _with_readonly(partition: PartitionRecord, operation: SetStreamReadonlyOperation) -> PartitionRecord:
    if partition.readonly == operation.readonly:
        return partition
    times = partition.readonly_times.with_change_at(operation.time_ns)
    return partition._replace(readonly=operation.readonly, readonly_times=times)


def _with_pause(
    index: int,
    stream: StreamRecord,
    partition: PartitionRecord,
    operation: PauseStreamOperation | ResumeStreamOperation,
) -> PartitionRecord:
    paused = isinstance(operation, PauseStreamOperation)
    if paused == (partition.paused or partition.running_for_move):
        return partition
    if partition.paused:
        partition = resume_partition(partition, index, stream.guarantees)
    return partition._replace(
        paused=paused and not partition.moving,
        running_for_move=paused and partition.moving,
        pause_times=partition.pause_times.with_change_at(operation.time_ns),
    )
