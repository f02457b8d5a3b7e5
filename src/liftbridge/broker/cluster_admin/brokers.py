"""Drains servers, and removes them from the cluster.

Tests: tests/system/clustering/test_draining.py, tests/virtual/test_virtual_broker_removal.py.
"""

from __future__ import annotations

from collections.abc import Sequence

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cluster_admin.leaders import LEADER_CHANGE_TIMEOUT, LeaderElector
from liftbridge.core.metadata.broker_operations import BrokerMaintenanceFlag, SetMaintenanceFlagOperation
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.moves import abandoned
from liftbridge.core.metadata.removal import hindrance, lack_of_brokers, refusal, stranded
from liftbridge.core.metadata.replica_operations import ReassignPartitionsOperation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto.cluster_pb2 import ElectedLeader


class BrokerAdmin:
    """The handler of `DrainBroker` and `RemoveBroker`."""

    def __init__(self, cluster_service: ClusterService, elector: LeaderElector) -> None:
        self._controller = cluster_service.controller
        self._sessions = cluster_service.cluster.sessions
        self._elector = elector

    async def drain(self, broker: str, *, end: bool) -> None:
        """Move all leaderships away from a server or, with `end`, allow it to lead again.

        Returns when the server leads no partition that another one could lead, or after a timeout.
        """
        await self._controller.propose(
            SetMaintenanceFlagOperation(broker, BrokerMaintenanceFlag.DRAINED, end)
        )
        if not end:
            await self._controller.wait_until(
                lambda: not _has_movable_leadership(self._controller.state, broker), LEADER_CHANGE_TIMEOUT
            )

    async def remove(self, broker: str, *, end: bool, accept_loss: bool = False) -> Sequence[ElectedLeader]:
        """Start removing a server permanently or, with `end`, cancel its removal.

        With `accept_loss`, partitions without a complete replica on a running server still get a leader: the
        most complete running replica, or else a new, empty one. Returns those partitions.
        """
        if end:
            await self._controller.propose(
                SetMaintenanceFlagOperation(broker, BrokerMaintenanceFlag.REMOVED, end=True)
            )
            return ()
        await self._controller.refresh()
        state = self._controller.state
        given_up = await self._give_up_stranded(broker) if accept_loss else ()
        if stranded(broker, state.streams.values(), state.registry):
            raise refusal(broker, hindrance(broker, state.streams.values(), state.registry))
        await self._controller.propose(SetMaintenanceFlagOperation(broker, BrokerMaintenanceFlag.REMOVED))
        return given_up

    async def _give_up_stranded(self, broker: str) -> Sequence[ElectedLeader]:
        """Force unclean elections for the partitions that cannot elect a leader safely without `broker`.

        A repeated call continues where an interrupted one stopped.
        """
        chosen: dict[PartitionKey, str] = {}

        def operation(state: ClusterState) -> ReassignPartitionsOperation | None:
            # Check this before any messages are lost: the removal is refused if too few servers remain.
            if reason := lack_of_brokers(broker, state.streams.values(), state.registry):
                raise refusal(broker, reason)
            stranded_partitions = stranded(broker, state.streams.values(), state.registry)
            chosen.update({(stream.stream_id, partition.id): "" for stream, partition in stranded_partitions})
            changes = abandoned(state, broker, stranded_partitions)
            return ReassignPartitionsOperation(changes) if changes else None

        await self._controller.change(operation)
        if chosen:
            await self._sessions.force_elections(chosen.keys())
        return await self._elector.results(chosen)


def _has_movable_leadership(state: ClusterState, broker: str) -> bool:
    """Return whether a server leads a partition that another server could lead."""
    return any(
        partition.leader == broker and any(map(state.registry.serves, partition.isr))
        for stream in state.streams.values()
        for partition in stream.partitions
    )
