"""Erases the failure reasons that version 0.3 stored in `__cursors`, when their jobs are erased.

That version stored a job's failure reason in the queue's state records. A reason often quotes the job's
content, so it must be erased with the job, and compaction may not remove the record for a long time. The
leader of the `__cursors` partition therefore indexes these records when it loads the state. It erases those
of erased jobs right away, and again after each new erasure.

Invariant: a record that is the current value of its key is never erased.

Tests: tests/system/clustering/test_queue_cluster.py.
"""

from __future__ import annotations

from collections import defaultdict

from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.queues.stored import PAGE, UNKNOWN_REASON
from liftbridge.core.queues.table import QueueStateTable, split_key
from liftbridge.proto import api_pb2
from liftbridge.proto import queue_state_pb2 as pb


class LegacyFailureReasonIndex:
    """The records in one partition of `__cursors` in which version 0.3 stored failure reasons of jobs."""

    def __init__(self) -> None:
        # Keyed by stream and partition, then by job offset: the offset and key of each record.
        self._records: defaultdict[tuple[str, int], dict[int, list[tuple[int, bytes]]]] = defaultdict(dict)

    def add(self, record: api_pb2.Message) -> None:
        """Remember a record if it contains failure reasons."""
        stream, partition, _, part = split_key(record.key)
        for dying in pb.Page.FromString(record.value).dying if part.startswith(PAGE) else ():
            if dying.reason != UNKNOWN_REASON:
                self._records[stream, partition].setdefault(dying.offset, []).append(
                    (record.offset, record.key)
                )

    def of_erased_jobs(self, state: ClusterState, table: QueueStateTable) -> list[int]:
        """Return the offsets of the superseded records that contain the failure reason of an erased job."""
        erased_offsets = set()
        for (name, number), jobs in self._records.items():
            stream = state.streams.get(name)
            if stream is None or number >= len(stream.partitions):
                continue
            for job in jobs.keys() & stream.partitions[number].erasures.offsets:
                for offset, key in jobs[job]:
                    current = pb.Page.FromString(table.value(key)).dying
                    if not any(each.offset == job and each.reason != UNKNOWN_REASON for each in current):
                        erased_offsets.add(offset)
        return sorted(erased_offsets)
