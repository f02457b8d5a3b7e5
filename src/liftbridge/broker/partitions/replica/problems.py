"""The problems of one partition, and which of them matters most.

Several components can keep a partition from storing messages or from being read. Each
`PartitionProblemCategory` has at most one problem at a time. A lost NATS connection and a full disk affect
all partitions, so these problems are looked up and not stored here. The problem of an unusable log belongs to
the role `OfflineRole` (`offline_role.py`).

Invariant: a problem keeps the time at which it began, even if its description changes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from liftbridge.broker.datadir.free_space import DiskSpaceMonitor
from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory
from liftbridge.broker.partitions.intake.ingest import IngestConnection


class PartitionProblems:
    """The current health problems of one partition, at most one per `PartitionProblemCategory`.

    Arguments:
        space: the disk space monitor, or None if the partition ignores low disk space.
        metadata: the initial problem that follows from the metadata, such as a missing leader.
        changed: is called when a problem has begun, changed or ended.
    """

    __slots__ = ("_by_category", "_ingest", "_space", "changed")

    def __init__(
        self,
        ingest: IngestConnection,
        space: DiskSpaceMonitor | None,
        metadata: PartitionHealthProblem | None,
        changed: Callable[[], None],
    ) -> None:
        self._ingest = ingest
        self._space = space
        self.changed = changed
        self._by_category = {} if metadata is None else {PartitionProblemCategory.METADATA: metadata}

    def get(self, source: PartitionProblemCategory) -> PartitionHealthProblem | None:
        return self._by_category.get(source)

    def set(self, source: PartitionProblemCategory, problem: PartitionHealthProblem | None) -> None:
        """Set the health problem of the category `source`, or clear it if `problem` is None."""
        before = self._by_category.get(source)
        if problem is None:
            if before is None:
                return
            del self._by_category[source]
        else:
            if before is not None and before.cause is problem.cause:
                if before.reason == problem.reason:
                    return
                problem = replace(problem, since_ns=before.since_ns)
            self._by_category[source] = problem
        self.changed()

    @property
    def nats_refusal(self) -> str:
        """Which subjects NATS refuses to deliver to this leader, and why. Empty if there are none."""
        sources = PartitionProblemCategory.SUBSCRIPTION, PartitionProblemCategory.MORE_SUBJECTS
        return "; ".join(
            self._by_category[source].reason for source in sources if source in self._by_category
        )

    @property
    def flaw(self) -> PartitionHealthProblem | None:
        """The most severe of the problems that affect only some messages."""
        problems = self._by_category
        return (
            problems.get(PartitionProblemCategory.MORE_SUBJECTS)
            or problems.get(PartitionProblemCategory.DAMAGE)
            or problems.get(PartitionProblemCategory.DIFFERENCE)
            or problems.get(PartitionProblemCategory.VALUES)
            or problems.get(PartitionProblemCategory.IDS)
        )

    def worst(self, *, leads: bool) -> PartitionHealthProblem | None:
        """Return the most severe problem. A lost NATS connection and low disk space count only
        for a leader."""
        own = self._by_category
        if not leads:
            conflict = own.get(PartitionProblemCategory.CONFLICT)
            return conflict or own.get(PartitionProblemCategory.METADATA) or self.flaw
        space = None if self._space is None else self._space.problem
        return (
            own.get(PartitionProblemCategory.WRITES)
            or space
            or own.get(PartitionProblemCategory.METADATA)
            or own.get(PartitionProblemCategory.MIRROR)
            or own.get(PartitionProblemCategory.SUBSCRIPTION)
            or self._ingest.problem
            or self.flaw
            or own.get(PartitionProblemCategory.MIRROR_STATE)
            or own.get(PartitionProblemCategory.MIRROR_LAG)
        )
