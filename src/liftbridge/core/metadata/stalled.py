"""Replaces partition leaders that send heartbeats but make no progress, when enough followers report them.

In its heartbeat, each server lists the partitions whose leaders send it nothing
(`broker/replication/stalled_leaders.py`), with their leader epochs. When more than half of the live in-sync
followers of a partition report its leader, the leader is removed from the ISR. One of the reporting followers
takes over, because its report shows that it is responsive.

The followers may have left the ISR before they report, so that the leader is alone in it and cannot commit.
It is then replaced if the reporting replicas are enough to commit without it. An eligible one is elected
without a comparison of logs, which the old leader would win with its uncommitted messages.

Invariants:
- A report counts for the leader epoch that it names, and for the run of the server that sent it.
- A report counts only while the server repeats it in every heartbeat.
- Servers that are not active do not count. Those that are not in sync count only if the leader cannot commit.
- A report that a server has made out of sync does not count once it is in sync, which refutes that report.
- An eligible replica is elected only if its process has been in sync, because a restart may lose messages.
- A replaced leader does not return this way until a follower is in sync, so the leadership cannot circle.
- The proposed operation names the leader epoch too, so it changes nothing if another replica leads by then.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple

from liftbridge.core.metadata.broker_operations import WithdrawReplicasOperation
from liftbridge.core.metadata.elections import LeaderCandidateRanker
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.metadata.state import ClusterState

PARTITIONS_AT_ONCE = 256


class LeaderStall(NamedTuple):
    """A follower's report about one partition.

    `was_in_sync` tells for an eligible replica whether it has been in the ISR since its server started.
    """

    leader_epoch: int
    was_in_sync: bool


class _Replacement(NamedTuple):
    """A proposal to replace the leader of one partition."""

    leader_epoch: int
    time: float
    successor: str
    successor_epoch: int


@dataclass(frozen=True, slots=True)
class _StallReport:
    """A server's latest report of stalled leaders.

    `out_of_sync` has the partitions in whose ISR the server was missing since it began to report them.
    """

    broker_epoch: int
    time: float
    stalled: Mapping[PartitionKey, LeaderStall]
    out_of_sync: Set[PartitionKey]


class StalledLeaderTracker:
    """Counts the followers' reports of stalled partition leaders. Each controller has its own instance.

    Arguments:
        state: the metadata; read only.
        session: time for which a report counts, in the unit of all times here.
    """

    def __init__(self, state: ClusterState, *, session: float) -> None:
        self._state = state
        self._session = session
        self._reports: dict[str, _StallReport] = {}
        self._proposed: dict[PartitionKey, _Replacement] = {}
        self._replaced: dict[PartitionKey, set[str]] = {}  # the earlier leaders, while no follower is in sync

    def record_report(
        self, broker: str, broker_epoch: int, stalled: Mapping[PartitionKey, LeaderStall], now: float
    ) -> bool:
        """Record the stalled leaders that a server's heartbeat reports. Return whether there are any."""
        earlier = self._reports.pop(broker, None)
        if stalled:
            out_of_sync = {
                where
                for where, stall in stalled.items()
                if (earlier is not None and where in earlier.out_of_sync and earlier.stalled[where] == stall)
                or ((partition := self._partition(where)) is not None and broker not in partition.isr)
            }
            self._reports[broker] = _StallReport(broker_epoch, now, stalled, out_of_sync)
        return bool(stalled)

    def poll(self, now: float) -> list[WithdrawReplicasOperation]:
        """Return the operations that the caller must propose, one per stalled server, and remember them."""
        self._proposed = {
            where: each for where, each in self._proposed.items() if now - each.time < self._session
        }
        self._replaced = {
            where: leaders
            for where, leaders in self._replaced.items()
            if (record := self._partition(where)) is not None and len(record.isr) < 2
        }
        if not self._reports:
            return []
        for broker, report in [*self._reports.items()]:
            if now - report.time > self._session or not self._is_current_run(broker, report.broker_epoch):
                del self._reports[broker]
        leader_counts = {broker: self._state.load(broker).leaders for broker in self._state.brokers}
        ranker = LeaderCandidateRanker(self._state.registry, leader_counts)
        by_leader: dict[str, list[tuple[PartitionKey, int, str]]] = {}
        for where in dict.fromkeys(each for report in self._reports.values() for each in report.stalled):
            partition = self._partition(where)
            if partition is None or not self._is_due(where, partition):
                continue
            successor = ranker.best(partition, self._candidates(where, partition))
            if successor:
                leader_counts[successor] += 1
                epoch = self._state.brokers[successor].epoch
                self._proposed[where] = _Replacement(partition.leader_epoch, now, successor, epoch)
                if len(partition.isr) < 2:
                    self._replaced.setdefault(where, set()).add(partition.leader)
                by_leader.setdefault(partition.leader, []).append((where, partition.leader_epoch, successor))
        return [self._operation(leader, moves[:PARTITIONS_AT_ONCE]) for leader, moves in by_leader.items()]

    def successor(self, where: PartitionKey) -> str:
        """Return the replica to elect for a partition that `poll` has left without a leader, or ""."""
        proposed = self._proposed.get(where)
        if proposed is None or not self._is_current_run(proposed.successor, proposed.successor_epoch):
            return ""
        return proposed.successor

    def _operation(
        self, leader: str, moves: list[tuple[PartitionKey, int, str]]
    ) -> WithdrawReplicasOperation:
        return WithdrawReplicasOperation(
            leader,
            self._state.brokers[leader].epoch,
            tuple(where for where, _, _ in moves),
            leader_epochs=tuple(epoch for _, epoch, _ in moves),
            suggested=tuple((*where, successor) for where, _, successor in moves),
        )

    def _is_current_run(self, broker: str, broker_epoch: int) -> bool:
        record = self._state.brokers.get(broker)
        return record is not None and record.epoch == broker_epoch

    def _partition(self, where: PartitionKey) -> PartitionRecord | None:
        stream = self._state.stream_by_id(where[0])
        return None if stream is None or where[1] >= len(stream.partitions) else stream.partitions[where[1]]

    def _is_due(self, where: PartitionKey, partition: PartitionRecord) -> bool:
        """Whether a partition's leader is alive, and no replacement was proposed recently."""
        waits = where in self._proposed and self._proposed[where].leader_epoch == partition.leader_epoch
        return self._state.registry.alive(partition.leader) and not waits

    def _candidates(self, where: PartitionKey, partition: PartitionRecord) -> list[str]:
        """Return the reporting replicas that can take over, or [] if too few report the leader."""
        followers = [
            broker
            for broker in partition.replicas
            if broker != partition.leader and self._state.registry.alive(broker)
        ]
        witnesses = {
            broker: stall
            for broker in followers
            if broker in self._reports
            and (stall := self._reports[broker].stalled.get(where))
            and stall.leader_epoch == partition.leader_epoch
        }
        if len(partition.isr) > 1:
            in_sync = [broker for broker in followers if broker in partition.isr]
            reporting = [
                broker
                for broker in in_sync
                if broker in witnesses and where not in self._reports[broker].out_of_sync
            ]
            return reporting if 2 * len(reporting) > len(in_sync) else []
        stream = self._state.stream_by_id(where[0])
        assert stream is not None
        if len(witnesses) < partition.required_isr(stream.guarantees):
            return []
        # There are eligible replicas only while the leader cannot commit.
        eligible = [broker for broker in partition.elr if broker not in self._replaced.get(where, ())]
        return [broker for broker in eligible if broker in witnesses and witnesses[broker].was_in_sync]
