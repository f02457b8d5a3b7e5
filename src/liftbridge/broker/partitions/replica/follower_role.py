"""The role of a follower of a partition. It copies the log of the leader (`broker/replication`).

Invariants:
- The replica stops fetching from the old leader before it starts fetching from the new one.
- It fetches only while this process is registered, because the metadata before that may name a deposed
  leader.

Tests: tests/system/clustering/test_deposed_leader.py.
"""

from __future__ import annotations

import logging
from functools import partial

from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory
from liftbridge.broker.partitions.intake.nats_intake import NatsIntake
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.broker.partitions.replica.role import ReplicaRole
from liftbridge.broker.replication.fetcher import ReplicaFetcher
from liftbridge.protocol.conditions import StatusCondition

logger = logging.getLogger("liftbridge.partition")


class FollowerRole(ReplicaRole):
    """The role of a replica that copies the log of the partition leader. `fetcher` is None
    without a leader."""

    __slots__ = ("_intake", "_replica", "fetcher")

    def __init__(self, replica: ReplicaLog, intake: NatsIntake) -> None:
        super().__init__()
        self._intake = intake
        self._replica = replica
        self.fetcher: ReplicaFetcher | None = None

    def follow(self) -> None:
        """Start fetching from the leader in the current metadata, unless the replica already does."""
        metadata = self._replica.metadata
        fetcher = self.fetcher
        replicator = self._replica.services.replicator
        if self.nursery is None:
            return
        if fetcher is not None:
            if fetcher.follows(metadata):
                return
            fetcher.end()
            if not fetcher.is_idle:
                self.spawn(partial(self._follow_later, fetcher))
                return
            self.fetcher = None
        if metadata.leader in ("", replicator.broker) or not replicator.broker_epoch:
            return
        if (newest := self._replica.log.last_epoch) > metadata.leader_epoch:
            self._replica.fail(
                f"its log has leader epoch {newest}, but the cluster's metadata is older and has epoch "
                f"{metadata.leader_epoch}. The log is kept. Stop this server, move {self._replica.directory} "
                "elsewhere, and recover its messages with `liftbridge log restore`",
                StatusCondition.REPLICAS_DIFFER,
            )
            return
        if self._replica.log.start_offset == self._replica.log.next_offset:
            self._replica.clean_before = metadata.deletions.clean
        if self._replica.may_have_missed_deletions:
            self._replica.replace_log("its log ends before deletions that compaction has removed since")
            return
        self.fetcher = replicator.follow(self._replica, self._intake)
        self.synced = self.fetcher.synced
        self._replica.services.role_changes.info("%s follows %s", self._replica, metadata.leader)

    async def _follow_later(self, fetcher: ReplicaFetcher) -> None:
        await fetcher.idle()
        if self.fetcher is fetcher:
            self.follow()

    def end(self) -> None:
        """Stop fetching, so that the leader no longer counts this replica as a follower."""
        super().end()
        if self.fetcher is not None:
            self.fetcher.end()
        self.conflicts(None)

    def conflicts(self, offset: int | None) -> None:
        """Report that this replica cannot follow without discarding committed messages, and leave the ISR."""
        replica = self._replica
        problem = None
        if offset is not None:
            replicator = replica.services.replicator
            own = replicator.broker
            last = replica.high_watermark
            directory = replica.directory
            problem = PartitionHealthProblem(
                StatusCondition.REPLICAS_DIFFER,
                f"{own} cannot follow, because it keeps the committed offsets {offset} to {last}, which the "
                "leader has lost",
                f"if that lasts, stop {own}, save them with `liftbridge log restore {directory} STREAM "
                f"--offset {offset}`, delete that directory, and start it again",
                stores=True,
            )
            if replica.problems.get(PartitionProblemCategory.CONFLICT) is None:
                logger.error("%s: %s", replica, problem)
            if replicator.broker in replica.metadata.isr:
                replicator.withdraw(replica, lost=False)
        replica.problems.set(PartitionProblemCategory.CONFLICT, problem)

    def truncated(self) -> None:
        self._intake.truncated()
