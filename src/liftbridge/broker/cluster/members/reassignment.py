"""Moves replicas between servers: away from servers that are being removed, towards an even distribution, and
to the replication factor of streams that began with too few servers, or were left with one by a recovery of
the cluster.

Only a few replicas move at a time, unless they are small. The metadata alone determines where replicas go
(`core/metadata/moves.py`), so a new controller continues where the last one stopped. The controller computes
the moves in a thread after each change, because that involves all partitions.

Invariants:
- A server never unregisters itself. It first hands over the controller role (`membership.py`), because
  another voter has to remove it from Raft.
- A voter is unregistered only if the other running voters form a majority. An operator may stop it at once,
  and without a majority the others could not even remove it from Raft.
- A running server is unregistered only when the files of its former replicas are gone, because they may be
  the last intact copy (`partitions/removal.py`).

Tests: tests/system/clustering/test_reassignment.py, tests/virtual/test_virtual_broker_removal.py.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial

import trio

from liftbridge.broker.cluster.partition_sizes import SmallPartitionFinder
from liftbridge.broker.config import ServerConfig
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.broker_operations import UnregisterBrokerOperation
from liftbridge.core.metadata.durability import REPLICAS, missing_replicas
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.moves import may_need_moves, next_moves, operator_wants_moves
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.validation import ACTIVITY_STREAM, CURSORS_STREAM
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError

DEPARTURES = PeerRequest(
    "replicas.departures", internal_pb2.DeparturesQuestion, internal_pb2.DeparturesAnswer
)
DEPARTURES_TIMEOUT = 2.0

# The minimum interval between two checks for replicas to move. A move takes longer than this anyway.
MIN_CHECK_INTERVAL = 0.2
# The delay after a refused operation, before the next one is computed.
RETRY_DELAY = 1.0

logger = logging.getLogger("liftbridge.cluster")


def replication_factors(config: ServerConfig) -> Mapping[str, int]:
    """Return the replication factor of each internal stream by name, for a cluster with enough servers."""
    configured = config.cursors.stream_replication_factor
    return {
        ACTIVITY_STREAM: REPLICAS,
        CURSORS_STREAM: configured if configured > 0 else REPLICAS,
    }


class ReplicaReassigner:
    """Reassigns replicas while this server is the controller. Call `run`.

    `own` has the replication factor of each internal stream by name.
    """

    def __init__(
        self, controller: MetadataController, requests: RequestRouter, own: Mapping[str, int]
    ) -> None:
        self._controller = controller
        self._requests = requests
        self._own = own
        self._small = SmallPartitionFinder(requests)
        self._keeping: list[str] = []
        self._refusal = ""

    async def run(self) -> None:
        """Move replicas until cancelled."""
        consensus = self._controller.consensus
        while True:
            seen = consensus.applied
            role = consensus.role
            operation = await self._next() if self._controller.is_leader else None
            if operation is not None:
                await self._propose(operation)
                continue
            await trio.sleep(MIN_CHECK_INTERVAL)
            if self._keeping and self._controller.is_leader:
                await trio.sleep(RETRY_DELAY)
                continue  # the metadata does not change when their copies are gone
            try:
                if self._controller.is_leader:
                    await consensus.wait_applied(seen + 1)
                else:
                    await consensus.wait_role_change(role)
            except NotRaftLeaderError:
                return  # the server is shutting down

    async def _next(self) -> Operation | None:
        state = self._controller.state
        growing = missing_replicas(state.streams)
        factors = {**growing, **self._own}
        self._keeping = []
        if not may_need_moves(state, factors):
            return None
        small = frozenset[PartitionKey]()
        if growing or operator_wants_moves(state):
            small = await self._small.find(list(filter(state.registry.alive, state.brokers)))
        streams = list(state.streams.values())
        brokers = list(state.brokers.values())
        plan = partial(next_moves, streams, brokers, balancing=state.balancing, own=factors, small=small)
        planned = await trio.to_thread.run_sync(plan)
        while isinstance(planned, UnregisterBrokerOperation) and await self._keeps_copies(planned.broker):
            self._keeping.append(planned.broker)
            planned = await trio.to_thread.run_sync(partial(plan, keeping=self._keeping))
        return (
            None
            if isinstance(planned, UnregisterBrokerOperation) and self._is_needed(planned.broker)
            else planned
        )

    async def _keeps_copies(self, broker: str) -> bool:
        """Whether a running server may have copies of former replicas."""
        state = self._controller.state
        if not state.registry.alive(broker):
            return False
        question = internal_pb2.DeparturesQuestion(applied=state.applied_index)
        answer = await self._requests.ask(broker, DEPARTURES, question, DEPARTURES_TIMEOUT)
        return isinstance(answer, NoResponse) or not answer.finished

    def _is_needed(self, broker: str) -> bool:
        """Whether a server is the controller or is needed for the Raft majority."""
        voters = self._controller.consensus.core.members.voters
        others = [each for each in self._controller.state.brokers.values() if each.id != broker]
        running = sum(each.alive and each.node_id in voters for each in others)
        return broker == self._controller.broker or 2 * running <= len(voters)

    async def _propose(self, operation: Operation) -> None:
        try:
            await self._controller.propose(operation)
        except MetadataError as error:
            if error.text != self._refusal:  # log it once: it may repeat throughout an upgrade
                self._refusal = error.text
                logger.info("%s was refused: %s", type(operation).__name__, error.text)
            await trio.sleep(RETRY_DELAY)
