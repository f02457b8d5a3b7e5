"""Elects the leaders that an operator asks for.

Tests: tests/system/clustering/test_draining.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cluster_admin.moves import ReplicaMover
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.moves import PlannedReplicaMove, check_not_balancing, placed_by_hand
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.replica_operations import (
    ChangeLeadersOperation,
    ElectionMode,
    LeaderChange,
    ReplicaReassignment,
)
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import cluster_pb2
from liftbridge.proto.cluster_pb2 import ElectedLeader
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason

# How long a call waits for new leaders. This is shorter than the client's timeout; the change itself
# continues in the background.
LEADER_CHANGE_TIMEOUT = 5.0
# How long a call waits for newly elected leaders to accept messages.
READY_TIMEOUT = 2.0
RETRY_DELAY = 0.1
# The maximum number of leader changes in one operation.
MAX_CHANGES_PER_OPERATION = 1024


class LeaderElector:
    """The handler of `ElectLeaders`."""

    def __init__(self, services: ServiceRegistry, mover: ReplicaMover) -> None:
        self._controller = services[ClusterService].controller
        self._sessions = services[ClusterService].cluster.sessions
        self._transfer = services[LeadershipService].transfer
        self._readiness = services[PartitionService].readiness
        self._mover = mover

    async def elect(self, request: cluster_pb2.ElectLeadersRequest) -> cluster_pb2.ElectLeadersResponse:
        if not request.stream and (request.unclean or request.partitions):
            raise invalid("name a stream: a list of partitions or an unclean election applies to one stream")
        elect = self._elect_uncleanly if request.unclean else self._elect_cleanly
        elected = await elect(request.stream, request.partitions, request.leader)
        return cluster_pb2.ElectLeadersResponse(partitions=elected)

    async def _elect_cleanly(
        self, stream: str, partitions: Sequence[int], leader: str
    ) -> Sequence[ElectedLeader]:
        """Make `leader` the leader of partitions. If it is empty, each partition gets its preferred leader.

        The server also becomes the preferred leader, because the controller would otherwise move the
        leadership back. An empty `stream` selects all partitions with a replica on `leader`, and empty
        `partitions` select the whole stream.

        Returns the partitions that needed a new leader, once they accept messages.
        """
        await self._controller.refresh()
        state = self._controller.state
        _check_leader(state, leader)
        chosen = {
            (record.stream_id, partition.id): partition
            for record, partition in _selected_partitions(state, stream, partitions)
            if stream or not leader or leader in partition.replicas
        }
        new_leaders = {
            where: leader or partition.replicas[0]
            for where, partition in chosen.items()
            if partition.leader != (leader or partition.replicas[0])
        }
        if leader:
            check_not_balancing(state)
            await self._mover.start(lambda state: self._preference_moves(state, chosen, leader))
        with trio.move_on_after(LEADER_CHANGE_TIMEOUT):
            # A leader refuses a transfer while another change is in progress, so retry.
            while changes := self._possible_changes(new_leaders):
                for first in range(0, len(changes), MAX_CHANGES_PER_OPERATION):
                    await self._change_leaders(changes[first : first + MAX_CHANGES_PER_OPERATION])
                await self._controller.refresh()
                if self._possible_changes(new_leaders):
                    await trio.sleep(RETRY_DELAY)
        return await self.results(new_leaders)

    def _preference_moves(
        self, state: ClusterState, partitions: Iterable[PartitionKey], leader: str
    ) -> list[tuple[PlannedReplicaMove, ReplicaReassignment]]:
        """Return the moves that make a server the preferred leader of the partitions that it can lead."""
        moves = []
        for where in partitions:
            stream = state.stream_by_id(where[0])
            if stream is not None and not self._why_not_eligible(where, leader):
                others = (replica for replica in stream.partitions[where[1]].target if replica != leader)
                moves.append(PlannedReplicaMove(stream.name, where[1], (leader, *others)))
        return placed_by_hand(state, moves)

    def _possible_changes(self, new_leaders: Mapping[PartitionKey, str]) -> list[LeaderChange]:
        """Return the wanted leader changes that are still pending and can be made now."""
        changes = []
        for where, leader in new_leaders.items():
            partition = self._partition(where)
            if (
                partition is not None
                and partition.leader != leader
                and not self._why_not_eligible(where, leader)
            ):
                changes.append(LeaderChange(*where, partition.epoch, leader))
        return changes

    async def _change_leaders(self, changes: Sequence[LeaderChange]) -> None:
        """Transfer the leadership of the partitions that have a live leader.

        Leaderless partitions have to wait for the controller. It compares the logs of their replicas before
        an election, because a disk may have lost messages.
        """
        led = []
        for change in changes:
            partition = self._partition((change.stream_id, change.partition))
            if partition is not None and self._controller.state.registry.alive(partition.leader):
                led.append(change)
        if led:
            await self._transfer.change_leaders(ChangeLeadersOperation(tuple(led)))

    def _partition(self, where: PartitionKey) -> PartitionRecord | None:
        """Return the current state of a partition, or None if its stream was deleted."""
        stream = self._controller.state.stream_by_id(where[0])
        return None if stream is None else stream.partitions[where[1]]

    async def results(self, new_leaders: Mapping[PartitionKey, str]) -> Sequence[ElectedLeader]:
        """Wait until the new leaders accept messages, and return the result for each partition.

        An empty leader in `new_leaders` means that any leader is acceptable.
        """
        results = []
        streams: dict[uuid.UUID, list[int]] = {}
        for where, new_leader in new_leaders.items():
            stream = self._controller.state.stream_by_id(where[0])
            partition = self._partition(where)
            if stream is None or partition is None:
                continue
            reason = ""
            if not partition.leader or (new_leader and partition.leader != new_leader):
                reason = self._why_not_eligible(where, new_leader) or (
                    "it could not be changed now; try again once `liftbridge cluster status` shows no problem"
                )
            else:
                streams.setdefault(where[0], []).append(where[1])
            results.append(
                ElectedLeader(
                    stream=stream.name, partition=partition.id, leader=partition.leader, refusal=reason
                )
            )
        with trio.move_on_after(READY_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for stream_id, partitions in streams.items():
                    stream = self._controller.state.stream_by_id(stream_id)
                    if stream is not None:
                        nursery.start_soon(self._readiness.wait, stream, partitions)
        return results

    def _why_not_eligible(self, where: PartitionKey, leader: str) -> str:
        """Return why `leader` cannot lead a partition without data loss, or "" if it can.

        If `leader` is empty, return why no server can.
        """
        partition = self._partition(where)
        registry = self._controller.state.registry
        if partition is None:
            return "the stream was deleted"
        if not leader:
            if any(map(registry.alive, partition.replicas)):
                return ""
            last = (*partition.elr, *partition.last_known, *partition.replicas)[0]
            return (
                f"all of its replicas are down; start {last}, or if it is gone for good, let the partition "
                f"begin empty with `liftbridge cluster remove {last} --accept-loss`"
            )
        if leader not in partition.replicas:
            return f"{leader} holds no replica of it"
        if leader in partition.removing:
            return f"its replica is moving away from {leader}"
        if registry.marked(leader):
            return f"{leader} is drained or being removed"
        if not registry.alive(leader):
            return f"{leader} is down"
        eligible = partition.isr if partition.leader else partition.elr
        return "" if leader in eligible else f"{leader} is not in sync"

    async def _elect_uncleanly(
        self, stream: str, partitions: Sequence[int], leader: str
    ) -> Sequence[ElectedLeader]:
        """Elect a leader that may lack committed messages, for the leaderless partitions of one stream.

        If `leader` is empty, the most complete running replica is chosen. See `_elect_cleanly`.
        """
        await self._controller.refresh()
        state = self._controller.state
        _check_leader(state, leader)
        chosen = {
            (record.stream_id, partition.id): partition.epoch
            for record, partition in _selected_partitions(state, stream, partitions)
            if not partition.leader
        }
        if chosen and leader:
            changes = (
                LeaderChange(*where, epoch, leader, ElectionMode.FORCED) for where, epoch in chosen.items()
            )
            await self._controller.propose(ChangeLeadersOperation(tuple(changes)))
        elif chosen:
            await self._sessions.force_elections(chosen.keys())
        return await self.results(dict.fromkeys(chosen, leader))


def _selected_partitions(
    state: ClusterState, name: str, partition_ids: Sequence[int]
) -> Iterator[tuple[StreamRecord, PartitionRecord]]:
    """Yield the partitions that a request selects. Raises MetadataError NOT_FOUND."""
    for stream in [state.stream(name)] if name else state.streams.values():
        for partition_id in chosen_partitions(stream, partition_ids if name else ()):
            yield stream, stream.partitions[partition_id]


def _check_leader(state: ClusterState, leader: str) -> None:
    if not leader:
        return
    if (record := state.registry.record(leader)).marked:
        state_name, command = ("being removed", "remove") if record.removing else ("drained", "drain")
        raise MetadataError(
            Reason.FAILED_PRECONDITION,
            f"broker {leader!r} is {state_name}, and cannot lead; end that with "
            f"`liftbridge cluster {command} {leader} --end`",
        )
