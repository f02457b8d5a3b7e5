"""Cluster administration: elections, draining, reassignment, adding partitions and rebalancing.

An operator can call any server. That server builds an operation from the current metadata and commits it like
any other (`metadata/controller.py`). If a change needs further operations, the controller proposes them on
its own (`core/metadata/controller_decisions.py`), even after a controller failover. A call can therefore be
cancelled or repeated at any time.

Invariant: a broker that may lack committed messages becomes a leader only if the operator asks for an unclean
election, or accepts the loss when removing a broker.

Tests: tests/system/clustering/test_draining.py, tests/system/clustering/test_reassignment.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.core.metadata.balance import plan
from liftbridge.core.metadata.broker_operations import BrokerMaintenanceFlag, SetMaintenanceFlagOperation
from liftbridge.core.metadata.mirrors import refuse_mirror
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.moves import (
    PlannedReplicaMove,
    abandoned,
    check_not_balancing,
    placed_by_hand,
    resized,
)
from liftbridge.core.metadata.operations import AddPartitionsOperation
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.removal import (
    hindrance,
    lack_of_brokers,
    refusal,
    stranded,
)
from liftbridge.core.metadata.replica_operations import (
    ChangeLeadersOperation,
    ElectionMode,
    LeaderChange,
    ReassignPartitionsOperation,
    RebalanceOperation,
    ReplicaReassignment,
)
from liftbridge.core.metadata.replicas import ClusterOperationResult, PartitionChangeRefusal
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import check_add_partitions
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


class ClusterAdmin:
    """The handler of operators' requests to change leaders, replicas and brokers.

    All methods raise MetadataError if they refuse a request, with the code INTERNAL if there
    is no controller.
    """

    def __init__(
        self, cluster_service: ClusterService, partitions: PartitionService, leadership: LeadershipService
    ) -> None:
        self._controller = cluster_service.controller
        self._sessions = cluster_service.cluster.sessions
        self._internal_factors = cluster_service.cluster.internal_factors
        self._transfer = leadership.transfer
        self._readiness = partitions.readiness
        self._replicas = partitions.replicas

    async def drain(self, broker: str, *, end: bool) -> None:
        """Move all leaderships away from a broker or, with `end`, allow it to lead again.

        Returns when the broker leads no partition that another one could lead, or after a timeout.
        """
        await self._controller.propose(
            SetMaintenanceFlagOperation(broker, BrokerMaintenanceFlag.DRAINED, end)
        )
        if not end:
            await self._controller.wait_until(
                lambda: not _has_movable_leadership(self._controller.state, broker), LEADER_CHANGE_TIMEOUT
            )

    async def elect(self, stream: str, partitions: Sequence[int], leader: str) -> Sequence[ElectedLeader]:
        """Make `leader` the leader of partitions. If it is empty, each partition gets its preferred leader.

        The broker also becomes the preferred leader, because the controller would otherwise move the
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
            await self._move(lambda state: self._preference_moves(state, chosen, leader))
        with trio.move_on_after(LEADER_CHANGE_TIMEOUT):
            # A leader refuses a transfer while another change is in progress, so retry.
            while changes := self._possible_changes(new_leaders):
                for first in range(0, len(changes), MAX_CHANGES_PER_OPERATION):
                    await self._change_leaders(changes[first : first + MAX_CHANGES_PER_OPERATION])
                await self._controller.refresh()
                if self._possible_changes(new_leaders):
                    await trio.sleep(RETRY_DELAY)
        return await self._election_results(new_leaders)

    def _preference_moves(
        self, state: ClusterState, partitions: Iterable[PartitionKey], leader: str
    ) -> list[tuple[PlannedReplicaMove, ReplicaReassignment]]:
        """Return the moves that make a broker the preferred leader of the partitions that it can lead."""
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

    async def _election_results(self, new_leaders: Mapping[PartitionKey, str]) -> Sequence[ElectedLeader]:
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

        If `leader` is empty, return why no broker can.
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

    async def elect_uncleanly(
        self, stream: str, partitions: Sequence[int], leader: str
    ) -> Sequence[ElectedLeader]:
        """Elect a leader that may lack committed messages, for the leaderless partitions of one stream.

        If `leader` is empty, the most complete running replica is chosen. Returns the same as `elect`.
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
        return await self._election_results(dict.fromkeys(chosen, leader))

    # -- replicas and partitions

    async def reassign(self, moves: Sequence[PlannedReplicaMove]) -> Sequence[PlannedReplicaMove]:
        """Start moving partitions to the given replicas, and return the moves that have started."""
        return await self._move(lambda state: placed_by_hand(state, moves, self._internal_factors))

    async def resize(self, stream: str, replication_factor: int) -> Sequence[PlannedReplicaMove]:
        """Start changing the replication factor of a stream, and return the moves that have started."""
        return await self._move(
            lambda state: resized(state, stream, replication_factor, self._internal_factors)
        )

    async def _move(
        self, decide: Callable[[ClusterState], list[tuple[PlannedReplicaMove, ReplicaReassignment]]]
    ) -> Sequence[PlannedReplicaMove]:
        begun: list[PlannedReplicaMove] = []
        with trio.move_on_after(LEADER_CHANGE_TIMEOUT):
            while True:
                proposed_moves: list[PlannedReplicaMove] = []

                def operation(
                    state: ClusterState, proposed_moves: list[PlannedReplicaMove] = proposed_moves
                ) -> ReassignPartitionsOperation | None:
                    moves = decide(state)
                    proposed_moves += [move for move, _ in moves]
                    return (
                        ReassignPartitionsOperation(tuple(change for _, change in moves)) if moves else None
                    )

                outcome = await self._controller.change(operation)
                if outcome is None:
                    return begun
                assert isinstance(outcome, ClusterOperationResult), outcome
                results = zip(proposed_moves, outcome.results, strict=True)
                begun += [move for move, result in results if result.refusal is None]
                if all(
                    result.refusal is not PartitionChangeRefusal.PARTITION_EPOCH for result in outcome.results
                ):
                    return begun
                # Some partitions changed concurrently, so recompute their moves.
        return begun

    async def add_partitions(self, name: str, partitions: int) -> list[str]:
        """Grow a stream to `partitions` partitions, wait until they accept messages, and return warnings."""

        def operation(state: ClusterState) -> AddPartitionsOperation | None:
            stream = state.stream(name)
            refuse_mirror(stream, "it gets new partitions from its source")
            check_add_partitions(name, stream.subject, partitions)
            first = len(stream.partitions)
            if partitions < first:
                raise invalid(
                    f"stream {name!r} has {first} partitions, and their number cannot be reduced, because "
                    "messages would be lost"
                )
            if partitions == first:
                return None
            if lack := self._replicas.lack_of_room(partitions - first):
                raise MetadataError(Reason.RESOURCE_EXHAUSTED, lack)
            factor = max(len(partition.target) for partition in stream.partitions)
            placed = self._controller.catalog.place_partitions(state, partitions - first, factor, stream)
            return AddPartitionsOperation(name, stream.stream_id, first, placed)

        stream = await self._controller.change(operation)
        if stream is not None:
            assert isinstance(stream, StreamRecord), stream
            with trio.move_on_after(LEADER_CHANGE_TIMEOUT):
                return await self._readiness.wait(stream)
        return []

    async def remove(self, broker: str, *, end: bool, accept_loss: bool = False) -> Sequence[ElectedLeader]:
        """Start removing a broker permanently or, with `end`, cancel its removal.

        With `accept_loss`, partitions without a complete replica on a running broker still get a leader: the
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
            # Check this before any messages are lost: the removal is refused if too few brokers remain.
            if reason := lack_of_brokers(broker, state.streams.values(), state.registry):
                raise refusal(broker, reason)
            stranded_partitions = stranded(broker, state.streams.values(), state.registry)
            chosen.update({(stream.stream_id, partition.id): "" for stream, partition in stranded_partitions})
            changes = abandoned(state, broker, stranded_partitions)
            return ReassignPartitionsOperation(changes) if changes else None

        await self._controller.change(operation)
        if chosen:
            await self._sessions.force_elections(chosen.keys())
        return await self._election_results(chosen)

    async def rebalance(self, *, dry_run: bool) -> Sequence[PlannedReplicaMove]:
        """Start distributing replicas and leaderships evenly, unless `dry_run`. Returns the planned moves."""
        await self._controller.refresh()
        state = self._controller.state
        streams = list(state.streams.values())
        brokers = list(state.brokers.values())
        planned = await trio.to_thread.run_sync(plan, streams, brokers)
        moves = [
            PlannedReplicaMove(
                stream.name, partition.id, planned[stream.stream_id, partition.id], partition.target
            )
            for stream in streams
            for partition in stream.partitions
            if (stream.stream_id, partition.id) in planned
        ]
        if moves and not dry_run:
            await self._controller.propose(RebalanceOperation())
        return moves

    async def end_rebalancing(self) -> None:
        """Stop rebalancing. Moves that have already started continue."""
        await self._controller.propose(RebalanceOperation(end=True))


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


def _has_movable_leadership(state: ClusterState, broker: str) -> bool:
    """Return whether a broker leads a partition that another broker could lead."""
    return any(
        partition.leader == broker and any(map(state.registry.serves, partition.isr))
        for stream in state.streams.values()
        for partition in stream.partitions
    )
