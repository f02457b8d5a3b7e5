"""Polls the intakes of a server that have a standby buffer or an open gap, and sends their requests.

When a leader stores a no-ack message, it notifies the other servers of the stream and invites its followers
to listen. Each standby then polls the leader for checkpoints, with one request for all partitions of that
leader, until the leader responds that no-ack messages have stopped. A server without such partitions does
nothing here.

Invariants:
- A leader gives a checkpoint only if it has nothing to recover and has read everything that NATS has sent it.
- At most one request of each kind is in flight to a server, and an unresponsive server delays no other.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

import math
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Sequence
from contextlib import suppress
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.intake import leader_intake, listening
from liftbridge.broker.partitions.intake.held_messages import HeldMessageBuffer
from liftbridge.broker.partitions.intake.nats_intake import IntakeRegistry, NatsIntake
from liftbridge.broker.partitions.intake.standby import Standby
from liftbridge.broker.partitions.intake.standby_recovery import (
    ALIGNMENT_INTERVAL,
    FETCH,
    UNORDERED_SECONDS,
    StandbyRestorer,
    describe,
)
from liftbridge.broker.partitions.replica.follower_role import FollowerRole
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import NOTHING, NoResponse, PeerRequest
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.replication.nats_intake import HOLDING, LEADING, IntakeState
from liftbridge.net.nats.anchors import SubjectAnchors
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.proto import standby_pb2
from liftbridge.util.containment import contained, retrying, run_contained

INVITE = PeerRequest("standby.invite", standby_pb2.Partitions, NOTHING)
CHECKPOINT = PeerRequest("standby.checkpoint", standby_pb2.Partitions, standby_pb2.Partitions)
CHECKPOINT_INTERVAL = 0.5
# A replica that has asked for no checkpoint for this many seconds is invited again.
INVITATION_INTERVAL = 1.0
# While a stream keeps getting no-ack messages, each of its leaders tells the other servers this often.
ANNOUNCEMENT_INTERVAL = 2.0
# Before a transfer, the successor must confirm that it is a complete standby, unless it did so this recently.
CONFIRMATION_SECONDS = 0.2
POLL_INTERVAL = 0.01


class StandbyCoordinator:
    """The coordinator of this server's intakes. Call `run`."""

    def __init__(
        self,
        cluster_service: ClusterService,
        connection: NatsConnection,
        held_messages: HeldMessageBuffer,
        replicas: ReplicaManager,
        intakes: IntakeRegistry,
        restorer: StandbyRestorer,
    ) -> None:
        self._state = cluster_service.controller.state
        self._requests = requests = cluster_service.cluster.requests
        self._timeout = cluster_service.cluster.timeouts.transfer_response
        self._connection = connection
        self._restorer = restorer
        self.intakes = intakes
        self._anchors = SubjectAnchors(
            self._connection,
            lambda: (each for stream in self._state.streams.values() for each in stream.subjects),
        )
        self._connection.migrator.may_move = self._may_move
        self._connection.migrator.on_migrating = self._on_migrating
        self._held_messages = held_messages
        self._replicas = replicas
        self._running: set[Hashable] = set()
        # For each server, the streams whose no-ack messages have not been announced to it yet.
        self._unannounced: defaultdict[str, set[uuid.UUID]] = defaultdict(set)
        self._announced_at: dict[uuid.UUID, float] = {}  # within the last `ANNOUNCEMENT_INTERVAL`
        self._nats_servers: dict[str, str] = {}  # the NATS server of each listening server
        self._nats_paths = cluster_service.nats_paths
        requests.serve(INVITE, self._answer_invitation)
        requests.serve(CHECKPOINT, self._answer_checkpoint)
        requests.serve(FETCH, self._answer_fetch)

    @property
    def complete_count(self) -> int:
        """The number of followers here that could lead without a gap."""
        return sum(each.complete_standby is not None for each in self.intakes.watched)

    def notices(self) -> Iterator[str]:
        """Yield a warning for each reason why followers cannot protect a stream's plain messages."""
        own = self._connection.server_name
        refused: dict[str, str] = {}
        dependent: set[str] = set()
        for intake in self.intakes.watched:
            complete = () if intake.standby is None else intake.standby.complete_followers
            if intake.state is IntakeState.LISTENING and intake.subscription_error:
                refused[intake.replica.stream.name] = intake.subscription_error
            elif complete and all(self._nats_servers.get(each) == own for each in complete):
                dependent.add(intake.replica.stream.name)
        if refused:
            reason = refused[min(refused)]
            yield f"followers of {_describe_streams(refused)} cannot listen for plain messages: {reason}"
        if dependent and len(self._connection.dialer.servers) > 1:
            yield (
                f"all replicas of {_describe_streams(dependent)} receive plain messages from the NATS server "
                f"{own}, and would lose some with it. List several working NATS servers in nats.servers"
            )

    def _replica_for(self, ref: standby_pb2.Partition) -> PartitionReplica | None:
        partition = self._replicas.replica((uuid.UUID(bytes=ref.stream_id), ref.partition))
        return None if partition is None or partition.closing else partition

    # -- rounds

    async def run(self) -> None:
        """Poll the watched intakes, until cancelled."""
        intakes = self.intakes
        async with trio.open_nursery() as tasks:
            tasks.start_soon(retrying, "standby", self._anchors.run)
            while True:
                if not intakes.quick_rounds:
                    with trio.move_on_at(next_check(CHECKPOINT_INTERVAL) if intakes.watched else math.inf):
                        await intakes.wakeup.wait()
                intakes.quick_rounds = max(0, intakes.quick_rounds - 1)
                await self._update_intakes()
                with suppress(NatsUnavailableError):
                    await self._run_round(tasks)
                if intakes.quick_rounds:
                    await trio.sleep(ALIGNMENT_INTERVAL)

    def _may_move(self) -> bool:
        """Return whether an optional migration to another NATS server should begin now.

        A migration can reorder the messages of a partition that has no standbys or is changing its leader.
        """
        intakes = self.intakes.watched
        if self._held_messages.is_holding or any(
            each.state in LEADING - {IntakeState.STORING} for each in intakes
        ):
            return False
        return any(each.has_standbys for each in intakes) or not any(each.gets_no_ack for each in intakes)

    def _on_migrating(self) -> None:
        """Make leaders fetch their messages from a standby, because a migration reorders their own."""
        for intake in self.intakes.watched:
            if intake.state is IntakeState.STORING and intake.standby and intake.standby.complete_followers:
                leader_intake.fall_behind(intake)

    async def _update_intakes(self) -> None:
        """Update the watched intakes and queue their announcements. This does not wait for NATS."""
        subjects: set[str] = set()
        announced: set[uuid.UUID] = set()
        due = trio.current_time() - ANNOUNCEMENT_INTERVAL
        self._announced_at = {each: at for each, at in self._announced_at.items() if at > due}
        async for intake in in_slices(self.intakes.watched):
            with contained("standby", intake):
                stream = intake.replica.stream
                is_due = len(stream.partitions) == 1 or stream.stream_id not in self._announced_at
                if is_due and intake.take_announcement() and len(stream.partitions) > 1:
                    announced.add(stream.stream_id)
                _update(intake)
                if listening.may_listen(intake):
                    subjects.update(stream.partition_subjects(intake.replica.metadata.id))
                if intake.standby is None and intake.gaps.open is None:
                    self.intakes.watched.pop(intake, None)
        self._anchors.set_subjects(subjects)
        for stream_id in announced:
            self._announced_at[stream_id] = trio.current_time()
            for broker in await self._activate_stream(stream_id):
                self._unannounced[broker].add(stream_id)

    async def _activate_stream(self, stream_id: uuid.UUID) -> set[str]:
        """Tell the local replicas of a stream that it gets no-ack messages. Returns its other servers."""
        stream = self._state.stream_by_id(stream_id)
        brokers: set[str] = set()
        async for metadata in in_slices(() if stream is None else stream.partitions):
            brokers.update(metadata.replicas)
            if (
                partition := self._replicas.replica((stream_id, metadata.id))
            ) is not None and not partition.closing:
                partition.intake.activate()
        return brokers - {self._requests.own}

    async def _run_round(self, tasks: trio.Nursery) -> None:
        states = [
            (each, each.standby, each.standby.state)
            for each in self.intakes.watched
            if each.standby is not None
            and (each.has_standbys or each.standby.buffer.size or each.state in HOLDING)
        ]
        questions: defaultdict[str, list[NatsIntake]] = defaultdict(list)
        invitations: defaultdict[str, list[NatsIntake]] = defaultdict(list)
        began = trio.current_time()
        if states:
            await self._connection.flush()
        async for intake, standby, state in in_slices(states):
            with contained("standby", intake):
                standby.buffer.shrink()
                if intake.standby is not standby or standby.state is not state:
                    continue  # it has started over since the flush began
                if intake.state is IntakeState.RECOVERING:
                    intake.replica.role.spawn(partial(self._restorer.restore, intake))
                elif intake.state is IntakeState.STORING:
                    for broker in self._attend_leader(intake, standby, began):
                        invitations[broker].append(intake)
                elif intake.state is IntakeState.LISTENING and not intake.subscription_error:
                    state.sample(began, trio.current_time())
                    standby.forget_duplicates()
                    questions[intake.replica.metadata.leader].append(intake)
        for broker in self._requests.linked():
            if asked := questions.get(broker):
                self._start_request(
                    tasks, (CHECKPOINT, broker), partial(self._ask_checkpoints, broker, asked)
                )
            if invitations[broker] or self._unannounced.get(broker):
                self._start_request(
                    tasks, (INVITE, broker), partial(self._invite, broker, invitations[broker])
                )

    def _start_request(self, tasks: trio.Nursery, name: Hashable, ask: Callable[[], Awaitable[None]]) -> None:
        """Send a request in the background. If it fails, the next round repeats it."""
        tasks.start_soon(run_contained, "standby", partial(self._run_once, name, ask))

    async def _run_once(self, name: Hashable, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task unless one of this name is running."""
        if name not in self._running:
            self._running.add(name)
            try:
                await task()
            finally:
                self._running.remove(name)

    # -- on a follower

    async def _answer_invitation(self, invitation: standby_pb2.Partitions) -> None:
        for stream_id in invitation.streams:
            await self._activate_stream(uuid.UUID(bytes=stream_id))
        async for ref in in_slices(invitation.partitions):
            if (partition := self._replica_for(ref)) is not None:
                partition.intake.activate(is_recent=False)
                if partition.intake.complete_standby is not None:  # the leader waits for a confirmation
                    self.intakes.poll_soon()

    async def _ask_checkpoints(self, leader: str, intakes: Sequence[NatsIntake]) -> None:
        asked = trio.current_time()
        question = standby_pb2.Partitions(broker=self._requests.own, nats_server=self._connection.server_name)
        states = [each.standby.state for each in intakes if each.standby is not None]
        for intake in intakes:
            question.partitions.append(describe(intake))
            question.partitions[-1].complete = intake.complete_standby is not None
        if any(each.has_first_checkpoint for each in states):
            await self._nats_paths.drain_at(leader)
        answer = await self._requests.ask(leader, CHECKPOINT, question, self._timeout * 2)
        if isinstance(answer, NoResponse):
            return
        if answer.partitions and any(each.is_first_checkpoint(asked) for each in states):
            await self._nats_paths.drain.ask()
        heard = trio.current_time()
        same_nats = answer.nats_server == self._connection.server_name
        async for ref in in_slices(answer.partitions):
            partition = self._replica_for(ref)
            if partition is None or (standby := partition.intake.standby) is None:
                continue
            with contained("standby", partition):
                if not _follows(partition, ref):
                    continue
                if ref.unneeded:
                    partition.intake.deactivate()
                    continue
                standby.state.checkpoint(
                    asked, heard, ref.end, same_nats=same_nats, generation=ref.alignment_generation
                )
                partition.intake.committed()
                if standby.state.is_aligning:
                    self.intakes.poll_soon()

    async def _answer_fetch(self, question: standby_pb2.Fetch) -> standby_pb2.Held:
        ref = question.partition
        if (partition := self._replica_for(ref)) is None or partition.intake.complete_standby is None:
            return standby_pb2.Held()

        if not question.max_bytes and self._connection.links.has_migrated_within(UNORDERED_SECONDS):
            return standby_pb2.Held(later=True)  # the leader should prefer a standby that has kept the order

        def has_caught_up() -> bool:
            has_log = _follows(partition, ref) and partition.replica_log.written_offset + 1 >= ref.end
            return has_log and partition.metadata.gaps.skips >= question.skips

        with trio.move_on_after(self._timeout), suppress(NatsUnavailableError):
            await self._connection.flush()
            while not has_caught_up():  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL)
            if (standby := partition.intake.complete_standby) is not None:
                buffer = standby.buffer
                if question.max_bytes and not question.position:
                    standby.prepare_replay()
                messages, position = buffer.read(question.position, buffer.position, question.max_bytes)
                return standby_pb2.Held(
                    complete=True,
                    messages=messages,
                    position=position,
                    more=position < buffer.position,
                    nats_server=self._connection.server_name,
                )
        return standby_pb2.Held(later=partition.intake.complete_standby is not None)

    # -- on a leader

    def _attend_leader(self, intake: NatsIntake, standby: Standby, flushed: float) -> list[str]:
        """Free the memory that a leader's last recovery has used, and return the replicas to invite."""
        standby.state.sample(flushed, trio.current_time())
        intake.director.shrink_standby()
        if not (intake.has_standbys and intake.may_need_standbys):
            return []
        due = flushed - INVITATION_INTERVAL
        replicas = intake.replica.metadata.replicas
        standby.complete_followers = {
            each for each in standby.complete_followers if each in replicas and standby.last_asked[each] > due
        }
        return [each for each in replicas if standby.last_asked.get(each, due) <= due]

    async def _invite(self, broker: str, intakes: Sequence[NatsIntake]) -> None:
        streams = self._unannounced.pop(broker, set())
        invitation = standby_pb2.Partitions(
            partitions=map(describe, intakes), streams=sorted(each.bytes for each in streams)
        )
        answer = await self._requests.ask(broker, INVITE, invitation, self._timeout)
        if isinstance(answer, NoResponse):
            self._unannounced[broker].update(filter(self._state.stream_by_id, streams))

    async def _answer_checkpoint(self, question: standby_pb2.Partitions) -> standby_pb2.Partitions:
        answer = standby_pb2.Partitions(nats_server=self._connection.server_name)
        self._nats_servers[question.broker] = question.nats_server
        async for ref in in_slices(question.partitions):
            if ref.complete and (partition := self._replica_for(ref)) and partition.intake.standby:
                partition.intake.standby.listened_at = trio.current_time()
        try:
            await self._connection.flush()
        except NatsUnavailableError:
            return answer
        async for ref in in_slices(question.partitions):
            partition = self._replica_for(ref)
            if partition is None or (role := partition.leader_role) is None or not partition.serves_as_leader:
                continue
            role.complete_batch()
            intake = partition.intake
            if partition.metadata.leader_epoch != ref.leader_epoch or not (
                intake.is_subscribed and role.stores_messages
            ):
                continue
            ref.end = partition.log.next_offset
            ref.unneeded = not intake.may_need_standbys
            if not ref.unneeded:
                standby = intake.activate(is_recent=False)
                ref.alignment_generation = standby.alignment_generation
                standby.last_asked[question.broker] = trio.current_time()
                standby.complete_followers.discard(question.broker)
                if ref.complete:
                    standby.complete_followers.add(question.broker)
            answer.partitions.append(ref)
        return answer

    async def wait_listening(self, successors: Sequence[tuple[PartitionKey, str]]) -> None:
        """Before a transfer, wait briefly until recoveries have ended and the successors are listening."""

        def is_awaited(key: PartitionKey, broker: str) -> bool:
            intake = None if (partition := self._replicas.replica(key)) is None else partition.intake
            if intake is None or intake.standby is None or not intake.has_standbys:
                return False
            if intake.state is IntakeState.STORING:
                return broker not in intake.standby.complete_followers
            return intake.state is IntakeState.RECOVERING

        # A successor may have restarted or lost its NATS connection since it last asked for a checkpoint.
        due = trio.current_time() - CONFIRMATION_SECONDS
        for key, broker in successors:
            standby = None if (partition := self._replicas.replica(key)) is None else partition.intake.standby
            if standby is not None and standby.last_asked.get(broker, due) <= due:
                standby.last_asked.pop(broker, None)
                standby.complete_followers.discard(broker)
                self.intakes.poll_soon()
        with trio.move_on_after(self._timeout * 1.5):
            while self._connection.is_intact and any(is_awaited(*each) for each in successors):  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL)


def _update(intake: NatsIntake) -> None:
    """Make a follower listen, close or display a gap, and drop a standby buffer that is no longer needed."""
    role = intake.replica.role
    standby = intake.standby
    if isinstance(role, FollowerRole):
        listening.listen(intake)
    elif isinstance(role, LeaderRole):
        leader_intake.set_write_problem(intake, role.write_problem)
        intake.update_gap(role.write_problem)
        if intake.state is IntakeState.RECOVERING and not intake.replica.services.ingest.connection.is_intact:
            intake.let_pass(True)
    is_storing = intake.state is IntakeState.STORING
    if intake.gets_no_ack and (is_storing or not intake.has_standbys):  # otherwise a standby may fill it
        intake.gaps.show()
    is_needed = intake.gets_no_ack and intake.may_need_standbys
    if is_storing and standby is not None and not (is_needed or standby.buffer.size):
        intake.deactivate()


def _follows(partition: PartitionReplica, ref: standby_pb2.Partition) -> bool:
    """Return whether a replica's log is a prefix of the log of the leader that has sent `ref`."""
    is_current = partition.metadata.leader_epoch == ref.leader_epoch
    return is_current and isinstance(partition.replica_log.role, FollowerRole) and partition.matches_leader


def _describe_streams(names: Collection[str]) -> str:
    return f"stream {min(names)!r}" + (f" and {len(names) - 1} more" if len(names) > 1 else "")
