"""Keeps the leadership away from replicas whose holes are being repaired, while a more complete one can lead.

Such a replica stays in sync, because it stores new messages like any other, and commits may depend on it. The
metadata therefore does not show what it lacks. Instead, a leader asks the in-sync replicas before each
transfer. A replica that was elected without a transfer, as in a failover, asks them too, and passes the
leadership on (`leadership_transfer.py`).

Invariants:
- The choice changes only in favour of a replica that lacks fewer offsets, so a leadership does not move back
  and forth.
- A replica leads with its holes if no more complete one can.

Tests: tests/virtual/test_virtual_refilling.py.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import replace

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.replication.repairer import DamagedLogRepairer
from liftbridge.broker.replication.replica import key_of
from liftbridge.broker.requests import Codec, PeerRequest, answered
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.metadata.replica_operations import LeaderChange
from liftbridge.core.replication.verdict import most_complete
from liftbridge.proto import internal_pb2

# The answer has an i64 for each partition: the offsets that are left to repair, or `CANNOT_LEAD`.
MISSING_OFFSETS = PeerRequest(
    "handover.missing",
    internal_pb2.PartitionsMoving,
    Codec[Sequence[int]](
        lambda counts: struct.pack(f"<{len(counts)}q", *counts),
        lambda data: struct.unpack_from(f"<{len(data) // 8}q", data),
    ),
)
CANNOT_LEAD = -1
ANSWER_TIMEOUT = 0.2


class SuccessorChooser:
    """Asks the replicas of a partition how complete their logs are, and answers that for this server."""

    def __init__(
        self, cluster: ClusterMember, replicas: ReplicaManager, repairer: DamagedLogRepairer
    ) -> None:
        self._cluster = cluster
        self._state = cluster.controller.state
        self._own = cluster.controller.broker
        self._replicas = replicas
        self._repairer = repairer
        self._requests = cluster.requests
        cluster.requests.serve(MISSING_OFFSETS, self._answer)

    def incomplete_leaderships(self) -> list[LeaderChange]:
        """Return a change to this server for each partition that it leads with holes, for `revise`."""
        return [
            LeaderChange(*key_of(replica), replica.metadata.epoch, self._own)
            for replica in self._repairer.damaged_replicas
            if replica.metadata.leader == self._own
            and replica.matches_leader
            and len(replica.metadata.isr) > 1
            and self._repairer.missing_offsets(replica)
        ]

    async def revise(self, changes: Sequence[LeaderChange], *, is_stopping: bool) -> list[LeaderChange]:
        """Return the changes with the most complete successors, and without those that should wait."""
        candidates = {
            change: self._candidates(change.leader, replica.metadata, is_stopping=is_stopping)
            for change in changes
            if (replica := self._replicas.replica((change.stream_id, change.partition))) is not None
        }
        keys = [(change.stream_id, change.partition) for change in changes]
        asked = {broker for brokers in candidates.values() for broker in brokers}.intersection(
            self._requests.linked()
        )
        question = internal_pb2.PartitionsMoving(partitions=map(encode_key, keys))
        responses = await self._requests.ask_all(sorted(asked), MISSING_OFFSETS, question, ANSWER_TIMEOUT)
        answers: dict[str, Sequence[int]] = answered(responses)
        answers[self._own] = list(map(self._missing, keys))
        revised = []
        for number, change in enumerate(changes):
            missing = {
                broker: counts[number] for broker, counts in answers.items() if counts[number] != CANNOT_LEAD
            }
            leader = most_complete(candidates.get(change, [change.leader]), missing)
            if leader != self._own:
                revised.append(replace(change, leader=leader))
        return revised

    def _candidates(self, proposed: str, partition: PartitionRecord, *, is_stopping: bool) -> list[str]:
        """Return the servers that could lead, in the order of preference. This one stands for no change."""
        own = self._own
        brokers = self._state.brokers
        staying = [
            broker for broker in partition.isr if brokers[broker].serves and broker not in partition.removing
        ]
        others = [broker for broker in staying if broker != own]
        if is_stopping or brokers[own].state is not BrokerState.ACTIVE:
            return [proposed, *others]
        return [proposed, own, *others] if own in staying else [proposed, *others, own]

    async def _answer(self, question: internal_pb2.PartitionsMoving) -> Sequence[int]:
        takes_leaderships = self._cluster.is_running and self._cluster.health.duties.takes_leaderships
        return [
            self._missing(decode_key(encoded)) if takes_leaderships else CANNOT_LEAD
            for encoded in question.partitions
        ]

    def _missing(self, key: PartitionKey) -> int:
        replica = self._replicas.replica(key)
        if replica is None or replica.offline_role is not None or not replica.replica_log.is_open:
            return CANNOT_LEAD
        return self._repairer.missing_offsets(replica)
