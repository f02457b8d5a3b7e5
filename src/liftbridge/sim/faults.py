"""The fault scheduler that all simulated workloads share, and the faults that need no protocol knowledge.

Each run enables a random subset of the faults of its profile, with random weights, because faults would mask
each other if all were always enabled. The fault `<name>` is injected by the method `_<name>`. Faults are
drawn in the order of their names, so renaming one changes the run of every seed.

Invariant: every fault can be repaired. After `heal`, the cluster has to work again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Generic, TypeVar

from liftbridge.sim.raft.host import RaftHost
from liftbridge.sim.scheduler import MILLISECOND
from liftbridge.sim.world import SimulatedWorld

_REPAIRS = ("start", "mend", "go_on", "fast_disk")  # these undo other faults, and are always enabled

N = TypeVar("N")


class FaultScheduler(ABC, Generic[N]):
    """Injects random faults into the nodes of a simulated cluster at random intervals.

    Attributes:
        active: the names of the faults of this run, each repeated according to its weight.
    """

    # A run draws one value from each of these tuples.
    SHARES: ClassVar[tuple[float, ...]]  # the share of the profile's faults that is enabled
    MEAN_INTERVALS_MS: ClassVar[tuple[int, ...]]
    LOSS_RATES: ClassVar[tuple[float, ...]]
    DUPLICATION_RATES: ClassVar[tuple[float, ...]]
    HOLD_RATES: ClassVar[tuple[float, ...]]

    HOLD_RATE_AFTER_BURST: ClassVar[float]
    MAX_LINK_DELAY: ClassVar[int]

    def __init__(self, world: SimulatedWorld, nodes: Sequence[N], faults: Sequence[str]) -> None:
        self._world = world
        self._nodes = nodes
        self._random = random = world.random
        self._enabled = True
        names = sorted(set(faults) - set(_REPAIRS))
        share = random.choice(self.SHARES)
        chosen = [name for name in names if random.random() < share] or names
        self.active = [name for name in chosen for _ in range(random.choice((1, 1, 2, 4)))]
        repairs = [name for name in _REPAIRS if name in faults]
        count = max(2, len(self.active) // random.choice((2, 3, 5)))
        self.active += [random.choice(repairs) for _ in range(count if repairs else 0)]
        self._mean_interval = random.choice(self.MEAN_INTERVALS_MS) * MILLISECOND

    @property
    def busy(self) -> bool:
        """Whether a multi-step scenario is running, during which no other fault starts."""
        return False

    def heal(self) -> None:
        """Stop injecting faults, repair the network, disks and clocks, and start every node."""
        self._enabled = False
        world = self._world
        world.log_event("heal")
        self._mend()
        conditions = world.network.conditions
        conditions.loss = conditions.double = conditions.late = conditions.hold = 0.0
        conditions.delay_from = 200
        conditions.delay_to = 2_000
        for disk in world.disks:
            disk.full = False
            disk.speed.slow = 0.0
            disk.crash_after(-1)
        for clock in world.clocks:
            clock.set_rate(1.0)
        for node in self._nodes:
            self._resume(node)
            self._restart(node)

    def _inject_next(self) -> None:
        if not self.busy:
            name = self._random.choice(self.active)
            self._world.log_event("fault", name)
            self._inject(name)
        self._later(self._random_below(2 * self._mean_interval), self._inject_next)

    def _inject(self, name: str) -> None:
        getattr(self, f"_{name}")()

    def _later(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` in `delay` microseconds, unless `heal` has been called by then."""
        self._world.scheduler.after(delay, self._if_enabled, action, arguments)

    def _if_enabled(self, action: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if self._enabled:
            action(*arguments)

    def _random_below(self, most: int) -> int:
        return int(self._random.random() * most)

    # ---- provided by the workload ----

    @abstractmethod
    def _host(self, node: N) -> RaftHost: ...

    @abstractmethod
    def _is_up(self, node: N) -> bool: ...

    @abstractmethod
    def _leader(self) -> N | None:
        """Return a leader, or any running node if there is none."""

    @abstractmethod
    def _resume(self, node: N) -> None: ...

    @abstractmethod
    def _restart(self, node: N) -> None: ...

    @abstractmethod
    def _restart_later(self, node: N) -> None: ...

    @abstractmethod
    def _isolate(self, node: N | None) -> None: ...

    @abstractmethod
    def _crash_in_turn(self, *, power: bool) -> None: ...

    @abstractmethod
    def _kill_fused(self) -> None: ...

    # ---- targets ----

    def _one(self) -> N | None:
        running = [node for node in self._nodes if self._is_up(node)]
        return self._random.choice(running) if running else None

    def _leader_or_one(self) -> N | None:
        return self._leader() if self._random.random() < 0.5 else self._one()

    def _host_numbers(self) -> list[int]:
        return [self._host(node).number for node in self._nodes]

    # ---- network ----

    def _weather(self) -> None:
        """Draw new delays and fault rates for the whole network."""
        random = self._random
        conditions = self._world.network.conditions
        conditions.loss = random.choice(self.LOSS_RATES)
        conditions.double = random.choice(self.DUPLICATION_RATES)
        conditions.late = random.choice((0.0, 0.05, 0.3))
        conditions.hold = random.choice(self.HOLD_RATES)
        conditions.hold_from, conditions.hold_to = random.choice(
            ((20_000, 200_000), (100_000, 1_000_000), (300_000, 2_000_000))
        )
        conditions.delay_to = random.choice((1_000, 3_000, 10_000, 30_000))

    def _hold(self) -> None:
        """For a short time, hold back most messages, so that they are outdated when they arrive."""
        conditions = self._world.network.conditions
        conditions.hold = 0.6
        self._later(
            self._random_below(60 * MILLISECOND), setattr, conditions, "hold", self.HOLD_RATE_AFTER_BURST
        )

    def _isolate_leader(self) -> None:
        self._isolate(self._leader())

    def _isolate_one(self) -> None:
        self._isolate(self._one())

    def _isolate_half(self) -> None:
        numbers = range(len(self._world.disks))
        self._world.network.isolate(self._random.sample(numbers, len(numbers) // 2))

    def _one_way(self) -> None:
        numbers = self._host_numbers()
        source = self._random.choice(numbers)
        targets = self._random.sample(numbers, self._random.randint(1, len(numbers)))
        if self._random.random() < 0.5:
            self._world.network.cut([source], targets)
        else:
            self._world.network.cut(targets, [source])

    def _bridge(self) -> None:
        """Split the nodes into two halves, and leave one node connected to both."""
        numbers = self._host_numbers()
        self._random.shuffle(numbers)
        middle = 1 + len(numbers) // 2
        self._world.network.separate(numbers[1:middle], numbers[middle:])

    def _slow_link(self) -> None:
        numbers = self._host_numbers()
        source = self._random.choice(numbers)
        target = self._random.choice(numbers)
        self._world.network.slow(source, target, self._random_below(self.MAX_LINK_DELAY))

    def _replay(self) -> None:
        self._world.network.replay(self._random.choice((5, 30, 100)))

    def _reconnect(self, number: int) -> None:
        all_hosts = range(len(self._world.disks))
        self._world.network.mend([number], all_hosts)
        self._world.network.mend(all_hosts, [number])

    def _mend(self) -> None:
        self._world.network.heal()

    # ---- processes and disks ----

    def _crash(self, node: N | None, power: bool) -> None:
        """Kill a node or cut its power, and usually schedule its restart."""
        if node is not None:
            self._host(node).crash(power=power)
            if self._random.random() < 0.7:
                self._restart_later(node)

    def _crash_all(self, *, power: bool) -> None:
        for node in self._nodes:
            if self._host(node).runs:
                self._host(node).crash(power=power)
                self._restart_later(node)

    def _kill_leader(self) -> None:
        self._crash(self._leader(), power=False)

    def _kill_one(self) -> None:
        self._crash(self._one(), power=False)

    def _kill_all(self) -> None:
        self._crash_all(power=False)

    def _kill_in_turn(self) -> None:
        self._crash_in_turn(power=False)

    def _power_leader(self) -> None:
        self._crash(self._leader(), power=True)

    def _power_one(self) -> None:
        self._crash(self._one(), power=True)

    def _power_all(self) -> None:
        self._crash_all(power=True)

    def _power_in_turn(self) -> None:
        self._crash_in_turn(power=True)

    def _power_fused(self) -> None:
        self._kill_fused()  # at the crash, the host decides whether it is also a power loss

    def _slow_disk(self) -> None:
        """Slow down the syncs of one node, so that a power loss destroys more writes."""
        node = self._one()
        if node is not None:
            speed = self._host(node).disk.speed
            speed.slow = self._random.choice((0.2, 1.0))
            speed.slow_to = self._random.choice((20_000, 100_000, 400_000))

    def _start(self) -> None:
        down = [each for each in self._nodes if not self._host(each).runs and self._host(each).node]
        if down:
            self._restart(self._random.choice(down))

    def _start_all(self) -> None:
        for node in self._nodes:
            self._restart(node)

    def _go_on(self) -> None:
        for node in self._nodes:
            self._resume(node)
