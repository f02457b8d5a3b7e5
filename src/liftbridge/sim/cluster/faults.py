"""The faults of a simulated cluster.

Many faults choose their target: the leader of a partition, the controller, the last in-sync replica, or the
moment right after an ack, an ISR proposal, or the first batch of an epoch.

Invariant: disks never lose more than the guarantees of the streams permit. A disk is wiped only while other
replicas have every committed record.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.replica_operations import (
    ChangeLeadersOperation,
    LeaderChange,
    ReassignPartitionsOperation,
    ReplicaReassignment,
)
from liftbridge.sim.cluster.broker import SimulatedBroker
from liftbridge.sim.cluster.clients import SimulatedProducer
from liftbridge.sim.cluster.cluster import SimulatedCluster
from liftbridge.sim.cluster.scenarios import SCENARIOS, ScenarioRunner
from liftbridge.sim.faults import FaultScheduler
from liftbridge.sim.raft.host import RaftHost
from liftbridge.sim.scheduler import MILLISECOND
from liftbridge.sim.world import SimulatedWorld

_NETWORK = (
    "isolate_leader", "isolate_controller", "isolate_one", "isolate_half", "one_way", "bridge", "weather",
    "replay", "hold", "slow_link", "cut_link", "cut_link", "cut_from_controller", "leader_and_friend",
    "stop_leader", "stop_controller", "stop_one", "skew", "burst", "burst_at_old_leader", "mend", "go_on",
    *SCENARIOS,
)  # fmt: skip
_CRASHES = (
    "kill_leader", "kill_leader", "kill_controller", "kill_one", "kill_follower", "kill_in_turn", "kill_all",
    "kill_fused", "kill_after", "kill_both", "kill_the_last_in_sync", "start", "start_all",
)  # fmt: skip
_POWER = (
    "power_leader", "power_leader", "power_one", "power_all", "power_in_turn", "power_after",
    "power_followers", "slow_disk", "fast_disk", "full_disk", "power_fused",
)  # fmt: skip
_LEADERS = (
    "leave_one", "leave_leader", "transfer", "transfer", "withdraw", "hand_over", "campaign", "retain",
    "leave_in_turn",
)  # fmt: skip
_DISKS = ("wipe", "wipe", "wipe_follower", "flip", "flip")
_METADATA = ("reassign", "reassign", "create", "delete", "join", "part")
PROFILES: Final[dict[str, tuple[str, ...]]] = {
    "network": _NETWORK,
    "crashes": (*_NETWORK, *_CRASHES),
    "power": (*_NETWORK, *_CRASHES, *_POWER),
    "leaders": (*_NETWORK, *_CRASHES, *_LEADERS),
    "disks": (*_NETWORK, *_CRASHES, *_POWER, *_DISKS, "retain"),
    "metadata": (*_NETWORK, *_CRASHES, *_LEADERS, *_METADATA),
    "plots": tuple(SCENARIOS),
    "failover": (),
    "everything": (*_NETWORK, *_CRASHES, *_POWER, *_LEADERS, *_DISKS, *_METADATA),
}
"""The faults of each profile. Each name refers to a scenario or to `ClusterFaultInjector._<name>`."""
_OTHERS = [name for name in PROFILES if name != "plots"]
ROTATION: Final = tuple(name for at in range(0, len(_OTHERS), 2) for name in (*_OTHERS[at : at + 2], "plots"))
"""The order in which consecutive seeds use the profiles.

Every third seed uses `plots`, the scripted scenarios, because one run has time for only a few of them.
"""

_REPLICA_EVENTS = ("ack", "commit", "propose", "lead", "cut")


class ClusterFaultInjector(FaultScheduler[SimulatedBroker]):
    """Injects the faults of one run into a simulated cluster."""

    SHARES = (0.1, 0.2, 0.4, 0.8)
    MEAN_INTERVALS_MS = (60, 150, 300, 500)
    LOSS_RATES = (0.0, 0.0, 0.01, 0.05, 0.2)
    DUPLICATION_RATES = (0.0, 0.0, 0.05, 0.2)
    HOLD_RATES = (0.0, 0.0, 0.01, 0.05)
    HOLD_RATE_AFTER_BURST = 0.01
    MAX_LINK_DELAY = 200 * MILLISECOND

    def __init__(
        self,
        world: SimulatedWorld,
        cluster: SimulatedCluster,
        producers: Sequence[SimulatedProducer],
        profile: str,
    ) -> None:
        super().__init__(world, list(cluster.brokers.values()), PROFILES[profile])
        self._cluster = cluster
        self._producers = producers
        self._scenarios = ScenarioRunner(world, cluster, producers)
        # Pending crashes: (the event that triggers the crash, whether it is a power loss).
        self._crash_triggers: list[tuple[str, bool]] = []
        cluster.happened = self._happened
        random = self._random
        if self.active and (profile != "plots" or random.random() < 0.3):
            self._weather()
        if self.active:
            # Scripted scenarios start later, because they need an elected controller.
            self._later((300 if profile == "plots" else 100) * MILLISECOND, self._inject_next)
            # Any profile with faults may also include one silent truncation of a log.
            loss = random.choice((None, self._shorten, self._shorten_one_of_all))
            if loss is not None:
                self._later(self._random_below(1500 * MILLISECOND), self._lose, loss)
        if "transfer" in PROFILES[profile] and Random(f"operator {world.seed}").random() < 0.25:
            self._force_elections()

    @property
    def busy(self) -> bool:
        return self._scenarios.busy

    def _inject(self, name: str) -> None:
        if name in SCENARIOS:
            self._scenarios.play(name)
        else:
            super()._inject(name)

    def heal(self) -> None:
        self._crash_triggers.clear()
        self._scenarios.end()
        for broker in self._nodes:
            for disk in broker.disks:
                disk.full = False
                disk.crash_after(-1)
        super().heal()

    def _lose(self, loss: Callable[[], bool]) -> None:
        """Inject the data loss `loss`, postponing it until other brokers have every committed record."""
        if self._scenarios.busy or not loss():
            self._later(20 * MILLISECOND, self._lose, loss)

    # ---- targets ----

    def _host(self, node: SimulatedBroker) -> RaftHost:
        return node.host

    def _is_up(self, node: SimulatedBroker) -> bool:
        return node.running

    def _resume(self, node: SimulatedBroker) -> None:
        node.resume()

    def _restart(self, node: SimulatedBroker) -> None:
        self._cluster.start(node)

    def _where(self) -> PartitionKey:
        return self._random.choice(sorted(self._cluster.checks.partitions))

    def _leader(self) -> SimulatedBroker | None:
        leaders = self._cluster.leaders(self._where())
        return leaders[-1] if leaders else self._one()

    def _controller(self) -> SimulatedBroker | None:
        controllers = [broker for broker in self._nodes if broker.controller.control is not None]
        return self._random.choice(controllers) if controllers else self._one()

    def _follower(self) -> SimulatedBroker | None:
        where = self._where()
        partition = self._cluster.checks.partitions[where]
        names = [name for name in partition.replicas if name != partition.leader]
        return self._cluster.brokers[self._random.choice(names)] if names else None

    def _restart_later(self, node: SimulatedBroker) -> None:
        most = self._random.choice((50, 500, 1500)) * MILLISECOND
        self._later(self._random_below(most), self._cluster.start, node)

    # ---- network ----

    def _isolate(self, node: SimulatedBroker | None) -> None:
        if node is None:
            return
        if self._random.random() < 0.5:
            self._world.network.isolate([node.host.number])
        else:
            self._cut_from_brokers(node)
        if self._random.random() < 0.7:
            self._later(self._random_below(1200 * MILLISECOND), self._reconnect, node.host.number)

    def _cut_from_brokers(self, broker: SimulatedBroker) -> None:
        """Disconnect a broker from the other brokers, but not from the clients."""
        self._world.network.separate([broker.host.number], self._host_numbers())

    def _isolate_controller(self) -> None:
        self._isolate(self._controller())

    def _cut_between(self, one: SimulatedBroker | None, other: SimulatedBroker | None) -> None:
        if one is None or other is None or one is other:
            return
        a = one.host.number
        b = other.host.number
        ways = self._random.choice((((a, b),), ((b, a),), ((a, b), (b, a))))
        for source, target in ways:
            self._world.network.cut([source], [target])

        def mend() -> None:
            for source, target in ways:
                self._world.network.mend([source], [target])

        if self._random.random() < 0.7:
            self._later(self._random_below(1000 * MILLISECOND), mend)

    def _cut_link(self) -> None:
        """Disconnect a follower and its leader, sometimes only for replication messages."""
        leader = self._leader()
        follower = self._follower()
        if self._random.random() < 0.5:
            self._cut_between(leader, follower)
        elif leader is not None and follower is not None:
            one = leader.host.number
            other = follower.host.number
            pairs = {(one, other), (other, one)}
            self._cluster.unlinked |= pairs
            self._later(
                self._random_below(1000 * MILLISECOND), self._cluster.unlinked.difference_update, pairs
            )

    def _cut_from_controller(self) -> None:
        self._cut_between(self._controller(), self._leader())

    def _leader_and_friend(self) -> None:
        """Disconnect a leader and one follower from all others."""
        leader = self._leader()
        friend = self._follower()
        if leader is not None and friend is not None:
            inside = [leader.host.number, friend.host.number]
            self._world.network.isolate(inside)
            self._later(self._random_below(1200 * MILLISECOND), self._mend)

    def _mend(self) -> None:
        super()._mend()
        self._cluster.unlinked.clear()

    # ---- time ----

    def _skew(self) -> None:
        """Change the rate of a clock, within the drift that leases and sessions tolerate."""
        broker = self._one()
        if broker is not None:
            broker.host.clock.set_rate(self._random.uniform(0.85, 1.15))
            self._random.random()  # unused, but keeps the runs of known seeds unchanged

    def _stop(self, broker: SimulatedBroker | None) -> None:
        if broker is not None:
            broker.host.stop()
            self._later(self._random_below(1500 * MILLISECOND), broker.resume)

    def _stop_leader(self) -> None:
        self._stop(self._leader())

    def _stop_controller(self) -> None:
        self._stop(self._controller())

    def _stop_one(self) -> None:
        self._stop(self._one())

    # ---- clients ----

    def _burst(self) -> None:
        for producer in self._producers:
            for _ in range(self._random.randint(1, 6)):
                producer.publish(self._random.choice(producer.policies), self._random.choice((1, 3)))
            producer.ask()

    def _burst_at_old_leader(self) -> None:
        """Disconnect a leader from all brokers, while clients continue to publish to it."""
        leader = self._leader()
        if leader is not None:
            self._cut_from_brokers(leader)
            for delay in (0, 50, 300, 700):
                self._later(delay * MILLISECOND, self._burst)
            self._later(self._random_below(1500 * MILLISECOND), self._reconnect, leader.host.number)

    # ---- crashes ----

    def _kill_controller(self) -> None:
        self._crash(self._controller(), power=False)

    def _kill_follower(self) -> None:
        self._crash(self._follower(), power=False)

    def _kill_both(self) -> None:
        """Kill a leader, and then its successor."""
        self._crash(self._leader(), power=False)
        self._crash_triggers.append(("lead", False))

    def _kill_the_last_in_sync(self) -> None:
        """Kill the in-sync replicas one after the other, until none is left."""
        partition = self._cluster.checks.partitions[self._where()]
        at = 0
        for name in partition.isr:
            at += self._random_below(900 * MILLISECOND)
            power = "power_one" in self.active and self._random.random() < 0.5
            self._later(at, self._crash, self._cluster.brokers[name], power)

    def _crash_in_turn(self, *, power: bool) -> None:
        brokers = list(self._nodes)
        self._random.shuffle(brokers)
        at = 0
        for broker in brokers:
            at += self._random_below(400 * MILLISECOND)
            self._later(at, self._crash, broker, power)

    def _kill_fused(self) -> None:
        """Kill a process in the middle of its next write."""
        broker = self._leader_or_one()
        if broker is not None:
            self._random.choice([broker.host.disk, *broker.disks]).crash_after(self._random.randint(0, 6))

    def _kill_after(self) -> None:
        """Kill the next broker that reports a randomly chosen event, right after the event."""
        self._crash_triggers.append((self._random.choice(_REPLICA_EVENTS), False))

    def _happened(self, what: str, broker: SimulatedBroker, where: PartitionKey) -> None:
        self._scenarios.happened(what, where)
        for number, (moment, power) in enumerate(self._crash_triggers):
            if moment == what:
                del self._crash_triggers[number]
                self._later(self._random_below(3 * MILLISECOND), self._crash, broker, power)
                return

    # ---- power and disks ----

    def _power_followers(self) -> None:
        """Cut the power of all followers right after a burst of messages."""
        self._burst()
        where = self._where()
        leaders = self._cluster.leaders(where)
        for name in self._cluster.checks.partitions[where].replicas:
            broker = self._cluster.brokers[name]
            if broker not in leaders:
                self._later(self._random_below(30 * MILLISECOND), self._crash, broker, True)

    def _power_after(self) -> None:
        self._crash_triggers.append((self._random.choice(_REPLICA_EVENTS), True))

    def _fast_disk(self) -> None:
        for broker in self._nodes:
            broker.host.disk.speed.slow = 0.0
            for disk in broker.disks:
                disk.full = False

    def _full_disk(self) -> None:
        broker = self._leader_or_one()
        if broker is not None:
            for disk in broker.disks:
                disk.full = True
            self._later(self._random_below(800 * MILLISECOND), self._room, broker)

    def _room(self, broker: SimulatedBroker) -> None:
        for disk in broker.disks:
            disk.full = False

    def _wipe(self) -> None:
        self._wipe_if_safe(self._one())

    def _wipe_follower(self) -> None:
        self._wipe_if_safe(self._follower())

    def _wipe_if_safe(self, broker: SimulatedBroker | None) -> None:
        if broker is not None and self._cluster.may_lose(broker):
            broker.wipe()
            self._restart_later(broker)

    def _flip(self) -> None:
        """Corrupt a synced batch, which the next start detects."""
        broker = self._one()
        if broker is not None and broker.logs and self._cluster.may_lose(broker):
            broker.damage(self._random.choice(sorted(broker.logs)))
            self._restart_later(broker)

    def _shorten(self) -> bool:
        """Silently truncate a log while its server is down. Returns False if that is impossible."""
        broker = self._one()
        if broker is None or not broker.logs or not self._cluster.may_lose(broker):
            return False
        if broker.shorten(self._random.choice(sorted(broker.logs))):
            self._restart_later(broker)
            return True
        return False

    def _shorten_one_of_all(self) -> bool:
        """Stop all servers, silently truncate a log of one of them, and start all together."""
        broker = self._leader_or_one()
        if broker is None or not broker.logs or not self._cluster.may_lose(broker):
            return False
        for each in self._nodes:
            each.host.kill()
        lost = broker.shorten(self._random.choice(sorted(broker.logs)))
        for each in self._nodes:
            self._later(self._random_below(200 * MILLISECOND), self._cluster.start, each)
        return lost

    # ---- leaders ----

    def _leave(self, broker: SimulatedBroker | None) -> None:
        if broker is not None:
            broker.leave()

    def _leave_one(self) -> None:
        self._leave(self._one())

    def _leave_leader(self) -> None:
        self._leave(self._leader())

    def _leave_in_turn(self) -> None:
        """Shut down all brokers gracefully, in quick succession."""
        at = 0
        for broker in self._nodes:
            self._later(at, broker.leave)
            at += self._random_below(1200 * MILLISECOND)

    def _transfer(self) -> None:
        """Request a random replica as the leader, whether or not it is eligible."""
        where = self._where()
        partition = self._cluster.checks.partitions[where]
        change = LeaderChange(*where, partition.epoch, self._random.choice(partition.replicas))
        if partition.leader:  # for a leaderless partition, only the controller may choose the leader
            self._cluster.ask(ChangeLeadersOperation((change,)))

    def _force_elections(self) -> None:
        """Act as an impatient operator, who forces an unclean election whenever a partition is offline."""
        self._later(100 * MILLISECOND, self._force_elections)
        checks = self._cluster.checks
        for where, partition in checks.partitions.items():
            history = checks.histories[where]
            if partition.leader or history.guarantees.unclean_election:
                continue
            for broker in self._nodes:
                if broker.controller.control is not None and not broker.host.stopped:
                    history.forced = True
                    broker.controller.control.force_elections([where], broker.now)

    def _withdraw(self) -> None:
        """Make a leader's broker withdraw one of its replicas from the ISR, although its log is intact."""
        broker = self._leader()
        if broker is not None and broker.replicas:
            broker.withdraw(self._random.choice(sorted(broker.replicas)))

    def _hand_over(self) -> None:
        """Transfer the Raft leadership."""
        for broker in self._nodes:
            core = broker.host.core
            if core is not None and core.is_leader and not broker.host.stopped:
                core.transfer(self._random.choice(sorted(core.members.all)))
                broker.host.work()

    def _campaign(self) -> None:
        broker = self._one()
        if broker is not None:
            broker.host.expire_election_timeout()

    def _retain(self) -> None:
        """Apply retention on one broker only, so that replicas start at different offsets."""
        broker = self._one()
        if broker is not None and broker.replicas:
            replica = broker.replicas[self._random.choice(sorted(broker.replicas))]
            if replica.role is not None:
                offset = int(replica.role.high_watermark * self._random.random())
                broker.later(0, replica.retain, offset)

    # ---- metadata ----

    def _reassign(self) -> None:
        where = self._where()
        partition = self._cluster.checks.partitions[where]
        names = sorted(self._cluster.brokers)
        count = max(1, min(len(names), len(partition.replicas) + self._random.choice((-1, 0, 0, 1))))
        replicas = tuple(self._random.sample(names, count))
        self._cluster.ask(
            ReassignPartitionsOperation((ReplicaReassignment(*where, partition.epoch, replicas),))
        )

    def _create(self) -> None:
        self._cluster.create()

    def _delete(self) -> None:
        self._cluster.delete()

    def _join(self) -> None:
        self._cluster.join()

    def _part(self) -> None:
        self._cluster.part()
