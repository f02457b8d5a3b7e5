"""Moves replicas between servers: by hand, to change a replication factor, or to rebalance the cluster.

Tests: tests/system/clustering/test_reassignment.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.core.metadata.balance import plan
from liftbridge.core.metadata.moves import PlannedReplicaMove, placed_by_hand, resized
from liftbridge.core.metadata.replica_operations import (
    ReassignPartitionsOperation,
    RebalanceOperation,
    ReplicaReassignment,
)
from liftbridge.core.metadata.replicas import ClusterOperationResult, PartitionChangeRefusal
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.metadata_errors import invalid

# How long a call repeats the moves of partitions that keep changing. A client's timeout is longer.
CONFLICT_TIMEOUT = 5.0


class ReplicaMover:
    """The handler of `ReassignPartitions` and `Rebalance`."""

    def __init__(self, cluster_service: ClusterService) -> None:
        self._controller = cluster_service.controller
        self._internal_factors = cluster_service.cluster.internal_factors

    async def reassign(
        self, request: cluster_pb2.ReassignPartitionsRequest
    ) -> cluster_pb2.ReassignPartitionsResponse:
        """Start the given moves, or those that give a stream its new replication factor."""
        stream = request.stream
        moves = [
            PlannedReplicaMove(move.stream, move.partition, tuple(move.replicas)) for move in request.moves
        ]
        if bool(moves) == bool(stream):
            raise invalid("give either moves, or a stream and its replication factor")
        if stream:
            factor = request.replication_factor
            begun = await self.start(lambda state: resized(state, stream, factor, self._internal_factors))
        else:
            begun = await self.start(lambda state: placed_by_hand(state, moves, self._internal_factors))
        return cluster_pb2.ReassignPartitionsResponse(moves=map(_describe_move, begun))

    async def start(
        self, decide: Callable[[ClusterState], list[tuple[PlannedReplicaMove, ReplicaReassignment]]]
    ) -> Sequence[PlannedReplicaMove]:
        """Commit the moves that `decide` derives from the metadata, and return those that have started."""
        begun: list[PlannedReplicaMove] = []
        with trio.move_on_after(CONFLICT_TIMEOUT):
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

    async def rebalance(self, request: cluster_pb2.RebalanceRequest) -> cluster_pb2.RebalanceResponse:
        """Plan an even distribution of replicas and leaderships, and start it unless this is a dry run.

        With `end`, stop rebalancing instead. Moves that have already started continue.
        """
        if request.end:
            await self._controller.propose(RebalanceOperation(end=True))
            return cluster_pb2.RebalanceResponse()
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
        if moves and not request.dry_run:
            await self._controller.propose(RebalanceOperation())
        return cluster_pb2.RebalanceResponse(moves=map(_describe_move, moves))


def _describe_move(move: PlannedReplicaMove) -> cluster_pb2.Move:
    return cluster_pb2.Move(
        stream=move.stream, partition=move.partition, replicas=move.replicas, before=move.before
    )
