"""Scenarios of several faults, which do harm only in a certain order and at certain moments.

A random fault (`cluster_faults`) hardly ever happens three times in the right order. So this module plays
known failures of the original server (W-R.., in docs/internals/replication.md) and of other systems. The
details are
random: which broker, for how long, and how much is published meanwhile.

A scenario is a generator on a `Stage`. It acts, and yields what it waits for: a number of milliseconds, a
condition, or an event of a broker (`Broker.report`). If that does not happen in time, the scenario ends,
because the cluster has changed too much by then.

Invariants: one scenario runs at a time. However it ends, all links are repaired afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.replica_operations import ChangeLeaders, LeaderChange
from liftbridge.core.replication.follower import Follower
from liftbridge.sim.world import MILLISECOND, World

if TYPE_CHECKING:
    from liftbridge.sim.cluster.broker import Broker
    from liftbridge.sim.cluster.cluster import SimulatedCluster
    from liftbridge.sim.cluster.replica import Replica

Step: TypeAlias = "int | str | Callable[[], bool]"
Plot: TypeAlias = Generator[Step, None, None]

_TIMEOUT = 1500 * MILLISECOND
_LOOKS = 3 * MILLISECOND


class Stage:
    """A partition with its brokers, and the actions of a plot.

    Attributes:
        where: the partition.
        random, network: of the world.
    """

    def __init__(self, world: World, cluster: SimulatedCluster, where: PartitionKey) -> None:
        self.where = where
        self.random = world.random
        self.network = world.network
        self._world = world
        self._cluster = cluster

    # -- lookups

    def cast(self, least: int = 1) -> tuple[Broker, list[Broker]] | None:
        """Return the leader and its in-sync followers in random order; None if there are too few."""
        partition = self._cluster.checks.partitions[self.where]
        leader = self._cluster.brokers.get(partition.leader)
        if leader is None or not self.leads(leader):
            return None
        followers = [self._cluster.brokers[name] for name in partition.isr if name != partition.leader]
        self.random.shuffle(followers)
        return (leader, followers) if len(followers) >= least else None

    def leads(self, broker: Broker) -> bool:
        """Whether a broker is the leader and knows it."""
        led = self._cluster.checks.partitions[self.where].leader == broker.name
        return led and self.acts(broker)

    def acts(self, broker: Broker) -> bool:
        """Whether a broker believes it is the leader."""
        return broker in self._cluster.leaders(self.where)

    def follows(self, broker: Broker) -> bool:
        """Whether a broker follows and has reported it."""
        replica = broker.replicas.get(self.where)
        return replica is not None and isinstance(replica.role, Follower)

    def in_sync(self, broker: Broker) -> bool:
        """Whether a broker is in the ISR of the metadata."""
        return broker.name in self._cluster.checks.partitions[self.where].isr

    def controller(self) -> Broker | None:
        """The controller, or None."""
        return next((each for each in self.others() if each.controller.control is not None), None)

    def others(self, *brokers: Broker) -> list[Broker]:
        """Return all brokers except these."""
        return [each for each in self._cluster.brokers.values() if each not in brokers]

    # -- the network

    def unlink(self, one: Broker, *others: Broker) -> None:
        """Block replication messages between one broker and others."""
        for other in others:
            pair = one.host.number, other.host.number
            self._cluster.unlinked |= {pair, pair[::-1]}

    def link(self, one: Broker, *others: Broker) -> None:
        """Unblock them."""
        for other in others:
            pair = one.host.number, other.host.number
            self._cluster.unlinked -= {pair, pair[::-1]}

    def isolate(self, *brokers: Broker) -> None:
        """Disconnect brokers from all others. Clients can still reach them."""
        inside = [broker.host.number for broker in brokers]
        outside = [broker.host.number for broker in self.others(*brokers)]
        self.network.cut(inside, outside)
        self.network.cut(outside, inside)

    def deafen(self, broker: Broker) -> None:
        """Block all messages to a broker."""
        self.network.cut([each.host.number for each in self.others(broker)], [broker.host.number])

    def slow(self, source: Broker, target: Broker, milliseconds: int) -> None:
        """Delay messages that are sent from now on."""
        self.network.slow(source.host.number, target.host.number, milliseconds * MILLISECOND)

    @contextmanager
    def weather(self, **changes: Any) -> Iterator[None]:
        """Change the network for the duration of the block. `network.Weather` has the names of the
        parameters."""
        before = self.network.weather
        self.network.weather = replace(before, **changes)
        try:
            yield
        finally:
            self.network.weather = before

    def mend(self) -> None:
        """Connect all brokers."""
        self.network.heal()
        self._cluster.unlinked.clear()

    # -- requests

    def publish(self, policy: str = "") -> None:
        """Publish some messages with a random or given policy, and request the newest one."""
        for producer in self._cluster.producers:
            for _ in range(self.random.randint(1, 3)):
                producer.publish(policy or self.random.choice(("all", "all", "leader")))
            producer.ask()

    def named(self, broker: Broker) -> Plot:
        """Make a broker the leader in the metadata."""
        while (partition := self._cluster.checks.partitions[self.where]).leader != broker.name:
            change = LeaderChange(*self.where, partition.epoch, broker.name)
            controller = self.controller()
            if (
                controller is not None and partition.leader
            ):  # otherwise the controller compares the logs first
                controller.request(ChangeLeaders((change,)), _ignore)
            yield self.random.choice((5, 30))

    def moved(self, broker: Broker) -> Plot:
        """Make a broker the leader, and wait until it knows it."""
        while not self.leads(broker):
            yield from self.named(broker)
            yield self.random.choice((5, 30))

    def behind(self, leader: Broker, follower: Broker) -> Plot:
        """Let a follower fall behind and leave the ISR."""
        self.unlink(leader, follower)
        self.publish()
        yield lambda: not self.in_sync(follower)
        self.publish()
        yield 10

    def again(self, broker: Broker) -> None:
        """Kill a broker, with its machine if the run permits that, and restart it at once."""
        if self._cluster.watch.power:
            broker.host.lose_power()
        else:
            broker.host.kill()
        self._cluster.start(broker)


def alone(stage: Stage) -> Plot:
    """Followers fall behind one after the other, until the leader is alone in the ISR. Then it is
    disconnected, sometimes together with the follower that lacks most, and the others continue."""
    cast = stage.cast()
    if cast is None:
        return
    leader, followers = cast
    for follower in followers:
        yield from stage.behind(leader, follower)
    inside = [leader]
    # The others need a majority to elect another leader.
    if len(stage.others()) > 4 and stage.random.random() < 0.8:
        inside.append(followers[0])
        stage.link(leader, followers[0])
    stage.isolate(*inside)
    for _ in range(20):
        yield 100
        stage.publish()


def overtaken(stage: Stage) -> Plot:
    """Two leaders follow each other, each with its own uncommitted tail (W-R01, W-R02, W-R08)."""
    cast = stage.cast(2)
    if cast is None:
        return
    _, (first, second, *_) = cast
    stage.unlink(first, *stage.others(first))
    stage.publish("leader")
    yield stage.random.choice((5, 20))
    yield from stage.moved(first)
    stage.isolate(first)
    stage.publish("leader")
    yield stage.random.choice((3, 20))
    yield from stage.moved(second)
    stage.publish()
    yield stage.random.choice((5, 50))
    stage.mend()
    for _ in range(4):
        yield stage.random.choice((5, 30))
        stage.network.replay(30)
        stage.publish()


def unseen(stage: Stage) -> Plot:
    """Another broker leads, and the previous leader does not learn it, so its answers are outdated."""
    cast = stage.cast()
    if cast is None:
        return
    leader, (successor, *_) = cast
    stage.deafen(leader)
    yield from stage.moved(successor)
    for _ in range(20):
        stage.publish("all")
        yield 20


def repeated_metadata(stage: Stage) -> Plot:
    """A leader becomes a follower and truncates its log. Then it receives old metadata again, sometimes after
    a restart."""
    cast = stage.cast()
    if cast is None:
        return
    leader, (successor, *_) = cast
    stage.unlink(leader, *stage.others(leader))
    stage.publish("leader")
    yield stage.random.choice((3, 20))
    yield from stage.moved(successor)
    stage.mend()
    yield "cut"
    stage.publish("all")
    yield stage.random.choice((20, 50))
    if stage.random.random() < 0.6:
        stage.again(leader)
        yield lambda: stage.follows(leader)
    for _ in range(4):
        stage.network.replay(100, leader.host.number)
        stage.publish("all")
        yield 20


def orphaned(stage: Stage) -> Plot:
    """A leader dies directly after a commit that its followers do not know yet (KIP-207)."""
    cast = stage.cast()
    if cast is None:
        return
    leader, (left, *others) = cast
    for other in others:
        stage.unlink(left, other)
        yield from stage.behind(leader, other)
    stage.publish("all")
    yield "commit"
    yield 0
    leader.host.kill()
    yield lambda: stage.leads(left)
    for _ in range(15):
        stage.publish()
        yield 20


def clogged(stage: Stage) -> Plot:
    """Fetch positions arrive with growing delays at a leader that receives nothing else (W-R19)."""
    cast = stage.cast()
    if cast is None:
        return
    leader, followers = cast
    stage.isolate(leader)
    numbers = [follower.host.number for follower in followers]
    stage.network.mend(numbers, [leader.host.number])
    for step in range(20):
        for follower in followers:
            stage.slow(follower, leader, 100 * step)
        stage.publish("leader")
        yield 100


def to_and_fro(stage: Stage) -> Plot:
    """A leader learns from the answer to a proposal that it was deposed, and leads again before it receives
    the metadata. So its followers know more than it does."""
    for _ in range(4):  # usually the metadata is faster
        cast = stage.cast(2)
        controller = stage.controller()
        if cast is None or controller is None:
            return
        leader, (successor, other, *_) = cast
        if controller is leader:  # a broker cannot be disconnected from itself
            yield from stage.moved(successor)
        else:
            yield from _to_and_fro(stage, controller, leader, successor, other)
            if not stage.follows(leader):
                return
            stage.mend()
            yield partial(stage.leads, leader)


def _to_and_fro(stage: Stage, controller: Broker, leader: Broker, successor: Broker, other: Broker) -> Plot:
    stage.unlink(leader, other)
    yield "propose"
    yield from stage.named(successor)
    yield lambda: not stage.acts(leader)
    stage.network.cut([controller.host.number], [leader.host.number])
    stage.link(leader, other)
    yield from stage.named(leader)
    yield stage.random.choice((20, 80))


def shorter(stage: Stage) -> Plot:
    """A follower or the leader loses power under load and restarts at once with fewer messages (W-R03,
    W-R04)."""
    cast = stage.cast()
    if cast is None:
        return
    leader, followers = cast
    for _ in range(3):
        stage.publish()
        yield stage.random.choice((2, 10))
        stage.again(stage.random.choice((leader, followers[0], followers[0])))
        yield stage.random.choice((30, 300))


def dark(stage: Stage) -> Plot:
    """All in-sync replicas lose power under load, and one of them reports its position late."""
    cast = stage.cast()
    if cast is None:
        return
    leader, followers = cast
    late = stage.random.choice(followers)
    for other in stage.others(late):
        stage.slow(late, other, 100)
    stage.publish()
    yield stage.random.choice((2, 10))
    for broker in (leader, *followers):
        stage.again(broker)
    for _ in range(10):
        yield 100
        stage.publish()


def surrendered(stage: Stage) -> Plot:
    """A leader that is alone in the ISR withdraws its replica, as with a full disk, and keeps running. No
    other replica can lead."""
    cast = stage.cast()
    if cast is None:
        return
    leader, followers = cast
    for follower in followers:
        yield from stage.behind(leader, follower)
    leader.withdraw(stage.where)
    yield lambda: not stage.leads(leader)
    stage.mend()
    yield lambda: stage.leads(leader)


def admitted_twice(stage: Stage) -> Plot:
    """A proposal to extend the ISR arrives twice. Only the second answer returns, which is a refusal. The new
    member receives the following messages late."""
    cast = stage.cast()
    controller = stage.controller()
    if cast is None or controller is None or controller is cast[0]:
        return
    leader, (follower, *_) = cast
    yield from stage.behind(leader, follower)
    stage.link(leader, follower)
    yield "propose"
    with stage.weather(double=1.0, hold=0.5, hold_from=30 * MILLISECOND, hold_to=40 * MILLISECOND):
        yield 0
    stage.slow(leader, follower, 150)
    stage.network.cut([controller.host.number], [leader.host.number])
    for step in range(8):
        if step == 3:
            stage.network.mend([controller.host.number], [leader.host.number])
        stage.publish()
        yield 8


def admitted_late(stage: Stage) -> Plot:
    """A proposal to extend the ISR arrives late. The new member is disconnected from the leader by then, and
    has restarted with fewer messages (KIP-903), or was removed so that others could commit."""
    cast = stage.cast()
    if cast is None:
        return
    leader, (follower, *_) = cast
    yield from stage.behind(leader, follower)
    stage.link(leader, follower)
    yield "propose"
    anew = stage.random.random() < 0.5
    least, most = (300, 440) if anew else (600, 900)
    with stage.weather(hold=1.0, hold_from=least * MILLISECOND, hold_to=most * MILLISECOND):
        yield 1
    if anew:
        stage.again(follower)
    stage.unlink(leader, follower)
    for _ in range(most // 80):
        stage.publish()
        yield 100


def admitted_unnoticed(stage: Stage) -> Plot:
    """A proposal to extend the ISR arrives, and its leader is disconnected or dies (W-R09)."""
    cast = stage.cast()
    if cast is None:
        return
    leader, (follower, *_) = cast
    yield from stage.behind(leader, follower)
    stage.link(leader, follower)
    yield "propose"
    yield stage.random.choice((1, 2, 3))
    if stage.random.random() < 0.5:
        stage.deafen(leader)
    else:
        yield lambda: stage.in_sync(follower)
        leader.host.kill()
    for _ in range(8):
        stage.publish()
        yield 100


PLOTS: Final[Mapping[str, Callable[[Stage], Plot]]] = {
    plot.__name__: plot
    for plot in (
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
"""All plots by name."""


class Theatre:
    """Plays plots, one at a time."""

    def __init__(self, world: World, cluster: SimulatedCluster) -> None:
        self._world = world
        self._cluster = cluster
        self._plot: Plot | None = None
        self._stage: Stage | None = None
        self._steps = 0
        self._moment = ""

    @property
    def busy(self) -> bool:
        """Whether a plot is running."""
        return self._plot is not None

    def play(self, name: str) -> None:
        """Start a plot on a partition with publishers."""
        assert self._plot is None, name
        wheres = [where for where in self._cluster.checks.partitions if where[0].int == 1]
        self._stage = Stage(self._world, self._cluster, self._world.random.choice(wheres))
        self._stage.mend()
        self._plot = PLOTS[name](self._stage)
        self._go_on(self._plot, self._steps)

    def end(self) -> None:
        """Start no more plots."""
        plot, self._plot, self._moment = self._plot, None, ""
        if plot is not None and self._stage is not None:
            plot.close()
            self._stage.mend()
            self._world.note("played")

    def happened(self, what: str, replica: Replica) -> None:
        """Report an event that a plot may wait for."""
        plot, stage = self._plot, self._stage
        if plot is not None and stage is not None and what == self._moment and replica.where == stage.where:
            self._go_on(plot, self._steps)

    def _go_on(self, plot: Plot, steps: int) -> None:
        """Run the next step, if this call belongs to the current step."""
        if plot is not self._plot or steps != self._steps:
            return
        self._steps += 1
        self._moment = ""
        step = next(plot, None)
        scheduler = self._world.scheduler
        if step is None:
            self.end()
        elif isinstance(step, int):
            scheduler.after(step * MILLISECOND, self._go_on, plot, self._steps)
        elif isinstance(step, str):
            self._moment = step
            scheduler.after(_TIMEOUT, self._give_up, plot, self._steps)
        else:
            self._look(plot, step, scheduler.now + _TIMEOUT)

    def _give_up(self, plot: Plot, steps: int) -> None:
        if plot is self._plot and steps == self._steps:
            self.end()

    def _look(self, plot: Plot, condition: Callable[[], bool], until: int) -> None:
        if plot is not self._plot:
            return
        if condition():
            self._go_on(plot, self._steps)
        elif self._world.scheduler.now >= until:
            self.end()
        else:
            self._world.scheduler.after(_LOOKS, self._look, plot, condition, until)


def _ignore(outcome: object) -> None:
    """The outcome is visible in the metadata."""
