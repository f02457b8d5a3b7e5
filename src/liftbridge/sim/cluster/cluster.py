"""The brokers of a simulated cluster, and the operator who creates streams and changes consumer groups."""

from __future__ import annotations

import uuid
from collections.abc import Callable

from liftbridge.core.metadata.broker_operations import (
    RegisterBrokerOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.elections import most_complete_replica
from liftbridge.core.metadata.model import DurabilitySettings, PartitionKey, StreamSettings
from liftbridge.core.metadata.operations import (
    CreateStreamOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    Operation,
)
from liftbridge.core.metadata.placement import BrokerLoad, ReplicaPlacement, place
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, ElectionMode, LeaderChange
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.topology import Topology
from liftbridge.core.raft import (
    NodeId,
    RaftMembership,
    RaftNodeOptions,
    RaftStateMachine,
    RaftStateSnapshot,
    SnapshotMeta,
)
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.sim.cluster.broker import SimulatedBroker
from liftbridge.sim.cluster.checks import ClusterInvariantChecker
from liftbridge.sim.cluster.context import BrokerSettings
from liftbridge.sim.cluster.machine import DecodedOperationCache, SimulatedMetadataStore
from liftbridge.sim.raft.host import RaftHost, RaftHostCallbacks
from liftbridge.sim.scheduler import MILLISECOND
from liftbridge.sim.world import SimulatedWorld

_MIN_CLOCK_RATE = 0.85


class _BrokerHooks(RaftHostCallbacks):
    """Informs brokers of events on their hosts."""

    def __init__(self, cluster: SimulatedCluster, *, power: bool) -> None:
        super().__init__(power=power)
        self._brokers = cluster.by_number

    def started(self, host: RaftHost) -> None:
        self._brokers[host.number].begun()

    def gone(self, host: RaftHost, *, power: bool) -> None:
        self._brokers[host.number].gone(power=power)

    def applied(self, host: RaftHost) -> None:
        broker = self._brokers.get(host.number)
        if broker is not None:
            broker.changed()

    def answered(self, host: RaftHost, core: RaftStateMachine, read: object, index: int) -> None:
        self._brokers[host.number].answered(read, index)


class SimulatedCluster:
    """The brokers of a simulated cluster, and the state that its clients and faults share.

    Attributes:
        brokers, by_number: the brokers by name, and by host number.
        first_incarnations: the incarnation of each broker in the initial metadata.
        publishing: whether producers start new messages.
        unlinked: the (source, target) host pairs between which replication messages are dropped.
        operations: the number of published messages, cursor requests and operator requests.
        acks, last_ack: the number of acked messages, and the time of the last ack.
        happened: called for replica events that may trigger a fault.
    """

    def __init__(self, world: SimulatedWorld, settings: BrokerSettings, *, brokers: int, power: bool) -> None:
        self.world = world
        self.settings = settings
        self.checks = ClusterInvariantChecker(world, int(settings.lease / _MIN_CLOCK_RATE) + 50 * MILLISECOND)
        self.by_number: dict[int, SimulatedBroker] = {}
        self.brokers: dict[str, SimulatedBroker] = {}
        self.hooks: RaftHostCallbacks = _BrokerHooks(self, power=power)
        self.decoded = DecodedOperationCache()
        self.first_incarnations: dict[str, uuid.UUID] = {}
        self.publishing = True
        self.unlinked: set[tuple[int, int]] = set()
        self.operations = 0
        self.acks = 0
        self.last_ack = 0
        self.happened: Callable[[str, SimulatedBroker, PartitionKey], None] = lambda *_: None
        self._streams = 0
        self._members = 0
        self._places: dict[NodeId, int] = {}
        random = world.random
        options = RaftNodeOptions(
            election_ticks=random.choice((3, 4)),
            heartbeat_ticks=1,
            max_append_entries=random.choice((1, 4, 64)),
            max_in_flight=random.choice((1, 4, 16)),
            retained_entries=random.choice((0, 3, 1000)),
        )
        every = random.choice((5, 20, 100_000))
        for number in range(brokers):
            broker = SimulatedBroker(self, f"b{number}", options, every)
            self.brokers[broker.name] = self.by_number[broker.host.number] = broker

    def begin(self, guarantees: DurabilitySettings, partitions: int, factor: int) -> None:
        """Start all brokers, registered and alive, with one stream."""
        random = self.world.random
        state = ClusterState()
        for name in self.brokers:
            incarnation = self.first_incarnations[name] = uuid.UUID(int=random.getrandbits(128))
            epoch = state.applied_index + 1
            registration = RegisterBrokerOperation(
                name, incarnation, feature_level=FeatureLevel.CURRENT, ended=ShutdownKind.CLEAN
            )
            state.apply(epoch, registration)
            state.apply(epoch + 1, UnfenceBrokerOperation(name, epoch))
        self._streams += 1
        placed = place(partitions, factor, [BrokerLoad(name, 0, 0) for name in self.brokers], Topology())
        state.apply(state.applied_index + 1, self._creation(placed, guarantees))
        machine = SimulatedMetadataStore(self.decoded, lambda *_: None)
        machine.index = state.applied_index
        machine.term = 1
        machine.cluster = state
        self.checks.begin(state.snapshot(), machine.index, self.brokers)
        nodes = frozenset((broker.host.number + 1) * 100 + 1 for broker in self.brokers.values())
        first = RaftStateSnapshot(SnapshotMeta(machine.index, 1, RaftMembership(nodes)), machine.state())
        for broker in self.brokers.values():
            broker.found()
            broker.host.found(first)
            assert broker.host.node is not None
            self._places[broker.host.node] = broker.host.number

    def _creation(
        self, placed: tuple[ReplicaPlacement, ...], guarantees: DurabilitySettings
    ) -> CreateStreamOperation:
        name = f"s{self._streams}"
        stream_id = uuid.UUID(int=self._streams)
        return CreateStreamOperation(name, name, "", stream_id, 1, StreamSettings(), placed, guarantees)

    # ---- lookups ----

    def place_of(self, node: NodeId) -> int | None:
        return self._places.get(node)

    def leaders(self, where: PartitionKey) -> list[SimulatedBroker]:
        """Return the brokers that believe they lead a partition, the newest leader last."""
        found = [broker for broker in self.brokers.values() if broker.running and _leads(broker, where)]
        return sorted(found, key=lambda broker: broker.replicas[where].epoch)

    def start(self, broker: SimulatedBroker) -> None:
        """Start a broker unless it is running."""
        if not broker.host.runs:
            broker.host.start()

    def may_lose(self, broker: SimulatedBroker) -> bool:
        """Whether a fault may destroy a broker's data.

        Each of its partitions must have recovered from earlier losses, and have all committed records on
        another broker's disk.
        """
        checks = self.checks
        for where, partition in checks.partitions.items():
            if broker.name not in partition.replicas:
                continue
            history = checks.histories[where]
            if history.doubtful or history.losses_unknown or history.unaware:
                return False
            trusted = {*partition.isr, *partition.elr}
            if broker.name in trusted and history.copies < 2:
                return False
            others = trusted - {broker.name}
            have = [
                name
                for name in others
                if (log := self.brokers[name].logs.get(where)) is not None
                and log.next_offset >= len(history.exposed)
                and self.brokers[name].durable_end(where) >= len(history.exposed)
            ]
            if not have:
                return False
        return True

    # ---- clients ----

    def count_ack(self) -> None:
        self.acks += 1
        self.last_ack = self.world.scheduler.now

    def ask(self, operation: Operation) -> None:
        """Submit an operator's operation through a random running broker."""
        self.operations += 1
        running = [broker for broker in self.brokers.values() if broker.running and not broker.host.stopped]
        if running:
            self.world.random.choice(running).request(operation, lambda _: None)

    def force(self) -> None:
        """Force the election of the most complete replica wherever all candidates have lost data."""
        for where, partition in self.checks.partitions.items():
            history = self.checks.histories[where]
            gone = not (partition.leader or partition.elr or partition.last_known)
            if not gone or len(history.losers) < history.copies:
                continue
            ends = {name: self.brokers[name].logs[where] for name in partition.replicas}
            best = most_complete_replica(
                {name: (log.last_epoch, log.next_offset) for name, log in ends.items()}
            )
            self.ask(
                ChangeLeadersOperation((LeaderChange(*where, partition.epoch, best, ElectionMode.FORCED),))
            )

    def create(self) -> None:
        """Create another stream."""
        random = self.world.random
        if len(self.checks.truth.streams) >= 3:
            return
        self._streams += 1
        names = sorted(self.brokers)
        factor = random.randint(1, len(names))
        placed = place(
            1, factor, [BrokerLoad(name, 0, 0) for name in random.sample(names, factor)], Topology()
        )
        self.ask(self._creation(placed, DurabilitySettings(random.choice((1, 2)), False, False)))

    def delete(self) -> None:
        """Delete a stream without publishers."""
        names = [name for name in self.checks.truth.streams if name != "s1"]
        if names:
            stream = self.checks.truth.streams[self.world.random.choice(names)]
            self.ask(DeleteStreamOperation(stream.name, stream.stream_id))

    def join(self) -> None:
        """Add a consumer to the group."""
        self._members += 1
        streams = tuple(sorted(self.checks.truth.streams))
        coordinator = self.world.random.choice(sorted(self.brokers))
        self.ask(JoinGroupOperation("g", f"c{self._members}", streams, coordinator))

    def part(self) -> None:
        """Remove a consumer from the group."""
        group = self.checks.truth.groups.get("g")
        if group is not None and group.members:
            member = group.members[self.world.random.choice(sorted(group.members))]
            self.ask(LeaveGroupOperation("g", member.consumer_id, member.joined))


def _leads(broker: SimulatedBroker, where: PartitionKey) -> bool:
    """Whether a broker believes it leads a partition."""
    replica = broker.replicas.get(where)
    return replica is not None and isinstance(replica.role, LeaderStateMachine) and not replica.role.retired
