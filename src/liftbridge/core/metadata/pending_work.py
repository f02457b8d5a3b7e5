"""Finds the partitions that may need an action of the controller.

Checking ten thousand partitions takes milliseconds, during which the event loop does nothing else, and the
controller checks after every operation. So only the streams that have changed since the last check are
examined.

Invariant: after `update`, the backlog has the same partitions as a full scan would find, in any order.
"""

from __future__ import annotations

import uuid
from typing import TypeAlias

from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.state import DELETED_IDS_KEPT, ClusterState

PartitionsByKey: TypeAlias = dict[PartitionKey, tuple[StreamRecord, PartitionRecord]]

_NOTHING = -1  # lower than the index of any operation


class LeaderChangeBacklog:
    """The partitions that may need a controller action, maintained incrementally by `update`.

    Attributes:
        leaderless: the partitions without a leader.
        needing_transfer: the partitions whose leader should change, because its server is stopping, is being
            drained or removed by an operator, or is about to lose its replica in a reassignment.
        displaced: the partitions whose leader is not the preferred one, which is the first replica.
    """

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._index = _NOTHING
        self._giving_up: frozenset[str] = frozenset()
        self._keys_by_stream: dict[uuid.UUID, list[PartitionKey]] = {}
        self.leaderless: PartitionsByKey = {}
        self.needing_transfer: PartitionsByKey = {}
        self.displaced: PartitionsByKey = {}

    def update(self) -> bool:
        """Catch up with the metadata changes since the last call, and return whether there were any."""
        state = self._state
        since = self._index
        if since == state.applied_index:
            return False
        giving_up = frozenset(
            record.id
            for record in state.brokers.values()
            if record.state is BrokerState.DRAINING or record.marked
        )
        forgotten = state.applied_index - since > DELETED_IDS_KEPT
        if forgotten or giving_up != self._giving_up:
            since = _NOTHING
            for stream_id in [*self._keys_by_stream]:
                self._forget(stream_id)
        self._index = state.applied_index
        self._giving_up = giving_up
        for stream_id in state.changed_since(since):
            self._forget(stream_id)
            stream = state.stream_by_id(stream_id)
            if stream is not None:
                self._add(stream)
        return True

    def _forget(self, stream_id: uuid.UUID) -> None:
        for where in self._keys_by_stream.pop(stream_id, ()):
            for pending in (self.leaderless, self.needing_transfer, self.displaced):
                pending.pop(where, None)

    def _add(self, stream: StreamRecord) -> None:
        keys = []
        for partition in stream.partitions:
            kinds = []
            if not partition.leader:
                kinds.append(self.leaderless)
            else:
                if self._needs_transfer(partition):
                    kinds.append(self.needing_transfer)
                if partition.leader != partition.replicas[0]:
                    kinds.append(self.displaced)
            if kinds:
                where = stream.stream_id, partition.id
                keys.append(where)
                for pending in kinds:
                    pending[where] = stream, partition
        if keys:
            self._keys_by_stream[stream.stream_id] = keys

    def _needs_transfer(self, partition: PartitionRecord) -> bool:
        return partition.leader in self._giving_up or (
            partition.leader in partition.removing and set(partition.adding) <= set(partition.isr)
        )
