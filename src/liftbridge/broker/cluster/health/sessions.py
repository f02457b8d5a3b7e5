"""The controller's side of the servers' sessions: it answers heartbeats, and acts on their absence.

A pure state machine (`core/metadata/controller_decisions.py`) decides on the consequences, such as fencing a
silent server. It is created whenever this server becomes the controller, and its operations are proposed
here. `heartbeats.py` is the other side.

An operator can force an election for partitions that no server can lead without data loss. Any server
forwards the request to the controller (`force_elections`). Every election that may lose messages is counted
and logged.

To choose among incomplete replicas, the controller needs their log end offsets. It requests them in a
heartbeat response, and the server immediately sends another heartbeat that contains them.

Invariants:
- The controller confirms a session only if a majority confirms the controller after the heartbeat has
  arrived.
- A new controller gives every server a full session. No server is fenced for silence before that.
- Only the controller proposes operations of the state machine. After a change of controller, they are
  computed again from the current metadata.

Tests: tests/virtual/test_virtual_sessions.py.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager

import trio

from liftbridge.broker.cluster.local_partitions import LocalPartitions
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import controller_answer
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError, TooManyWaitersError
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, WithdrawReplicasOperation
from liftbridge.core.metadata.comparison import LogEndPosition, Wait
from liftbridge.core.metadata.controller_decisions import ControllerDecisionMaker, HeartbeatResult
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.metadata.operations import Operation, ResumeStreamOperation
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, LeaderChange
from liftbridge.core.metadata.replicas import ClusterOperationResult
from liftbridge.core.metadata.stalled import LeaderStall
from liftbridge.core.metadata.state import Outcome
from liftbridge.proto import internal_pb2
from liftbridge.proto.internal_pb2 import MetadataAnswer
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

HEARTBEAT = PeerRequest("session.heartbeat", internal_pb2.Heartbeat, internal_pb2.HeartbeatAnswer)
FORCE = PeerRequest("leaders.force", internal_pb2.ForceLeaders, MetadataAnswer)

logger = logging.getLogger("liftbridge.cluster")


class BrokerSessionManager:
    """The sessions of all servers, while this one is the controller. Call `run`.

    Attributes:
        heartbeat_due: set when the controller needs a heartbeat of this server at once.
        unclean_elections: how many partitions got a leader that may lack committed messages, since the start.
    """

    def __init__(
        self,
        controller: MetadataController,
        partitions: LocalPartitions,
        *,
        timeouts: FailureDetectionTimeouts,
        rebalance_leaders: bool,
    ) -> None:
        self._timeouts = timeouts
        self._rebalance_leaders = rebalance_leaders
        self._partitions = partitions
        self.heartbeat_due = trio.Event()
        self.unclean_elections = 0
        self._controller = controller
        self._consensus = controller.consensus
        self._decisions: ControllerDecisionMaker | None = None
        self._wakeup = trio.Event()
        controller.subscribe(self._on_operation, self._wake)

    async def run(self) -> None:
        """Manage all sessions whenever this server is the controller, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._controller.wait_until(lambda: self._consensus.leads)
                await self._run_controller_term(self._consensus.core.term, nursery)

    # -- blocked and forced elections

    def blocked_elections(self) -> list[tuple[StreamRecord, PartitionRecord, Wait]]:
        """Return the elections that wait for log ends indefinitely. Only the controller knows of any."""
        decisions = self._decisions
        return [] if decisions is None else list(decisions.blocked_elections(trio.current_time()))

    async def force_elections(self, partitions: Collection[PartitionKey]) -> None:
        """Elect the most complete available replica as the leader of partitions without one, even if messages
        are lost. Returns when they have a leader, or when no candidate has appeared in two session timeouts.

        Raises MetadataError when there is no controller.
        """
        if self._decisions is not None:
            await self._force_elections(self._decisions, partitions)
            return
        request = internal_pb2.ForceLeaders(partitions=map(encode_key, partitions))
        await self._controller.ask_controller(FORCE, request)

    @controller_answer
    async def answer_force(self, message: internal_pb2.ForceLeaders) -> int:
        """Handle a forced election that a server forwards."""
        if self._decisions is None:
            raise NotRaftLeaderError
        await self._force_elections(self._decisions, list(map(decode_key, message.partitions)))
        return self._controller.state.applied_index

    async def _force_elections(
        self, decisions: ControllerDecisionMaker, partitions: Collection[PartitionKey]
    ) -> None:
        decisions.force_elections(partitions, trio.current_time())
        self._wake()
        await self._controller.wait_until(
            lambda: self._decisions is not decisions
            or decisions.pending_forced_elections(trio.current_time()).isdisjoint(partitions),
            decisions.forced_election_timeout,
        )

    # -- the sessions of all servers

    async def answer_heartbeat(self, message: internal_pb2.Heartbeat) -> internal_pb2.HeartbeatAnswer:
        """Answer a heartbeat."""
        decisions = self._decisions
        if decisions is None or not self._consensus.leads:
            return internal_pb2.HeartbeatAnswer(not_controller=True)
        broker = message.broker
        epoch = message.broker_epoch
        result = decisions.record_heartbeat(
            broker, epoch, trio.current_time(), leaving=message.leaving, yielding=message.yielding
        )
        stalled = {
            decode_key(stall.partition): LeaderStall(stall.leader_epoch, stall.was_in_sync)
            for stall in message.stalled
        }
        decisions.stalls.record_report(broker, epoch, stalled, trio.current_time())
        if message.positions:
            decisions.record_log_ends(broker, epoch, dict(map(_decode_position, message.positions)))
        self._wake()
        missing = decisions.missing_log_ends().get(broker, ())
        if result is HeartbeatResult.CONFIRMED and not await self._confirm_leadership():
            return internal_pb2.HeartbeatAnswer(not_controller=True)
        return internal_pb2.HeartbeatAnswer(
            confirmed=result is HeartbeatResult.CONFIRMED,
            reason="" if result is HeartbeatResult.CONFIRMED else result.value,
            applied=self._controller.state.applied_index,
            wanted=map(encode_key, missing),
        )

    def postpone_fences(self, brokers: Iterable[str], seconds: float) -> None:
        """Give servers that this controller cannot reach more time, while it passes on its role."""
        if self._decisions is not None:
            for broker in brokers:
                self._decisions.postpone_fence(broker, trio.current_time() + seconds)

    async def _confirm_leadership(self) -> bool:
        """Whether a majority confirms that this server is still the controller.

        If this process was suspended, another controller may have been elected without its knowledge.
        Renewing a session could then extend the lease of a partition leader that has already been replaced.
        """
        if self._consensus.alone:
            return True
        try:
            await self._consensus.read_index()
        except (NotRaftLeaderError, TooManyWaitersError):
            return False
        return True

    async def _run_controller_term(self, term: int, nursery: trio.Nursery) -> None:
        state = self._controller.state
        session = self._timeouts.session
        decisions = self._decisions = ControllerDecisionMaker(
            state, trio.current_time(), session=session, rebalance_leaders=self._rebalance_leaders
        )
        self.heartbeat_due.set()
        try:
            while self._consensus.leads and self._consensus.core.term == term:
                self._wakeup = trio.Event()
                if operations := decisions.poll(trio.current_time()):
                    urgent, transfers = self._split_transfers(operations)
                    for transfer in transfers:
                        nursery.start_soon(self._transfer, decisions, transfer)
                    for operation in urgent:
                        await self._propose(decisions, operation)
                    continue
                with trio.move_on_at(decisions.next_poll_time()):
                    await self._wakeup.wait()
        finally:
            self._decisions = None

    def _split_transfers(
        self, operations: Iterable[Operation]
    ) -> tuple[list[Operation], list[ChangeLeadersOperation]]:
        """Return the operations that can be proposed at once, and separately the leadership transfers.

        A transfer needs the cooperation of the current leader and is slow, so it must not delay the rest.
        """
        urgent: list[Operation] = []
        transfers = []
        for operation in operations:
            if not isinstance(operation, ChangeLeadersOperation):
                urgent.append(operation)
                continue
            from_live_leaders = tuple(change for change in operation.changes if self._has_live_leader(change))
            rest = tuple(change for change in operation.changes if change not in from_live_leaders)
            transfers += [ChangeLeadersOperation(from_live_leaders)] if from_live_leaders else []
            urgent += [ChangeLeadersOperation(rest)] if rest else []
        return urgent, transfers

    def _has_live_leader(self, change: LeaderChange) -> bool:
        """Whether an active server leads the partition now."""
        state = self._controller.state
        stream = state.stream_by_id(change.stream_id)
        return stream is not None and state.registry.alive(stream.partitions[change.partition].leader)

    async def _transfer(self, decisions: ControllerDecisionMaker, operation: ChangeLeadersOperation) -> None:
        with _recording_outcome(decisions, operation):
            await self._partitions.change_leaders(operation)

    async def _propose(self, decisions: ControllerDecisionMaker, operation: Operation) -> None:
        if isinstance(operation, WithdrawReplicasOperation):
            logger.warning(
                "stalled leader: %s is alive, but its followers receive nothing from it; failing over %d of "
                "its partitions",
                operation.broker,
                len(operation.replicas),
            )
        with _recording_outcome(decisions, operation):
            await self._controller.propose(operation)

    def _on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        if isinstance(outcome, ClusterOperationResult):
            self._report_unclean_elections(index, outcome)
        if isinstance(operation, RegisterBrokerOperation) or (
            isinstance(operation, ResumeStreamOperation)
            and isinstance(outcome, StreamRecord)
            and any(not outcome.partitions[key].leader for key in operation.partitions)
        ):
            # A resumed partition has no leader. Send a heartbeat now, so that the controller can ask in its
            # response for the log end offsets that it needs to elect one.
            self.heartbeat_due.set()
        self._wake()

    def _report_unclean_elections(self, index: int, outcome: ClusterOperationResult) -> None:
        for result in outcome.results:
            partition = result.partition
            stream = self._controller.state.stream_by_id(result.stream_id)
            if partition is None or stream is None or partition.unclean_epoch != index:
                continue
            self.unclean_elections += 1
            logger.warning(
                "partition %d of stream %s is led by %s, which may lack messages that were committed: no "
                "available replica had all of them",
                partition.id,
                stream.name,
                partition.leader,
            )

    def _wake(self) -> None:
        self._wakeup.set()


@contextmanager
def _recording_outcome(decisions: ControllerDecisionMaker, operation: Operation) -> Iterator[None]:
    """Tell `decisions` that the block has applied an operation, or that the operation was refused."""
    try:
        yield
    except MetadataError as error:
        if error.code in (Reason.NO_CONTROLLER, Reason.INTERNAL):
            # This is normal when the whole cluster stops. A failure of the journal is logged where it occurs.
            logger.info("a decision was not completed, and is left to the next controller")
        else:
            logger.warning("%s was refused: %s", type(operation).__name__, error.text)
        if error.code is Reason.INTERNAL:
            return  # the result is unknown
    decisions.record_outcome(operation, trio.current_time())


def _decode_position(message: internal_pb2.ReplicaPosition) -> tuple[PartitionKey, LogEndPosition]:
    return decode_key(message.replica), LogEndPosition(
        message.last_epoch,
        message.next_offset,
        message.synced_offset,
        message.lost,
        message.damaged,
        doubtful=message.awaits > 0,
    )
