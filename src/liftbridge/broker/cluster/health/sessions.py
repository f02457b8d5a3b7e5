"""Broker sessions: heartbeats, leases, and the controller's decisions about silent brokers.

Each broker, including the controller itself, sends a heartbeat to the controller twice a second. A pure state
machine (`core/metadata/controller_decisions.py`) decides on the consequences, such as fencing a silent
broker. It is created whenever this broker becomes the controller, and its operations are proposed here. The
response to a heartbeat also renews the broker's lease, which lets it lead partitions without further
confirmation (`core/replication/lease.py`).

An operator can force an election for partitions that no broker can lead without data loss. Any broker
forwards the request to the controller (`force_elections`). Every election that may lose messages is counted
and logged.

To choose among incomplete replicas, the controller needs their log end offsets. It requests them in a
heartbeat response, and the broker immediately sends another heartbeat that contains them.

Invariants:
- A lease starts at the time at which the heartbeat was sent. The broker must also have applied everything
  that the controller had applied when it answered. Otherwise it might not know that it was fenced.
- The controller confirms a session only if a majority confirms the controller after the heartbeat has
  arrived.
- A new controller gives every broker a full session. No broker is fenced for silence before that.
- A restarted broker becomes active only when each of its replicas in an ISR is proven complete or has left
  the ISR. Otherwise it could be elected before the leader notices that its disk has lost data.
- Only the controller proposes operations of the state machine. After a change of controller, they are
  computed again from the current metadata.

Tests: tests/virtual/test_virtual_sessions.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import trio

from liftbridge.broker.cluster.registration import BrokerRegistrationTask
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import (
    BrokerRequestSender,
    controller_answer,
)
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError, TooManyWaitersError
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import NoResponse, PeerRequest
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, WithdrawReplicasOperation
from liftbridge.core.metadata.comparison import LogEndPosition, Wait
from liftbridge.core.metadata.controller_decisions import ControllerDecisionMaker, HeartbeatResult
from liftbridge.core.metadata.health import HealthEvent, HealthState, ServerHealth
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.metadata.operations import Operation, ResumeStreamOperation
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, LeaderChange
from liftbridge.core.metadata.replicas import ClusterOperationResult
from liftbridge.core.metadata.stalled import LeaderStall
from liftbridge.core.metadata.state import Outcome
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.proto import internal_pb2
from liftbridge.proto.internal_pb2 import MetadataAnswer
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

HEARTBEAT = PeerRequest("session.heartbeat", internal_pb2.Heartbeat, internal_pb2.HeartbeatAnswer)
FORCE = PeerRequest("leaders.force", internal_pb2.ForceLeaders, MetadataAnswer)
# After a restart, how often a broker checks whether its replicas in the ISR are known to have all committed
# messages. It cannot become active before that.
PROOF_POLL_INTERVAL = 0.05
# The maximum number of partitions with a stalled leader that one heartbeat reports. Any others are reported
# after these partitions have new leaders.
STALLED_PER_HEARTBEAT = 1024
# How a doubtful log is reported. A controller of release 0.7.0 would wait only for the eligible replicas if
# it got the value 1.
_AWAITS_ALL = 2

Positions = Callable[[Collection[PartitionKey]], Mapping[PartitionKey, LogEndPosition]]
# Asks the current leaders to transfer their partitions. Raises MetadataError.
TransferLeaders = Callable[[ChangeLeadersOperation], Awaitable[None]]


@dataclass(frozen=True)
class LocalPartitionCallbacks:
    """The callbacks through which `BrokerSessionManager` inspects and moves this broker's partitions.

    Attributes:
        positions: returns where the logs of the given replicas end.
        change_leaders: transfers partitions away from leaders that are alive.
        hand_over_all: lets all acks wait for the commit, and waits until the followers that could be elected
            have everything that was acked before (`broker/replication/handover.py`).
        resume_acks: undoes that.
        safe_successors: after that wait, returns the partitions in which the choice of the next leader
            matters, each with its leader epoch and a follower that has everything.
        stalled_leaders: returns the followed partitions whose leaders have stalled.
        are_proven_complete: returns whether all local replicas in an ISR have all committed messages.
        write_counters: returns a value that changes whenever a replica stores messages.
    """

    positions: Positions
    change_leaders: TransferLeaders
    hand_over_all: Callable[[], Awaitable[None]]
    resume_acks: Callable[[], None]
    safe_successors: Callable[[], list[tuple[PartitionKey, int, str]]]
    stalled_leaders: Callable[[], Mapping[PartitionKey, LeaderStall]]
    are_proven_complete: Callable[[], bool]
    write_counters: Callable[[], object]


logger = logging.getLogger("liftbridge.cluster")


class BrokerSessionManager:
    """The session of this broker, and those of all brokers while it is the controller. Call `run`.

    Attributes:
        wait_reason: why the controller does not accept this broker yet. Empty when it does.
        heartbeat_seconds: how long the controller took to answer the last heartbeat.
        unclean_elections: how many partitions got a leader that may lack committed messages, since the start.
    """

    def __init__(
        self,
        controller: MetadataController,
        registration: BrokerRegistrationTask,
        links: BrokerRequestSender,
        lease: PartitionLeaderLease,
        health: ServerHealth,
        partitions: LocalPartitionCallbacks,
        *,
        timeouts: FailureDetectionTimeouts,
        rebalance_leaders: bool,
    ) -> None:
        self._timeouts = timeouts
        self._rebalance_leaders = rebalance_leaders
        self._lease = lease
        self._health = health
        self._partitions = partitions
        self.heartbeat_seconds = 0.0
        self.unclean_elections = 0
        self._controller = controller
        self._consensus = controller.consensus
        self._registration = registration
        self._links = links
        self._decisions: ControllerDecisionMaker | None = None
        self._requested_log_ends: Collection[PartitionKey] = ()
        self._heartbeat_now = trio.Event()
        self._wakeup = trio.Event()
        self.wait_reason = ""
        controller.subscribe(self._on_operation, self._wake)

    @property
    def active(self) -> bool:
        """Whether this broker is registered and not fenced."""
        return self._registration.epoch is not None and self._controller.state.registry.alive(
            self._controller.broker
        )

    @property
    def _is_leaving(self) -> bool:
        return HealthState.LEAVING in self._health.states

    @property
    def has_left(self) -> bool:
        """Whether the controller has fenced this stopping broker and reassigned its leaderships."""
        return self._is_leaving and not self._controller.state.registry.alive(self._controller.broker)

    async def wait_active(self) -> None:
        """Wait until this broker is active."""
        await self._controller.wait_until(lambda: self.active)

    async def wait_left(self) -> None:
        await self._controller.wait_until(lambda: self.has_left)

    def transition(self, event: HealthEvent) -> None:
        """Change the state. The next heartbeat reports it, and is sent at once if this broker is leaving."""
        before = self._health.duties
        self._health.transition(event)
        if event is HealthEvent.LEAVE:
            self._heartbeat_now.set()
        if self._health.duties.acks_ahead and not before.acks_ahead:
            self._partitions.resume_acks()

    async def hand_over_all(self) -> None:
        """Wait until no acked message is lost, whichever replicas the controller elects in this one's place.

        Call this before each event that makes it elect them.
        """
        assert not self._health.duties.acks_ahead, self._health
        await self._partitions.hand_over_all()

    def safe_withdrawal(self) -> WithdrawReplicasOperation | None:
        """After `hand_over_all`, return the operation that keeps stalled followers from being elected."""
        chosen = self._partitions.safe_successors()
        if not chosen or (epoch := self._registration.epoch) is None:
            return None
        return WithdrawReplicasOperation(
            self._controller.broker,
            epoch,
            tuple(key for key, _, _ in chosen),
            leader_epochs=tuple(leader_epoch for _, leader_epoch, _ in chosen),
            suggested=tuple((*key, successor) for key, _, successor in chosen),
        )

    async def run(self) -> None:
        """Maintain this broker's session, and all sessions while it is the controller, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_heartbeats, nursery)
            nursery.start_soon(self._manage_sessions, nursery)

    # -- the session of this broker

    async def _send_heartbeats(self, nursery: trio.Nursery) -> None:
        while True:
            self._heartbeat_now = trio.Event()
            if self.active or self._is_leaving or self._partitions.are_proven_complete():
                await self._send_heartbeat(nursery)
                interval = self._timeouts.heartbeat_interval
            else:
                interval = PROOF_POLL_INTERVAL
            with trio.move_on_at(next_check(interval)):
                await self._heartbeat_now.wait()

    async def _send_heartbeat(self, nursery: trio.Nursery) -> None:
        epoch = self._registration.epoch
        if epoch is None or not self._health.duties.sends_heartbeats:
            return
        self._lease.set_broker_epoch(epoch)
        sent_at = trio.current_time()
        request = internal_pb2.Heartbeat(
            broker=self._controller.broker,
            broker_epoch=epoch,
            leaving=self._is_leaving,
            yielding=not self._health.duties.takes_leaderships,
            stalled=[
                internal_pb2.StalledLeader(partition=encode_key(replica), **stall._asdict())
                for replica, stall in islice(
                    self._partitions.stalled_leaders().items(), STALLED_PER_HEARTBEAT
                )
            ],
            positions=[
                _encode_position(*item)
                for item in self._partitions.positions(self._requested_log_ends).items()
            ],
        )
        self._requested_log_ends = ()
        response = await self._ask_controller(request)
        self.heartbeat_seconds = trio.current_time() - sent_at
        if isinstance(response, NoResponse) or response.not_controller:
            return
        if response.confirmed:
            # The controller's own disk may lag behind the commit index.
            nursery.start_soon(
                self._renew_lease, epoch, sent_at, max(response.applied, self._consensus.core.commit)
            )
        self.wait_reason = response.reason
        if response.wanted:
            self._requested_log_ends = list(map(decode_key, response.wanted))
            if self._partitions.positions(self._requested_log_ends):
                self._heartbeat_now.set()

    async def _renew_lease(self, epoch: int, sent_at: float, index: int) -> None:
        """Renew the lease for a confirmed heartbeat, once this broker has applied the entry at `index`."""
        with trio.move_on_at(sent_at + self._timeouts.lease), suppress(NotRaftLeaderError):
            await self._consensus.wait_applied(index)
            self._lease.renew(epoch, sent_at)

    async def _ask_controller(
        self, heartbeat: internal_pb2.Heartbeat
    ) -> internal_pb2.HeartbeatAnswer | NoResponse:
        leader = self._consensus.core.leader
        seconds = self._timeouts.heartbeat_response
        if HealthState.HANDING_OVER in self._health.states:
            # Without its journal, this server does not learn of a new controller, which would fence it.
            async with trio.open_nursery() as nursery:
                for voter in self._consensus.core.members.voters - {self._consensus.core.node_id}:
                    nursery.start_soon(HEARTBEAT.send, partial(self._links.ask, voter), heartbeat, seconds)
        if leader is not None and leader != self._consensus.core.node_id:
            # The controller is addressed by its Raft node, because the metadata may not name it yet.
            return await HEARTBEAT.send(partial(self._links.ask, leader), heartbeat, seconds)
        with trio.move_on_after(seconds):
            return await self.answer_heartbeat(heartbeat)
        return NoResponse("a majority has not confirmed this controller", late=True)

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
        """Handle a forced election that a broker forwards."""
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

    # -- the sessions of all brokers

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

    async def _confirm_leadership(self) -> bool:
        """Whether a majority confirms that this broker is still the controller.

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

    async def _manage_sessions(self, nursery: trio.Nursery) -> None:
        """Manage all sessions whenever this broker is the controller."""
        while True:
            await self._controller.wait_until(lambda: self._consensus.leads)
            await self._run_controller_term(self._consensus.core.term, nursery)

    async def _run_controller_term(self, term: int, nursery: trio.Nursery) -> None:
        state = self._controller.state
        session = self._timeouts.session
        decisions = self._decisions = ControllerDecisionMaker(
            state, trio.current_time(), session=session, rebalance_leaders=self._rebalance_leaders
        )
        self._heartbeat_now.set()
        try:
            while self._consensus.leads and self._consensus.core.term == term:
                self._wakeup = trio.Event()
                if operations := decisions.poll(trio.current_time()):
                    urgent, transfers = self._split_transfers(operations)
                    for transfer in transfers:
                        nursery.start_soon(
                            self._propose, decisions, [transfer], self._partitions.change_leaders
                        )
                    await self._propose(decisions, urgent, self._controller.propose)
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
        """Whether an active broker leads the partition now."""
        state = self._controller.state
        stream = state.stream_by_id(change.stream_id)
        return stream is not None and state.registry.alive(stream.partitions[change.partition].leader)

    async def _propose(
        self,
        decisions: ControllerDecisionMaker,
        operations: Iterable[Operation],
        execute: Callable[[Any], Awaitable[object]],
    ) -> None:
        for operation in operations:
            if isinstance(operation, WithdrawReplicasOperation):
                logger.warning(
                    "stalled leader: %s is alive, but its followers receive nothing from it; failing over %d "
                    "of its partitions",
                    operation.broker,
                    len(operation.replicas),
                )
            try:
                await execute(operation)
            except MetadataError as error:
                logger.warning("%s was refused: %s", type(operation).__name__, error.text)
                if error.code is Reason.INTERNAL:
                    continue  # the result is unknown
            decisions.record_outcome(operation, trio.current_time())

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
            self._heartbeat_now.set()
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


def _encode_position(replica: PartitionKey, position: LogEndPosition) -> internal_pb2.ReplicaPosition:
    return internal_pb2.ReplicaPosition(
        replica=encode_key(replica),
        last_epoch=position.last_epoch,
        next_offset=position.next_offset,
        synced_offset=position.synced_offset,
        lost=position.lost,
        damaged=position.damaged,
        awaits=_AWAITS_ALL if position.doubtful else 0,
    )


def _decode_position(message: internal_pb2.ReplicaPosition) -> tuple[PartitionKey, LogEndPosition]:
    return decode_key(message.replica), LogEndPosition(
        message.last_epoch,
        message.next_offset,
        message.synced_offset,
        message.lost,
        message.damaged,
        doubtful=message.awaits > 0,
    )
