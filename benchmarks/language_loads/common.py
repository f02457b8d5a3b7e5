"""What the load programs in Python share. `../languages.py` describes their requests and responses."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import cycle, islice

CALLERS = 64
OPENING = 100  # messages that open a producer's connections before the clock starts
KEYS = [b"key%d" % number for number in range(10_007)]


@dataclass
class Turn:
    """The messages of one request, and the clock that times them."""

    stream: str
    count: int
    size: int
    group: str
    done: int = 0
    response: str = ""

    def __post_init__(self) -> None:
        self._values = [os.urandom(self.size) for _ in range(1000)]

    def messages(self, count: int, first: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Return `count` pairs of a key and a value."""
        return islice(zip(cycle(KEYS[first:] + KEYS[:first]), cycle(self._values)), count)

    def opening(self) -> Iterator[tuple[bytes, bytes]]:
        return self.messages(OPENING)

    def rest(self) -> Iterator[tuple[bytes, bytes]]:
        """Start the clock, and return the messages that follow the opening ones."""
        self.add(OPENING)
        return self.messages(self.count - OPENING)

    def shares(self) -> list[Iterator[tuple[bytes, bytes]]]:
        """Like `rest`, but divide the messages among the callers."""
        rest = range(OPENING, self.count)
        shares = [self.messages(len(rest[each::CALLERS]), 150 * each) for each in range(CALLERS)]
        self.add(OPENING)
        return shares

    def add(self, count: int) -> bool:
        """Count messages, and return whether they were the last. The first ones only start the clock."""
        if not self.done:
            self._start = int(count), time.perf_counter(), time.process_time()
        self.done += count
        if self.done < self.count:
            return False
        untimed, wall, cpu = self._start
        self.response = f"{self.done} {untimed} {time.perf_counter() - wall} {time.process_time() - cpu}"
        return True

    def finish(self) -> None:
        """Count all remaining messages, which have their acks."""
        self.add(self.count - self.done)


def serve(systems: dict[str, Callable[[str], object]], run: Callable[[object], object] = id) -> None:
    """Answer each request with the method of that name. `run` gets the result of the method."""
    system, address = sys.argv[1:]
    load = systems[system](address)
    for line in sys.stdin:
        action, stream, count, size, group = line.split()
        turn = Turn(stream, int(count), int(size), group)
        run(getattr(load, action)(turn))
        print(turn.response, flush=True)
