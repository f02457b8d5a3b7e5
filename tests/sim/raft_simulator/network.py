"""A simulated network that loses, delays, reorders, duplicates and repeats messages.

Servers communicate over connections, but the protocols must survive all faults of datagrams: after a
reconnect, an old message can arrive after a newer one. A cut blocks one direction of one link, and a network
partition consists of several cuts. Messages that were sent before a cut still arrive.

Two faults go further. A *held* message arrives seconds later, when the term has long changed. And `replay`
sends old messages to the same receiver again, even after restarts.

Invariant: a message arrives unchanged at the host that it was sent to, or not at all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from raft_simulator.scheduler import EventScheduler

_REPLAY_BUFFER_SIZE = 400  # recent messages kept for `replay`
_ONCE = range(1)
_TWICE = range(2)


@dataclass
class NetworkConditions:
    """Delays in microseconds and fault probabilities of the network. They may be changed at any time."""

    delay_from: int = 200
    delay_to: int = 2_000
    loss: float = 0.0
    double: float = 0.0
    """The probability that a message arrives twice, at different times."""
    late: float = 0.0
    """The probability of a delay ten times as long, so that other messages overtake."""
    hold: float = 0.0
    """The probability that a message is held back for `hold_from` to `hold_to`."""
    hold_from: int = 200_000
    hold_to: int = 3_000_000


class SimulatedNetwork:
    """The links between all simulated hosts, which are identified by numbers."""

    def __init__(self, scheduler: EventScheduler, random: Random, conditions: NetworkConditions) -> None:
        self.conditions = conditions
        self.sent = 0
        self.lost = 0
        self._scheduler = scheduler
        self._random = random
        self._receivers: dict[int, Callable[[int, Any], None]] = {}
        self._cut: set[tuple[int, int]] = set()
        self._slow: dict[tuple[int, int], int] = {}
        self._remembered: deque[tuple[int, int, Any]] = deque(maxlen=_REPLAY_BUFFER_SIZE)

    def attach(self, host: int, receive: Callable[[int, Any], None]) -> None:
        """Call `receive(source, message)` for each message to a host, also when no process runs there."""
        self._receivers[host] = receive

    def send(self, source: int, target: int, message: Any) -> None:
        """Send a message, which must not be changed afterwards."""
        self.sent += 1
        conditions = self.conditions
        random = self._random.random
        self._remembered.append((source, target, message))
        if (self._cut and (source, target) in self._cut) or (conditions.loss and random() < conditions.loss):
            self.lost += 1
            return
        first = conditions.delay_from
        for _ in _TWICE if conditions.double and random() < conditions.double else _ONCE:
            delay = first + int(random() * (conditions.delay_to - first))
            if conditions.late and random() < conditions.late:
                delay *= 10
            if conditions.hold and random() < conditions.hold:
                delay += conditions.hold_from + int(random() * (conditions.hold_to - conditions.hold_from))
            if self._slow:
                delay += self._slow.get((source, target), 0)
            self._scheduler.after(delay, self._receivers[target], source, message)

    def replay(self, count: int, target: int | None = None) -> None:
        """Deliver `count` random recent messages again within 100 ms, optionally only those to `target`."""
        old = [each for each in self._remembered if target is None or each[1] == target]
        chosen = self._random.sample(old, min(count, len(old)))
        for source, destination, message in chosen:
            if (source, destination) not in self._cut:
                delay = int(self._random.random() * 100_000)
                self._scheduler.after(delay, self._receivers[destination], source, message)

    def cut(self, sources: Iterable[int], targets: Iterable[int]) -> None:
        """Drop all future messages from `sources` to `targets`."""
        targets = tuple(targets)
        self._cut.update((source, target) for source in sources for target in targets if source != target)

    def separate(self, one: Sequence[int], other: Sequence[int]) -> None:
        """Cut both directions between two groups of hosts."""
        self.cut(one, other)
        self.cut(other, one)

    def mend(self, sources: Iterable[int], targets: Iterable[int]) -> None:
        """Undo the cuts from `sources` to `targets`."""
        targets = tuple(targets)
        self._cut.difference_update((source, target) for source in sources for target in targets)

    def isolate(self, hosts: Iterable[int]) -> None:
        """Cut these hosts off from all others, in both directions. Links among them do not change."""
        inside = list(hosts)
        outside = [host for host in self._receivers if host not in inside]
        self.separate(inside, outside)

    def slow(self, source: int, target: int, delay: int) -> None:
        """Add `delay` microseconds to every message from `source` to `target`."""
        self._slow[source, target] = delay

    def heal(self) -> None:
        """Undo all cuts and delays."""
        self._cut.clear()
        self._slow.clear()
