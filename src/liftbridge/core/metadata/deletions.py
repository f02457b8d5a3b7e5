"""The agreement of a partition's replicas on which deletions compaction may remove.

A deletion is a tombstone or an expired record. It hides the older records of its key, so it must outlive them
in every copy of the log. The leader asks all replicas for a `CompactionReport`, and records each of two steps
in the metadata (`DeletionAgreement`):

1. Every replica has compacted its log past the leader's deletions. A reader or a replica that starts now can
   no longer get what they hide.
2. The retention of tombstones has passed since then, so readers that started earlier have had time to get
   the deletions. The replicas now remove them.

Only one range is between the two steps at a time, so a deletion stays for up to twice the retention.

Invariants:
- Both offsets only increase, and `removed` never exceeds `clean`.
- A step needs a report from every replica, and no single clock can hasten it.
- An expired record outlives the wait for its tombstone. `expired_ns` goes back if a slow clock requires that.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from liftbridge.core.metadata.model import DeletionAgreement, StreamRecord
from liftbridge.core.metadata.stream_operations import AgreeOnDeletionsOperation


class CompactionReport(NamedTuple):
    """The offset below which a replica has one record per key, and the time of its clock (ns)."""

    clean: int
    now_ns: int


def next_agreement(
    before: DeletionAgreement,
    deletions_end: int,
    reports: Collection[CompactionReport],
    retention_ns: int,
    *,
    announced_ns: int,
    slowest_ns: int,
) -> DeletionAgreement | None:
    """Return the next step that the reports of all replicas allow, or None.

    Arguments:
        deletions_end: the offset after the last deletion that the leader has compacted and kept, or 0.
        announced_ns: records that expire after this time still need their tombstones.
        slowest_ns: the time by the slowest clock of the cluster, which checks that of a single replica.
    """
    end = before.clean if before.since_ns else max(before.clean, deletions_end)
    if not (before.since_ns or deletions_end) or any(each.clean < end for each in reports):
        return None
    clocks = [each.now_ns for each in reports]
    if len(reports) == 1:
        clocks.append(slowest_ns)
    if not 0 < before.since_ns <= max(clocks):  # a time in the future is from a clock that was wrong
        return before._replace(clean=end, since_ns=max(clocks))
    if min(clocks) - before.since_ns < retention_ns:
        return None
    return DeletionAgreement(clean=end, removed=end, expired_ns=min(*clocks, announced_ns))


def may_have_missed(agreement: DeletionAgreement, next_offset: int, clean_at_start: int) -> bool:
    """Whether a reader or a replica may have a value whose deletion it can no longer get.

    It continues at `next_offset`, and has nothing that a deletion below `clean_at_start` hides.
    """
    return agreement.removed > max(next_offset, clean_at_start)


def with_agreement(stream: StreamRecord, operation: AgreeOnDeletionsOperation) -> StreamRecord:
    """Return the stream with a step recorded. A step that has been overtaken changes nothing."""
    partition = stream.partitions[operation.partition]
    new = operation.agreement
    if partition.deletions.removed <= new.removed <= new.clean and partition.deletions.clean <= new.clean:
        return stream.with_partition(partition._replace(deletions=new))
    return stream
