"""Scripted sequences of faults, for bugs that appear only with a specific order and timing.

Random injection almost never produces three specific faults in a row. This module therefore replays known
failures of the original Go server and of other systems. Labels such as W-R01 refer to the list of failures in
tests/core/replication/test_replication_scenarios.py. The details are random: which broker, for how long, and
how much is published meanwhile.

A scenario is a generator that acts through a `ScenarioContext` and yields what it waits for: a number of
milliseconds, a condition, or the name of a replica event. If the wait times out, the scenario is abandoned,
because the cluster has changed too much by then.

Invariants: one scenario runs at a time. However it ends, all links are repaired afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeAlias

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.replica_operations import ChangeLeadersOperation, LeaderChange
from liftbridge.core.replication.follower import FollowerStateMachine
from liftbridge.sim.cluster.broker import SimulatedBroker
from liftbridge.sim.cluster.clients import SimulatedProducer
from liftbridge.sim.cluster.cluster import SimulatedCluster
from liftbridge.sim.scheduler import MILLISECOND
from liftbridge.sim.world import SimulatedWorld

Step: TypeAlias = "int | str | Callable[[], bool]"
Scenario: TypeAlias = Generator[Step, None, None]

_TIMEOUT = 1500 * MILLISECOND
_POLL_INTERVAL = 3 * MILLISECOND


class ScenarioContext:
    """The queries and actions that a fault scenario can use on one partition and its brokers."""

    def __init__(
        self, cluster: SimulatedCluster, producers: Sequence[SimulatedProducer], where: PartitionKey
    ) -> None:
        self.where = where
        self.random = cluster.world.random
        self.network = cluster.world.network
        self._producers = producers
        self._cluster = cluster

    # -- lookups

    def leader_and_followers(self, least: int = 1) -> tuple[SimulatedBroker, list[SimulatedBroker]] | None:
        """Return the leader and its in-sync followers in random order; None if there are too few."""
        partition = self._cluster.checks.partitions[self.where]
        leader = self._cluster.brokers.get(partition.leader)
        if leader is None or not self.leads(leader):
            return None
        followers = [self._cluster.brokers[name] for name in partition.isr if name != partition.leader]
        self.random.shuffle(followers)
        return (leader, followers) if len(followers) >= least else None

    def leads(self, broker: SimulatedBroker) -> bool:
        """Whether the metadata names a broker as the leader, and the broker has taken that role."""
        led = self._cluster.checks.partitions[self.where].leader == broker.name
        return led and self.acts(broker)

    def acts(self, broker: SimulatedBroker) -> bool:
        """Whether a broker believes it is the leader."""
        return broker in self._cluster.leaders(self.where)

    def follows(self, broker: SimulatedBroker) -> bool:
        """Whether a broker currently acts as a follower."""
        replica = broker.replicas.get(self.where)
        return replica is not None and isinstance(replica.role, FollowerStateMachine)

    def in_sync(self, broker: SimulatedBroker) -> bool:
        """Whether a broker is in the ISR of the metadata."""
        return broker.name in self._cluster.checks.partitions[self.where].isr

    def controller(self) -> SimulatedBroker | None:
        return next((each for each in self.others() if each.controller.control is not None), None)

    def others(self, *brokers: SimulatedBroker) -> list[SimulatedBroker]:
        """Return all brokers except these."""
        return [each for each in self._cluster.brokers.values() if each not in brokers]

    # -- the network

    def unlink(self, one: SimulatedBroker, *others: SimulatedBroker) -> None:
        """Block replication messages between one broker and others."""
        for other in others:
            pair = one.host.number, other.host.number
            self._cluster.unlinked |= {pair, pair[::-1]}

    def link(self, one: SimulatedBroker, *others: SimulatedBroker) -> None:
        """Unblock replication messages between one broker and others."""
        for other in others:
            pair = one.host.number, other.host.number
            self._cluster.unlinked -= {pair, pair[::-1]}

    def isolate(self, *brokers: SimulatedBroker) -> None:
        """Disconnect brokers from all others. Clients can still reach them."""
        inside = [broker.host.number for broker in brokers]
        outside = [broker.host.number for broker in self.others(*brokers)]
        self.network.separate(inside, outside)

    def block_incoming(self, broker: SimulatedBroker) -> None:
        """Block all messages to a broker."""
        self.network.cut([each.host.number for each in self.others(broker)], [broker.host.number])

    def slow(self, source: SimulatedBroker, target: SimulatedBroker, milliseconds: int) -> None:
        """Delay messages that are sent from now on."""
        self.network.slow(source.host.number, target.host.number, milliseconds * MILLISECOND)

    @contextmanager
    def conditions(self, **changes: Any) -> Iterator[None]:
        """Override fields of `NetworkConditions` for the duration of the block."""
        before = self.network.conditions
        self.network.conditions = replace(before, **changes)
        try:
            yield
        finally:
            self.network.conditions = before

    def mend(self) -> None:
        """Connect all brokers."""
        self.network.heal()
        self._cluster.unlinked.clear()

    # -- requests

    def publish(self, policy: str = "") -> None:
        """Make each producer publish a few messages and read its cursor. An empty `policy` means random."""
        for producer in self._producers:
            for _ in range(self.random.randint(1, 3)):
                producer.publish(policy or self.random.choice(("all", "all", "leader")))
            producer.ask()

    def named(self, broker: SimulatedBroker) -> Scenario:
        """Make a broker the leader in the metadata."""
        while (partition := self._cluster.checks.partitions[self.where]).leader != broker.name:
            change = LeaderChange(*self.where, partition.epoch, broker.name)
            controller = self.controller()
            # Without a leader, the controller compares the logs and chooses one itself.
            if controller is not None and partition.leader:
                controller.request(ChangeLeadersOperation((change,)), lambda _: None)
            yield self.random.choice((5, 30))

    def moved(self, broker: SimulatedBroker) -> Scenario:
        """Make a broker the leader, and wait until it has taken that role."""
        while not self.leads(broker):
            yield from self.named(broker)
            yield self.random.choice((5, 30))

    def behind(self, leader: SimulatedBroker, follower: SimulatedBroker) -> Scenario:
        """Let a follower fall behind and leave the ISR."""
        self.unlink(leader, follower)
        self.publish()
        yield lambda: not self.in_sync(follower)
        self.publish()
        yield 10

    def crash_and_restart(self, broker: SimulatedBroker) -> None:
        """Crash a broker, by a power loss if the profile permits that, and restart it at once."""
        broker.host.crash(power=self._cluster.hooks.power)
        self._cluster.start(broker)


def alone(context: ScenarioContext) -> Scenario:
    """Shrink the ISR to the leader alone, then cut the leader off from the other brokers.

    Sometimes the follower that lags most stays connected to the leader.
    """
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, followers = leader_and_followers
    for follower in followers:
        yield from context.behind(leader, follower)
    inside = [leader]
    # Isolate two brokers only if the remaining ones are still a majority, and so can elect a new leader.
    if len(context.others()) > 4 and context.random.random() < 0.8:
        inside.append(followers[0])
        context.link(leader, followers[0])
    context.isolate(*inside)
    for _ in range(20):
        yield 100
        context.publish()


def overtaken(context: ScenarioContext) -> Scenario:
    """Elect two leaders in succession, each with its own uncommitted tail (W-R01, W-R02, W-R08)."""
    leader_and_followers = context.leader_and_followers(2)
    if leader_and_followers is None:
        return
    _, (first, second, *_) = leader_and_followers
    context.unlink(first, *context.others(first))
    context.publish("leader")
    yield context.random.choice((5, 20))
    yield from context.moved(first)
    context.isolate(first)
    context.publish("leader")
    yield context.random.choice((3, 20))
    yield from context.moved(second)
    context.publish()
    yield context.random.choice((5, 50))
    context.mend()
    for _ in range(4):
        yield context.random.choice((5, 30))
        context.network.replay(30)
        context.publish()


def unseen(context: ScenarioContext) -> Scenario:
    """Replace a leader without letting it find out, so that its responses are outdated."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, (successor, *_) = leader_and_followers
    context.block_incoming(leader)
    yield from context.moved(successor)
    for _ in range(20):
        context.publish("all")
        yield 20


def repeated_metadata(context: ScenarioContext) -> Scenario:
    """Make a deposed leader truncate its log, then replay old metadata to it, maybe after a restart."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, (successor, *_) = leader_and_followers
    context.unlink(leader, *context.others(leader))
    context.publish("leader")
    yield context.random.choice((3, 20))
    yield from context.moved(successor)
    context.mend()
    yield "cut"
    context.publish("all")
    yield context.random.choice((20, 50))
    if context.random.random() < 0.6:
        context.crash_and_restart(leader)
        yield lambda: context.follows(leader)
    for _ in range(4):
        context.network.replay(100, leader.host.number)
        context.publish("all")
        yield 20


def orphaned(context: ScenarioContext) -> Scenario:
    """Kill a leader right after a commit that its followers have not learned of (KIP-207)."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, (left, *others) = leader_and_followers
    for other in others:
        context.unlink(left, other)
        yield from context.behind(leader, other)
    context.publish("all")
    yield "commit"
    yield 0
    leader.host.kill()
    yield lambda: context.leads(left)
    for _ in range(15):
        context.publish()
        yield 20


def clogged(context: ScenarioContext) -> Scenario:
    """Block a leader's outgoing messages, and delay those from its followers more and more (W-R19)."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, followers = leader_and_followers
    context.isolate(leader)
    numbers = [follower.host.number for follower in followers]
    context.network.mend(numbers, [leader.host.number])
    for step in range(20):
        for follower in followers:
            context.slow(follower, leader, 100 * step)
        context.publish("leader")
        yield 100


def to_and_fro(context: ScenarioContext) -> Scenario:
    """Move the leadership away from a broker and back, while that broker misses the metadata updates.

    Its followers then know a newer leader epoch than it does. It learns that it was deposed only from the
    response to an ISR proposal.
    """
    for _ in range(4):  # retry, since the metadata usually reaches the leader before that response
        leader_and_followers = context.leader_and_followers(2)
        controller = context.controller()
        if leader_and_followers is None or controller is None:
            return
        leader, (successor, other, *_) = leader_and_followers
        if controller is leader:  # a broker cannot be disconnected from itself
            yield from context.moved(successor)
        else:
            yield from _to_and_fro(context, controller, leader, successor, other)
            if not context.follows(leader):
                return
            context.mend()
            yield partial(context.leads, leader)


def _to_and_fro(
    context: ScenarioContext,
    controller: SimulatedBroker,
    leader: SimulatedBroker,
    successor: SimulatedBroker,
    other: SimulatedBroker,
) -> Scenario:
    context.unlink(leader, other)
    yield "propose"
    yield from context.named(successor)
    yield lambda: not context.acts(leader)
    context.network.cut([controller.host.number], [leader.host.number])
    context.link(leader, other)
    yield from context.named(leader)
    yield context.random.choice((20, 80))


def shorter(context: ScenarioContext) -> Scenario:
    """Crash a replica under load and restart it at once, with a shorter log (W-R03, W-R04)."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, followers = leader_and_followers
    for _ in range(3):
        context.publish()
        yield context.random.choice((2, 10))
        context.crash_and_restart(context.random.choice((leader, followers[0], followers[0])))
        yield context.random.choice((30, 300))


def dark(context: ScenarioContext) -> Scenario:
    """Crash and restart all in-sync replicas under load. One reports its log end to the controller late."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, followers = leader_and_followers
    late = context.random.choice(followers)
    for other in context.others(late):
        context.slow(late, other, 100)
    context.publish()
    yield context.random.choice((2, 10))
    for broker in (leader, *followers):
        context.crash_and_restart(broker)
    for _ in range(10):
        yield 100
        context.publish()


def surrendered(context: ScenarioContext) -> Scenario:
    """Make the only in-sync replica leave the ISR, as on a full disk, while its broker keeps running."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, followers = leader_and_followers
    for follower in followers:
        yield from context.behind(leader, follower)
    leader.withdraw(context.where)
    yield lambda: not context.leads(leader)
    context.mend()
    yield lambda: context.leads(leader)


def admitted_twice(context: ScenarioContext) -> Scenario:
    """Deliver a leader's proposal to extend the ISR twice, so that the controller refuses the duplicate.

    The leader receives only that refusal, although the follower was added. Replication to that follower is
    then delayed.
    """
    leader_and_followers = context.leader_and_followers()
    controller = context.controller()
    if leader_and_followers is None or controller is None or controller is leader_and_followers[0]:
        return
    leader, (follower, *_) = leader_and_followers
    yield from context.behind(leader, follower)
    context.link(leader, follower)
    yield "propose"
    with context.conditions(double=1.0, hold=0.5, hold_from=30 * MILLISECOND, hold_to=40 * MILLISECOND):
        yield 0
    context.slow(leader, follower, 150)
    context.network.cut([controller.host.number], [leader.host.number])
    for step in range(8):
        if step == 3:
            context.network.mend([controller.host.number], [leader.host.number])
        context.publish()
        yield 8


def admitted_late(context: ScenarioContext) -> Scenario:
    """Delay a proposal to extend the ISR until it is obsolete.

    When the proposal arrives, the follower that it adds is disconnected from the leader. Either the follower
    has restarted with a shorter log (KIP-903), or the leader has stopped waiting for it and committed without
    it.
    """
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, (follower, *_) = leader_and_followers
    yield from context.behind(leader, follower)
    context.link(leader, follower)
    yield "propose"
    anew = context.random.random() < 0.5
    least, most = (300, 440) if anew else (600, 900)
    with context.conditions(hold=1.0, hold_from=least * MILLISECOND, hold_to=most * MILLISECOND):
        yield 1
    if anew:
        context.crash_and_restart(follower)
    context.unlink(leader, follower)
    for _ in range(most // 80):
        context.publish()
        yield 100


def admitted_unnoticed(context: ScenarioContext) -> Scenario:
    """Disconnect or kill a leader right after it has proposed to extend the ISR (W-R09)."""
    leader_and_followers = context.leader_and_followers()
    if leader_and_followers is None:
        return
    leader, (follower, *_) = leader_and_followers
    yield from context.behind(leader, follower)
    context.link(leader, follower)
    yield "propose"
    yield context.random.choice((1, 2, 3))
    if context.random.random() < 0.5:
        context.block_incoming(leader)
    else:
        yield lambda: context.in_sync(follower)
        leader.host.kill()
    for _ in range(8):
        context.publish()
        yield 100


SCENARIOS: Final[Mapping[str, Callable[[ScenarioContext], Scenario]]] = {
    scenario.__name__: scenario
    for scenario in (
        alone,
        overtaken,
        unseen,
        repeated_metadata,
        orphaned,
        clogged,
        to_and_fro,
        shorter,
        dark,
        surrendered,
        admitted_twice,
        admitted_late,
        admitted_unnoticed,
    )
}
"""All scenarios by name."""


class ScenarioRunner:
    """Runs fault scenarios, one at a time."""

    def __init__(
        self, world: SimulatedWorld, cluster: SimulatedCluster, producers: Sequence[SimulatedProducer]
    ) -> None:
        self._world = world
        self._cluster = cluster
        self._producers = producers
        self._scenario: Scenario | None = None
        self._context: ScenarioContext | None = None
        self._steps = 0
        self._moment = ""

    @property
    def busy(self) -> bool:
        """Whether a scenario is running."""
        return self._scenario is not None

    def play(self, name: str) -> None:
        """Start a scenario on a random partition that has producers."""
        assert self._scenario is None, name
        wheres = [where for where in self._cluster.checks.partitions if where[0].int == 1]
        self._context = ScenarioContext(self._cluster, self._producers, self._world.random.choice(wheres))
        self._context.mend()
        self._scenario = SCENARIOS[name](self._context)
        self._advance(self._scenario, self._steps)

    def end(self) -> None:
        """Abort the current scenario, if any, and repair all links."""
        scenario = self._scenario
        self._scenario = None
        self._moment = ""
        if scenario is not None and self._context is not None:
            scenario.close()
            self._context.mend()
            self._world.log_event("played")

    def happened(self, what: str, where: PartitionKey) -> None:
        """Continue the current scenario if it is waiting for this replica event."""
        scenario = self._scenario
        context = self._context
        if scenario is not None and context is not None and what == self._moment and where == context.where:
            self._advance(scenario, self._steps)

    def _advance(self, scenario: Scenario, steps: int) -> None:
        """Run the scenario's next step, unless this callback was scheduled for an earlier step."""
        if scenario is not self._scenario or steps != self._steps:
            return
        self._steps += 1
        self._moment = ""
        step = next(scenario, None)
        scheduler = self._world.scheduler
        if step is None:
            self.end()
        elif isinstance(step, int):
            scheduler.after(step * MILLISECOND, self._advance, scenario, self._steps)
        elif isinstance(step, str):
            self._moment = step
            scheduler.after(_TIMEOUT, self._give_up, scenario, self._steps)
        else:
            self._poll(scenario, step, scheduler.now + _TIMEOUT)

    def _give_up(self, scenario: Scenario, steps: int) -> None:
        if scenario is self._scenario and steps == self._steps:
            self.end()

    def _poll(self, scenario: Scenario, condition: Callable[[], bool], until: int) -> None:
        if scenario is not self._scenario:
            return
        if condition():
            self._advance(scenario, self._steps)
        elif self._world.scheduler.now >= until:
            self.end()
        else:
            self._world.scheduler.after(_POLL_INTERVAL, self._poll, scenario, condition, until)
