"""A simulated network that loses, delays, reorders, duplicates and repeats messages.

Brokers talk over connections, but the protocol has to survive all faults of datagrams. After a reconnect, an
old message can follow a newer one, and a protocol that survives the worse faults also survives the milder
ones. A cut affects one direction. A network partition consists of several cuts. Messages that were sent
before a cut still arrive.

Two faults go further. A *held* message arrives seconds later, when the term has long changed. And `replay`
sends old messages to the same receiver again, even after restarts.

Invariant: a message arrives unchanged at the host that it was sent to, or not at all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Any

from liftbridge.sim.scheduler import Scheduler

_REMEMBERED = 400  # messages, for `replay`
_ONCE, _TWICE = range(1), range(2)


@dataclass
class Weather:
    """How unreliable the network is; may be changed at any time. Probabilities are 0 to 1, times
    microseconds."""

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


class Network:
    """All links between hosts. Hosts are whole numbers."""

    def __init__(self, scheduler: Scheduler, random: Random, weather: Weather) -> None:
        self.weather = weather
        self.sent = 0
        self.lost = 0
        self._scheduler = scheduler
        self._random = random
        self._receivers: dict[int, Callable[[int, Any], None]] = {}
        self._cut: set[tuple[int, int]] = set()
        self._slow: dict[tuple[int, int], int] = {}
        self._remembered: deque[tuple[int, int, Any]] = deque(maxlen=_REMEMBERED)

    def attach(self, host: int, receive: Callable[[int, Any], None]) -> None:
        """Call `receive(source, message)` for each message to a host, also when no process runs there."""
        self._receivers[host] = receive

    def send(self, source: int, target: int, message: Any) -> None:
        """Send a message, which must not be changed afterwards."""
        self.sent += 1
        weather, random = self.weather, self._random.random
        self._remembered.append((source, target, message))
        if (self._cut and (source, target) in self._cut) or (weather.loss and random() < weather.loss):
            self.lost += 1
            return
        first = weather.delay_from
        for _ in _TWICE if weather.double and random() < weather.double else _ONCE:
            delay = first + int(random() * (weather.delay_to - first))
            if weather.late and random() < weather.late:
                delay *= 10
            if weather.hold and random() < weather.hold:
                delay += weather.hold_from + int(random() * (weather.hold_to - weather.hold_from))
            if self._slow:
                delay += self._slow.get((source, target), 0)
            self._scheduler.after(delay, self._receivers[target], source, message)

    def replay(self, count: int, target: int | None = None) -> None:
        """Send `count` of the latest messages again, at random and within a tenth of a second. With `target`,
        only messages to that host are sent.
        """
        old = [each for each in self._remembered if target is None or each[1] == target]
        chosen = self._random.sample(old, min(count, len(old)))
        for source, destination, message in chosen:
            if (source, destination) not in self._cut:
                delay = int(self._random.random() * 100_000)
                self._scheduler.after(delay, self._receivers[destination], source, message)

    def cut(self, sources: Iterable[int], targets: Iterable[int]) -> None:
        """Lose all messages that the sources send to the targets from now on."""
        targets = tuple(targets)
        self._cut.update((source, target) for source in sources for target in targets if source != target)

    def mend(self, sources: Iterable[int], targets: Iterable[int]) -> None:
        """Undo cuts of these directions."""
        targets = tuple(targets)
        self._cut.difference_update((source, target) for source in sources for target in targets)

    def isolate(self, hosts: Iterable[int]) -> None:
        """Cut these hosts off from all others, in both directions. Links among them do not change."""
        inside = set(hosts)
        outside = [host for host in self._receivers if host not in inside]
        self.cut(inside, outside)
        self.cut(outside, inside)

    def slow(self, source: int, target: int, delay: int) -> None:
        """Delay each message of one direction by `delay` microseconds more; 0 ends it."""
        self._slow[source, target] = delay

    def heal(self) -> None:
        """Undo all cuts and delays."""
        self._cut.clear()
        self._slow.clear()

    def reaches(self, source: int, target: int) -> bool:
        """Return whether messages of that direction arrive."""
        return (source, target) not in self._cut
