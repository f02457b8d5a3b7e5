"""Runs the standbys of a server (`standby.py`), and their requests to other servers.

A leader that stores a message without an ack invites the other replicas to listen. Each of them then asks for
checkpoints, in one request for all partitions of that leader, until it answers that such messages have
stopped. A server without such partitions does nothing here.

Invariants:
- A checkpoint comes from a leader that has missed nothing, and has read all that NATS has sent to it.
- At most one request of each kind is on its way to a server, and a silent server delays no other.

Tests: tests/virtual/test_virtual_standby.py.
"""

from __future__ import annotations

import math
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.partitions.handover.standby import Standby
from liftbridge.broker.partitions.handover.standby_recovery import (
    ALIGNMENT_INTERVAL,
    FETCH,
    OutageRecovery,
    describe,
)
from liftbridge.broker.partitions.nats.shared_subscriptions import SharedSubscriptions
from liftbridge.broker.partitions.replica.follower_role import FollowerRole
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.offline_role import OfflineRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.periodic import next_check
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import NOTHING, NoResponse, PeerRequest
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.features import STANDBY_LEVEL
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.native._wire import StandbyMemory, SubscriptionSink
from liftbridge.net.nats.anchors import SubjectAnchors
from liftbridge.net.nats.connection import NatsUnavailableError
from liftbridge.proto import standby_pb2
from liftbridge.util.containment import contained, retrying, run_contained

INVITE = PeerRequest("standby.invite", standby_pb2.Partitions, NOTHING)
CHECKPOINT = PeerRequest("standby.checkpoint", standby_pb2.Partitions, standby_pb2.Partitions)
DRAIN = PeerRequest("standby.drain", NOTHING, NOTHING)
CHECKPOINT_INTERVAL = 0.5
# After a change, this many rounds follow each other quickly. That is enough for an alignment.
QUICK_ROUNDS = 6
# A leader stores nothing while it waits for a listener, so it gives up after this many handover timeouts.
MAX_TIMEOUTS = 10
# A replica that has asked for no checkpoint for this many seconds is invited again.
INVITATION_INTERVAL = 1.0
# Replicas stop listening after this many messages in a row whose publishers wait for acks.
MAX_AWAITED_MESSAGES = 1_000_000
POLL_INTERVAL = 0.01


class StandbyCoordinator:
    """The standbys of this server. Call `run`.

    Arguments:
        max_bytes: the memory for all of them; 0 turns listening off.
        find: returns the local replica of a partition.

    Attributes:
        drain: waits until this server has received the messages that are on their way to it.
    """

    def __init__(
        self,
        max_bytes: int,
        cluster_service: ClusterService,
        connections: ConnectionService,
        find: Callable[[PartitionKey], PartitionReplica | None],
    ) -> None:
        self.memory = StandbyMemory(max_bytes)
        self._state = cluster_service.controller.state
        self._requests = requests = cluster_service.cluster.requests
        self._timeout = cluster_service.cluster.timeouts.handover_response
        self._connection, self._gaps = connections.streams, connections.gaps
        self._connection.on_interrupted = self._interrupt
        self._connection.recovered_sinks = self._recovered_sinks
        self.shared = SharedSubscriptions(self.is_enabled)
        self._anchors = SubjectAnchors(
            self._connection,
            lambda: (each for stream in self._state.streams.values() for each in stream.subjects),
        )
        self._find = find
        self._standbys: dict[PartitionReplica, Standby] = {}
        self._running: set[Hashable] = set()
        self._quick_rounds = 0
        self._wakeup = trio.Event()
        self.drain = CoalescedCall(partial(cluster_service.nats_paths.drain, self._timeout / 2))
        requests.serve(INVITE, self._answer_invitation)
        requests.serve(CHECKPOINT, self._answer_checkpoint)
        requests.serve(FETCH, self._answer_fetch)
        requests.serve(DRAIN, lambda _: self.drain.ask())

    @property
    def complete_count(self) -> int:
        """The number of followers here that could lead without a gap."""
        return sum(bool(each.subscriptions) and each.state.is_complete for each in self._standbys.values())

    def is_enabled(self) -> bool:
        return self.memory.limit > 0 and self._state.in_effect(STANDBY_LEVEL)

    def hasten(self) -> None:
        self._quick_rounds = QUICK_ROUNDS
        self._wakeup.set()

    def activate(self, partition: PartitionReplica) -> Standby:
        """Return the standby of a replica, which is new if it had none."""
        if partition not in self._standbys:
            standby = Standby(
                partition.replica_log,
                self.memory,
                self._gaps,
                self.shared,
                self.is_enabled,
                self.hasten,
                listener_timeout=MAX_TIMEOUTS * self._timeout,
            )
            self._standbys[partition] = standby
            partition.standby = standby
            partition.update_standby()
            self.hasten()
        return self._standbys[partition]

    def watch_for_plain_messages(self, partition: PartitionReplica, role: LeaderRole) -> None:
        """Have `confirm_plain_messages` called when a leader stores its next plain message."""
        if not role.ended:
            role.sink.on_unawaited = partial(self.confirm_plain_messages, partition, role)

    def confirm_plain_messages(self, partition: PartitionReplica, role: LeaderRole) -> None:
        """Activate the standby of a leader, and report its suspected gap."""
        standby = self.activate(partition)
        if (gap := role.suspected_gap) is not None:
            role.suspected_gap = None
            standby.report_gap(gap.since_ns, gap.until_ns, gap.reason)

    def _deactivate(self, partition: PartitionReplica) -> None:
        standby = self._standbys.pop(partition)
        standby.end_refusals()
        standby.reset()
        self.hasten()  # to end its anchors
        partition.standby = None
        partition.update_standby()
        if partition.leader_role is not None:
            self.watch_for_plain_messages(partition, partition.leader_role)

    def _named(self, named: standby_pb2.Partition) -> PartitionReplica | None:
        partition = self._find((uuid.UUID(bytes=named.stream_id), named.partition))
        return None if partition is None or partition.closing else partition

    def _interrupt(self, has_silent_link: bool) -> None:
        if has_silent_link:
            self.shared.retire()
        for partition, standby in self._standbys.items():
            if partition.leader_role is not None:
                partition.leader_role.note_nats_outage(has_silent_link=has_silent_link)
            if standby.subscriptions is not None:
                standby.reset()

    def _recovered_sinks(self) -> set[SubscriptionSink]:
        sinks: set[SubscriptionSink] = {self._anchors.sink}
        for partition, standby in self._standbys.items():
            if standby.subscriptions is not None:
                sinks.add(standby.subscriptions.sink)
            elif partition.leader_role is not None and standby.is_usable:
                sinks.add(partition.leader_role.sink)
        return sinks | self.shared.routers_of(sinks)

    # -- rounds

    async def run(self) -> None:
        """Attend to all standbys regularly, until cancelled."""
        async with trio.open_nursery() as tasks:
            tasks.start_soon(retrying, "standby", self._anchors.run)
            while True:
                self._wakeup = trio.Event()
                if not self._quick_rounds:
                    with trio.move_on_at(next_check(CHECKPOINT_INTERVAL) if self._standbys else math.inf):
                        await self._wakeup.wait()
                self._quick_rounds = max(0, self._quick_rounds - 1)
                with suppress(NatsUnavailableError):
                    await self._run_round(tasks)
                if self._quick_rounds:
                    await trio.sleep(ALIGNMENT_INTERVAL)

    async def _update_standbys(self) -> None:
        subjects: set[str] = set()
        async for partition in in_slices(self._standbys):
            with contained("standby", partition):
                if partition.closed and partition in self._standbys:
                    self._deactivate(partition)
                elif partition.standby is not None:
                    _report_refusals(partition, partition.standby)
                    if partition.standby.subscriptions is None:
                        partition.update_standby()
                    if partition.standby.is_wanted:
                        subjects.update(partition.stream.partition_subjects(partition.metadata.id))
        self._anchors.set_subjects(subjects)

    async def _run_round(self, tasks: trio.Nursery) -> None:
        await self._update_standbys()
        states = [
            (partition, each, each.state)
            for partition, each in self._standbys.items()
            if each.is_usable or each.outage
        ]
        if not states:
            return
        began = trio.current_time()
        await self._connection.flush()
        questions: defaultdict[str, list[PartitionReplica]] = defaultdict(list)
        invitations: defaultdict[str, list[Standby]] = defaultdict(list)
        async for partition, standby, state in in_slices(states):
            with contained("standby", partition):
                standby.buffer.shrink()
                if standby.state is not state:
                    continue  # it has started over since the flush began
                if (role := partition.leader_role) is not None and partition.state is ReplicaState.LEADING:
                    for broker in self._attend_leader(partition, role, standby, began):
                        invitations[broker].append(standby)
                elif standby.subscriptions is not None:
                    state.sample(began, trio.current_time())
                    standby.forget_duplicates()
                    questions[partition.metadata.leader].append(partition)
        for broker in self._requests.linked():
            if asked := questions.get(broker):
                self._start_request(
                    tasks, (CHECKPOINT, broker), partial(self._ask_checkpoints, broker, asked)
                )
            if invited := invitations.get(broker):
                self._start_request(tasks, (INVITE, broker), partial(self._invite, broker, invited))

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
        async for named in in_slices(invitation.partitions):
            if (partition := self._named(named)) is not None:
                self.activate(partition)

    async def _ask_checkpoints(self, leader: str, partitions: Sequence[PartitionReplica]) -> None:
        question, asked = standby_pb2.Partitions(broker=self._requests.own), trio.current_time()
        standbys = list(filter(None, map(self._standbys.get, partitions)))
        for standby in standbys:
            question.partitions.append(describe(standby))
            question.partitions[-1].complete = standby.state.is_complete
        if any(each.state.has_first_checkpoint for each in standbys):
            await self.drain_at(leader)
        answer = await self._requests.ask(leader, CHECKPOINT, question, self._timeout * 2)
        if isinstance(answer, NoResponse):
            return
        if answer.partitions and any(each.state.is_first_checkpoint(asked) for each in standbys):
            await self.drain.ask()
        heard, same_nats = trio.current_time(), answer.nats_server == self._connection.server_name
        async for named in in_slices(answer.partitions):
            partition = self._named(named)
            if partition is None or partition.standby is None or not _follows(partition, named):
                continue
            with contained("standby", partition):
                if named.unneeded:
                    self._deactivate(partition)
                    continue
                partition.standby.check_absence()
                state = partition.standby.state
                state.checkpoint(asked, heard, named.end, same_nats=same_nats, repetitions=named.repetitions)
                partition.standby.committed()
                if state.is_aligning:
                    self.hasten()

    async def _answer_fetch(self, question: standby_pb2.Fetch) -> standby_pb2.Held:
        named = question.partition
        partition = self._named(named)
        if partition is None or (standby := partition.standby) is None or not standby.state.is_complete:
            return standby_pb2.Held()
        with trio.move_on_after(self._timeout), suppress(NatsUnavailableError):
            await self._connection.flush()
            while not (_follows(partition, named) and partition.replica_log.written_offset + 1 >= named.end):  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL)
            if standby.state.is_complete:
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
        return standby_pb2.Held(later=standby.state.is_complete)

    # -- on a leader

    def _attend_leader(
        self, partition: PartitionReplica, role: LeaderRole, standby: Standby, flushed: float
    ) -> list[str]:
        """Continue after an outage, or finish what is left of one. Returns the replicas to invite."""
        if standby.outage is not None:
            role.spawn(partial(self._run_once, role, partial(self.recover, role)))
            return []
        standby.state.sample(flushed, trio.current_time())
        standby.buffer.release(0)
        if not standby.buffer.size:
            role.sink.standby = None
        if role.awaited_in_a_row >= MAX_AWAITED_MESSAGES:
            if not standby.buffer.size:
                self._deactivate(partition)
            return []
        due = flushed - INVITATION_INTERVAL
        absent = [each for each in partition.metadata.replicas if standby.listeners.get(each, due) <= due]
        standby.complete_listeners.difference_update(absent)
        return absent

    async def _invite(self, broker: str, standbys: Sequence[Standby]) -> None:
        invitation = standby_pb2.Partitions(partitions=map(describe, standbys))
        await self._requests.ask(broker, INVITE, invitation, self._timeout)

    async def _answer_checkpoint(self, question: standby_pb2.Partitions) -> standby_pb2.Partitions:
        answer = standby_pb2.Partitions(nats_server=self._connection.server_name)
        if not self._state.in_effect(STANDBY_LEVEL):
            return answer  # this server marks no records yet
        try:
            await self._connection.flush()
        except NatsUnavailableError:
            return answer
        async for named in in_slices(question.partitions):
            partition = self._named(named)
            if partition is None or (role := partition.leader_role) is None or not partition.serves_as_leader:
                continue
            role.complete_batch()
            if partition.metadata.leader_epoch != named.leader_epoch or not (
                role.receives and role.stores_messages
            ):
                continue
            named.end, named.unneeded = (
                partition.log.next_offset,
                role.awaited_in_a_row >= MAX_AWAITED_MESSAGES,
            )
            if not named.unneeded:
                standby = self.activate(partition)
                standby.listeners[question.broker], named.repetitions = (
                    trio.current_time(),
                    standby.repetitions,
                )
                standby.complete_listeners.discard(question.broker)
                if named.complete:
                    standby.complete_listeners.add(question.broker)
            answer.partitions.append(named)
        return answer

    async def wait_listening(self, successors: Sequence[tuple[PartitionKey, str]]) -> None:
        """Give the next leaders of some partitions a moment to complete their standbys."""

        def is_awaited(key: PartitionKey, broker: str) -> bool:
            standby = None if (partition := self._find(key)) is None else partition.standby
            if standby is None or not standby.is_usable or standby.outage is not None:
                return False
            return broker not in standby.complete_listeners

        with trio.move_on_after(self._timeout * 1.5):
            while any(is_awaited(*each) for each in successors):  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL)

    async def drain_at(self, broker: str) -> None:
        """Wait until a server has received the messages that are on their way to it."""
        await self._requests.ask(broker, DRAIN, None, self._timeout)

    async def recover(self, role: LeaderRole) -> None:
        """Try to end the outage of a leader, if it has one and can store messages."""
        standby = role.standby
        if standby is not None and standby.outage is not None and role.may_recover():
            await OutageRecovery(
                role, standby, standby.outage, self._requests, self.drain_at, self._timeout * 2
            ).run()


def _report_refusals(partition: PartitionReplica, standby: Standby) -> None:
    """Extend the gap of a leader that is offline, and end that of a replica that refuses nothing now."""
    role = partition.replica_log.role
    if isinstance(role, OfflineRole) and role.refuses and partition.is_named_leader:
        if not (standby.is_usable or partition.metadata.readonly):
            standby.note_refusals(role.problem.since_ns)
    elif isinstance(role, LeaderRole):
        if role.can_write:
            standby.end_refusals()
    elif not partition.is_named_leader:
        standby.end_refusals()


def _follows(partition: PartitionReplica, named: standby_pb2.Partition) -> bool:
    """Return whether a replica's log is a prefix of the log of the leader that has sent `named`."""
    is_current = partition.metadata.leader_epoch == named.leader_epoch
    return is_current and isinstance(partition.replica_log.role, FollowerRole) and partition.matches_leader
