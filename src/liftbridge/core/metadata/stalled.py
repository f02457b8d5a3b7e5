"""Replaces partition leaders that send heartbeats but make no progress, when enough followers report them.

In its heartbeat, each broker lists the partitions whose leaders send it nothing
(`broker/replication/stalled_leaders.py`), with their leader epochs. When more than half of the live in-sync
followers of a partition report its leader, the leader is removed from the ISR. One of the reporting followers
takes over, because its report shows that it is responsive.

Invariants:
- A report counts for the leader epoch that it names, and for the run of the broker that sent it.
- A report counts only while the broker repeats it in every heartbeat.
- Brokers that are not in sync, or not active, do not count.
- The proposed operation names the leader epoch too, so it changes nothing if another replica leads by then.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from liftbridge.core.metadata.broker_operations import WithdrawReplicasOperation
from liftbridge.core.metadata.elections import LeaderCandidateRanker
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.metadata.state import ClusterState

PARTITIONS_AT_ONCE = 256


@dataclass(frozen=True, slots=True)
class _StallReport:
    """A broker's latest report of stalled leaders. `stalled` maps each partition to its leader epoch."""

    broker_epoch: int
    time: float
    stalled: Mapping[PartitionKey, int]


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
        self._proposed: dict[PartitionKey, tuple[int, float]] = {}  # leader epoch and time of proposal

    def reported(
        self, broker: str, broker_epoch: int, stalled: Mapping[PartitionKey, int], now: float
    ) -> bool:
        """Record the stalled leaders that a broker's heartbeat reports. Return whether there are any."""
        if stalled:
            self._reports[broker] = _StallReport(broker_epoch, now, stalled)
        else:
            self._reports.pop(broker, None)
        return bool(stalled)

    def due(self, now: float) -> list[WithdrawReplicasOperation]:
        """Return the operations that the caller must propose, one per stalled broker, and remember them."""
        if not self._reports:
            self._proposed.clear()
            return []
        for broker, report in [*self._reports.items()]:
            if now - report.time > self._session or not self._is_run(broker, report.broker_epoch):
                del self._reports[broker]
        led = {broker: self._state.load(broker).leaders for broker in self._state.brokers}
        electorate = LeaderCandidateRanker(self._state.registry, led)
        found: dict[str, list[tuple[PartitionKey, int, str]]] = {}
        for where in dict.fromkeys(each for report in self._reports.values() for each in report.stalled):
            partition = self._partition(where)
            if partition is None or not self._is_due(where, partition, now):
                continue
            successor = electorate.best(partition, self._witnesses(where, partition))
            if successor:
                led[successor] += 1
                self._proposed[where] = partition.leader_epoch, now
                found.setdefault(partition.leader, []).append((where, partition.leader_epoch, successor))
        return [self._operation(leader, moves[:PARTITIONS_AT_ONCE]) for leader, moves in found.items()]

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

    def _is_run(self, broker: str, broker_epoch: int) -> bool:
        record = self._state.brokers.get(broker)
        return record is not None and record.epoch == broker_epoch

    def _partition(self, where: PartitionKey) -> PartitionRecord | None:
        stream = self._state.stream_by_id(where[0])
        return None if stream is None or where[1] >= len(stream.partitions) else stream.partitions[where[1]]

    def _is_due(self, where: PartitionKey, partition: PartitionRecord, now: float) -> bool:
        """Whether a partition's leader is alive, and no replacement was proposed recently."""
        epoch, when = self._proposed.get(where, (0, now))
        waits = epoch == partition.leader_epoch and now - when < self._session
        return self._state.registry.alive(partition.leader) and not waits

    def _witnesses(self, where: PartitionKey, partition: PartitionRecord) -> list[str]:
        """Return the live in-sync followers that report the leader as stalled, or [] without a majority."""
        followers = [
            broker
            for broker in partition.isr
            if broker != partition.leader and self._state.registry.alive(broker)
        ]
        witnesses = [
            broker
            for broker in followers
            if broker in self._reports and self._reports[broker].stalled.get(where) == partition.leader_epoch
        ]
        return witnesses if 2 * len(witnesses) > len(followers) else []
