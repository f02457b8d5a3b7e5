"""The fixture of the scripted scenarios: three servers with one partition, and logs in memory.

Every event is a call, also the delivery of a message. So a test decides what happens, and in which order.
These invariants are checked at every step; docs/internals/replication.md explains their ids:

- J-01, J-05, J-07: committed records never change, and every leader has them, except for what recorded
  unclean elections lose.
- J-06: two replicas with a record of the same epoch at the same offset are equal up to there.
- J-10: in an epoch nobody appends but its leader, and epochs never fall along a log (`ReplicaLog.store`).
- J-11: a server that is in sync has everything that is committed.
- J-12: nothing is committed or acked by fewer than min ISR in-sync replicas.
- J-13: a fenced fetch position changes nothing.
- J-14: committed records are never truncated.
- J-15: the high watermark of a follower is below the end of its log, and its readers see only
  committed records.
"""

from __future__ import annotations

import copy
import itertools
import uuid
from collections import deque
from collections.abc import Iterator
from typing import Any

from replica_log import ReplicaLog, Stored

from liftbridge.core.metadata.broker_operations import (
    FenceBrokerOperation,
    RegisterBrokerOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.elections import is_recoverable, most_complete_replica
from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord, StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation, Operation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import (
    AlterIsrOperation,
    ChangeLeadersOperation,
    ElectionMode,
    IsrChange,
    LeaderChange,
)
from liftbridge.core.metadata.replicas import ClusterOperationResult, PartitionChangeResult
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.replication.follower import (
    AppendBatchesAction,
    FailReplicaAction,
    FollowerStateMachine,
    ResetLogAction,
    RestartSessionAction,
    TruncateLogAction,
    WaitForMetadataAction,
    sessions_of,
)
from liftbridge.core.replication.isr import UnknownProposalOutcome
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.core.replication.messages import FenceReason, FetchFencedResponse, FetchPosition
from liftbridge.protocol.feature_levels import FeatureLevel

BROKERS = ("a", "b", "c")
STREAM = uuid.UUID(int=1)
MAX_LAG = 10.0


class Node:
    """A server: its log, and its role as leader or follower."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.log = ReplicaLog()
        self.high_watermark = -1  # as it was when its last role ended
        self.epoch = 0
        self.sessions: Iterator[int] = itertools.count(1)
        self.up = False
        self.role: LeaderStateMachine | FollowerStateMachine | None = None

    @property
    def leader(self) -> LeaderStateMachine:
        assert isinstance(self.role, LeaderStateMachine), (self.name, self.role)
        return self.role

    @property
    def follower(self) -> FollowerStateMachine:
        assert isinstance(self.role, FollowerStateMachine), (self.name, self.role)
        return self.role

    def end_role(self) -> None:
        if self.role is not None:
            self.high_watermark = self.role.high_watermark
        if isinstance(self.role, LeaderStateMachine):
            self.role.retire()
        self.role = None


class World:
    """The cluster.

    Arguments:
        min_isr, synced, unclean: of the stream.
        start: whether servers are registered and know their roles.
    """

    def __init__(self, *, min_isr: int = 2, synced: bool = False, unclean: bool = False) -> None:
        self.guarantees = DurabilitySettings(min_isr, unclean, synced)
        self.state = ClusterState()
        self.now = 0.0
        self.nodes = {name: Node(name) for name in BROKERS}
        self.links: dict[tuple[str, str], deque[Any]] = {
            (one, other): deque() for one in BROKERS for other in BROKERS if one != other
        }
        self.exposed: dict[int, tuple[int, str]] = {}  # what was committed, by offset
        self.acked: dict[int, str] = {}
        self.appenders: dict[int, str] = {}
        self.unclean_epoch = 0
        self.given_up = 0  # unclean epoch whose leader has shown what is left
        self.doubtful: set[str] = set()  # they have lost data, and the metadata does not know yet
        self.actions: list[object] = []
        self._incarnations = itertools.count(100)
        self._payloads = itertools.count()
        for name in BROKERS:
            self.start(name, ShutdownKind.CLEAN, learn=False)
            self.unfence(name)
        self.apply(
            CreateStreamOperation(
                "s", "s", "", STREAM, 1, StreamSettings(), (ReplicaPlacement(BROKERS, "a"),), self.guarantees
            )
        )
        for name in BROKERS:
            self.learn(name)

    # -- metadata

    @property
    def partition(self) -> PartitionRecord:
        return self.state.partition("s", 0)

    def apply(self, operation: Operation) -> Any:
        before = self.partition if self.state.streams else None
        outcome = self.state.apply(self.state.applied_index + 1, operation)
        after = self.partition if self.state.streams else None
        if after is not None and after.unclean_epoch > (before.unclean_epoch if before else 0):
            # Others may have had more, and that is lost.
            self.unclean_epoch = after.unclean_epoch
        if after is not None:
            assert bool(after.isr) == bool(after.leader), after
            assert after.leader in (*after.isr, ""), after
        return outcome

    @property
    def active(self) -> dict[str, int]:
        return {
            name: broker.epoch
            for name, broker in self.state.brokers.items()
            if broker.state is BrokerState.ACTIVE
        }

    def start(self, name: str, ended: ShutdownKind = ShutdownKind.CLEAN, *, learn: bool = True) -> None:
        """Start a server. It registers and is fenced."""
        node = self.nodes[name]
        run = uuid.UUID(int=next(self._incarnations))
        changed = self.apply(
            RegisterBrokerOperation(name, run, feature_level=FeatureLevel.CURRENT, ended=ended)
        )
        node.epoch = changed.broker.epoch
        node.sessions = sessions_of(node.epoch)
        node.up = True
        self.doubtful.discard(name)
        if learn:
            self.learn(name)

    def unfence(self, name: str) -> None:
        self.apply(UnfenceBrokerOperation(name, self.state.brokers[name].epoch))

    def fence(self, name: str) -> None:
        """Fence a server, as the controller does when the session ends."""
        self.apply(FenceBrokerOperation(name, self.state.brokers[name].epoch))

    def transfer(self, name: str, mode: ElectionMode = ElectionMode.CLEAN) -> PartitionChangeResult:
        """Make a server the leader."""
        changed: ClusterOperationResult = self.apply(
            ChangeLeadersOperation((LeaderChange(STREAM, 0, self.partition.epoch, name, mode),))
        )
        return changed.results[0]

    def recover(self) -> None:
        """The controller asks the last known replicas what they have, and makes the best one leader."""
        if is_recoverable(self.partition, self.state.registry):
            ends = {name: self.nodes[name].log for name in self.partition.last_known}
            best = most_complete_replica(
                {name: (log.last_epoch, log.next_offset) for name, log in ends.items()}
            )
            assert self.transfer(best, ElectionMode.RECOVERED).refusal is None

    def learn(self, name: str) -> None:
        """Tell a server the present metadata, so that it takes its role."""
        node, partition = self.nodes[name], self.partition
        if not node.up:
            return
        if node.role is not None and node.role.epoch == partition.leader_epoch:
            if isinstance(node.role, LeaderStateMachine):
                node.role.apply_metadata(partition, self.active, self.now)
            else:
                node.role.apply_metadata(partition)
            self.check()
            return
        node.end_role()
        if partition.leader == name:
            self._lead(node, partition)
        elif partition.leader:
            node.role = FollowerStateMachine(
                name,
                node.epoch,
                partition,
                node.log,
                high_watermark=node.high_watermark,
                sessions=node.sessions,
            )
            self.connect(name)

    def _lead(self, node: Node, partition: PartitionRecord) -> None:
        if self.given_up < partition.unclean_epoch:
            self.given_up = partition.unclean_epoch
            # What it does not have is lost, and recorded to be.
            self.exposed = {
                offset: record
                for offset, record in self.exposed.items()
                if node.log.records.get(offset) == record
            }
            self.acked = {offset: uid for offset, uid in self.acked.items() if offset in self.exposed}
        for offset, record in self.exposed.items():
            if offset >= node.log.start_offset:
                assert node.log.records.get(offset) == record, f"J-07: {node.name} leads without {offset}"
        assert self.appenders.setdefault(partition.leader_epoch, node.name) == node.name, "J-10"
        node.log.append(partition.leader_epoch)
        node.role = LeaderStateMachine(
            node.name,
            STREAM,
            partition,
            self.guarantees,
            node.log,
            high_watermark=node.high_watermark,
            broker_epochs=self.active,
            max_lag=MAX_LAG,
            now=self.now,
        )
        self.check()

    def alter_isr(
        self, name: str, *, answer: bool = True, apply: bool = True
    ) -> PartitionChangeResult | None:
        """Let a leader propose an ISR change. The controller applies and answers it."""
        change = self.nodes[name].leader.propose(self.now)
        if change is None:
            return None
        return self.decide(name, change, answer=answer, apply=apply)

    def decide(
        self, name: str, change: IsrChange, *, answer: bool = True, apply: bool = True
    ) -> PartitionChangeResult | None:
        """Apply an ISR change or lose it, and answer it or lose the answer."""
        result = self.apply(AlterIsrOperation((change,))).results[0] if apply else None
        role = self.nodes[name].role
        if isinstance(role, LeaderStateMachine):
            role.resolve(
                change, result if answer and result is not None else UnknownProposalOutcome.UNKNOWN, self.now
            )
        self.check()
        return result

    # -- servers

    def crash(self, name: str, *, power: bool = False) -> None:
        """Stop a server. `power`: it also loses what its disk has not synced."""
        node = self.nodes[name]
        node.end_role()
        node.up = False
        for (one, other), link in self.links.items():
            if name in (one, other):
                link.clear()
        if power:
            before = node.log.next_offset
            node.log.lose_unsynced()
            if node.log.next_offset < before and not self.guarantees.synced:
                self.doubtful.add(name)
        node.high_watermark = min(node.high_watermark, node.log.next_offset - 1)

    def wipe(self, name: str) -> None:
        """Replace the disk of a stopped server by an empty one."""
        self.nodes[name].log = ReplicaLog()
        self.nodes[name].high_watermark = -1
        self.doubtful.add(name)

    def publish(self, name: str, count: int = 1) -> None:
        """Append a batch at a leader, which may be deposed without knowing it."""
        leader = self.nodes[name].leader
        assert self.appenders[leader.epoch] == name, "J-10"
        self.nodes[name].log.append(
            leader.epoch, *(f"{name}{leader.epoch}-{next(self._payloads)}" for _ in range(count))
        )
        leader.commit()
        self.check()

    def sync(self, name: str) -> None:
        node = self.nodes[name]
        node.log.sync()
        if isinstance(node.role, LeaderStateMachine):
            node.role.commit()
        elif isinstance(node.role, FollowerStateMachine):
            self._say(name, node.role.changed_position())
        self.check()

    # -- messages

    def connect(self, name: str) -> None:
        """Connect a follower to its leader. Messages in flight are lost."""
        node = self.nodes[name]
        other = self._leader_of(name)
        if other is None or node.follower.damaged:
            return
        self.links[name, other].clear()
        self.links[other, name].clear()
        self._say(name, node.follower.begin())

    def state_position(self, name: str) -> None:
        """Send the fetch position of a follower, even if it has not changed."""
        self._say(name, self.nodes[name].follower.position())

    def _leader_of(self, name: str) -> str | None:
        leader = self.appenders_of(self.nodes[name].follower.epoch)
        return leader if leader != name else None

    def appenders_of(self, epoch: int) -> str | None:
        """The leader of an epoch, as followers know it from the metadata."""
        if self.partition.leader_epoch == epoch:
            return self.partition.leader
        return self.appenders.get(epoch)

    def _say(self, name: str, fetch: FetchPosition | None) -> None:
        other = self._leader_of(name)
        if fetch is not None and other is not None:
            self.links[name, other].append(fetch)

    def send(self, name: str, to: str, limit: int = 100) -> bool:
        """Send a follower the batches that it lacks, or a heartbeat. Returns whether there were any."""
        leader = self.nodes[name].leader
        place = leader.send_from(to)
        if place is None:
            return False
        batches = self.nodes[name].log.behind(place.next_offset, place.last_epoch)[:limit]
        data = leader.data(to, place.session, [batch.span for batch in batches], self.now)
        assert data is not None
        self.links[name, to].append((data, batches))
        return bool(batches)

    def deliver(self, source: str, target: str) -> bool:
        """Deliver the next message of a link. Returns whether there was one."""
        link = self.links[source, target]
        if not link:
            return False
        message = link.popleft()
        node = self.nodes[target]
        if isinstance(message, FetchPosition):
            self._stated(node, message)
        elif isinstance(node.role, FollowerStateMachine):
            data, batches = message if isinstance(message, tuple) else (message, [])
            self._received(node, data, batches)
        self.check()
        return True

    def _stated(self, node: Node, fetch: FetchPosition) -> None:
        if not isinstance(node.role, LeaderStateMachine):
            epoch = node.role.epoch if node.role is not None else 0
            self.links[node.name, fetch.broker].append(
                FetchFencedResponse(epoch, fetch.session, FenceReason.NOT_LEADING)
            )
            return
        before = copy.deepcopy({each: vars_of(progress) for each, progress in node.role.followers.items()})
        watermark = node.role.high_watermark
        answer = node.role.handle_fetch(fetch, self.now)
        if isinstance(answer, FetchFencedResponse):
            after = {each: vars_of(progress) for each, progress in node.role.followers.items()}
            assert {each: after[each] for each in before} == before, "J-13"
            assert node.role.high_watermark == watermark, "J-13"
        self.links[node.name, fetch.broker].append(answer)

    def _received(self, node: Node, message: Any, batches: list[Stored]) -> None:
        follower = node.follower
        action = follower.receive(message)
        self.actions.append(action)
        if isinstance(action, AppendBatchesAction):
            for batch in batches[len(batches) - action.count :]:
                node.log.store(batch)
            follower.on_appended()
            self._say(node.name, follower.changed_position())
        elif isinstance(action, TruncateLogAction):
            self._check_truncation(node, action.offset)
            node.log.truncate(action.offset)
            self._say(node.name, follower.begin())
        elif isinstance(action, ResetLogAction):
            self._check_truncation(node, min(action.offset, node.log.next_offset), drop=True)
            node.log.restart(action.offset)
            self._say(node.name, follower.begin())
        elif isinstance(action, RestartSessionAction):
            assert action.reason is None, action
            self._say(node.name, follower.begin())
        elif isinstance(action, FailReplicaAction):
            raise AssertionError(f"{node.name} takes its log for damaged, and it is whole: {action}")
        elif isinstance(action, WaitForMetadataAction):
            pass

    def _check_truncation(self, node: Node, offset: int, *, drop: bool = False) -> None:
        if node.role is None or self.unclean_epoch > node.log.last_epoch or drop:
            return
        for at in range(offset, node.log.next_offset):
            exposed = self.exposed.get(at)
            assert exposed is None or node.log.records.get(at) != exposed, f"J-14: {node.name} cuts off {at}"

    # -- until nothing happens any more

    def pump(self, *names: str) -> None:
        """Send and deliver all messages between these servers until nothing changes."""
        names = names or BROKERS
        for _ in range(50):
            busy = self._deliver_all(names)
            for name, other in itertools.permutations(names, 2):
                if self.has_to_send(name, other):
                    busy |= self.send(name, other)
            if not busy:
                break
        else:
            raise AssertionError("it goes on for ever")
        # High watermarks travel with heartbeats.
        for name, other in itertools.permutations(names, 2):
            if isinstance(self.nodes[name].role, LeaderStateMachine):
                self.send(name, other)
        self._deliver_all(names)

    def has_to_send(self, name: str, to: str) -> bool:
        """Whether a leader has batches that it has not sent to a follower."""
        role = self.nodes[name].role
        place = role.send_from(to) if isinstance(role, LeaderStateMachine) else None
        return place is not None and bool(self.nodes[name].log.behind(place.next_offset, place.last_epoch))

    def _deliver_all(self, names: tuple[str, ...]) -> bool:
        busy = False
        for one, other in itertools.permutations(names, 2):
            while self.deliver(one, other):
                busy = True
        return busy

    def stabilize(self) -> None:
        """End all faults: all servers run, reach each other, and have time to catch up."""
        for name, node in self.nodes.items():
            if not node.up:
                self.start(
                    name, ShutdownKind.UNCLEAN if name in self.doubtful else ShutdownKind.CLEAN, learn=False
                )
            self.unfence(name)
        self.recover()
        for _ in range(8):
            for name in BROKERS:
                self.learn(name)
                if isinstance(self.nodes[name].role, FollowerStateMachine):
                    self.connect(name)
            self.pump()
            for name in BROKERS:
                self.sync(name)
            self.pump()
            self.now += MAX_LAG / 2
            for name in BROKERS:
                if isinstance(self.nodes[name].role, FollowerStateMachine):
                    self.state_position(name)
            self.pump()
            if self.partition.leader:
                self.alter_isr(self.partition.leader)
                self.pump()

    # -- what must hold

    def check(self) -> None:
        for node in self.nodes.values():
            role = node.role
            if role is None:
                continue
            assert role.high_watermark < node.log.next_offset, "J-15"
            if role.epoch < self.unclean_epoch:
                continue  # what it exposes may have been given up
            if isinstance(role, LeaderStateMachine):
                self._expose(node, role)
            elif role.readable:
                records = node.log.records
                for offset in range(node.log.start_offset, role.high_watermark + 1):
                    if offset in self.exposed:
                        assert records.get(offset) == self.exposed[offset], f"J-15: {node.name} {offset}"
        self._check_logs()
        self._check_isr()

    def _expose(self, node: Node, role: LeaderStateMachine) -> None:
        for offset in range(max(self.exposed, default=-1) + 1, role.high_watermark + 1):
            if offset < node.log.start_offset:
                continue
            record = node.log.records[offset]
            assert len(role.isr.committed) >= self.guarantees.min_isr, f"J-12: {offset}"
            # A leader that has not heard yet that somebody is out may count what that one had.
            if not self.doubtful and role.isr.epoch == self.partition.epoch:
                holders = [each for each in self.nodes.values() if each.log.records.get(offset) == record]
                assert len(holders) >= self.guarantees.min_isr, f"J-12: {offset}"
            self.exposed[offset] = record
            self.acked[offset] = record[1]
        records = node.log.records
        for offset in range(node.log.start_offset, role.high_watermark + 1):
            assert records[offset] == self.exposed.get(offset), f"J-05: {node.name} {offset}"
        for offset, uid in self.acked.items():
            assert self.exposed[offset][1] == uid, "J-01"

    def _check_logs(self) -> None:
        for one, other in itertools.combinations(self.nodes.values(), 2):
            mine, others = one.log.records, other.log.records
            common = [at for at in mine if at in others and mine[at][0] == others[at][0]]
            for at in range(max(one.log.start_offset, other.log.start_offset), max(common, default=-1) + 1):
                assert mine.get(at) == others.get(at), f"J-06: {one.name}, {other.name} at {at}"

    def _check_isr(self) -> None:
        partition = self.partition if self.state.streams else None
        if partition is None or partition.leader_epoch < self.unclean_epoch:
            return
        for name in (*partition.isr, *partition.elr):
            if name in self.doubtful or self.given_up < partition.unclean_epoch:
                continue
            log, records = self.nodes[name].log, self.nodes[name].log.records
            for offset, record in self.exposed.items():
                if offset >= log.start_offset:
                    assert records.get(offset) == record, f"J-11: {name} lacks {offset}"


def vars_of(progress: object) -> dict[str, object]:
    return {
        name: getattr(progress, name)
        for name in dir(progress)
        if not (name[0] == "_" or callable(getattr(progress, name)))
    }
