"""The state of a run: its clock, its randomness, its log, and the process to which each task belongs.

Invariants:
- Everything that varies between runs is drawn from the seed, so the same seed gives the same log and traffic.
- An operating system process has one world, which it uses for one run.
"""

from __future__ import annotations

import contextvars
import hashlib
import heapq
import itertools
import logging
import random
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import trio

if TYPE_CHECKING:
    from virtual_cluster.disk import Disk
    from virtual_cluster.network import Network

THREADS_PER_PROCESS = 40  # Trio's default limit
EPOCH_NS = 1_800_000_000 * 10**9  # the wall clock at virtual time 0
# The network and threads take 1 to 4 ticks. Events of one tick share an iteration of the event loop.
TICK = 1 / 4096


@dataclass(eq=False)
class Machine:
    """What outlasts the process of a server."""

    name: str
    disk: Disk
    clock_error_ns: int = 0
    boots: int = 1

    def set_clock(self, seconds_ahead: float) -> None:
        """Let the wall clock jump, so that it is this far ahead of the true time. Negative is behind."""
        world.log(f"set the clock of {self.name} to {seconds_ahead:+g} s")
        self.clock_error_ns = round(seconds_ahead * 1e9)

    def time_ns(self) -> int:
        return world.time_ns() + self.clock_error_ns


@dataclass(eq=False)
class Process:
    """One life of a server, or the clients, or NATS. Each task finds its own in `CURRENT`.

    Attributes:
        held: the tasks that woke while the process was paused or dead.
        at_exit: what the operating system does when the process ends, such as closing its sockets.
        run_variables: its values of `trio.lowlevel.RunVar`, since a real process has its own event loop.
    """

    name: str
    machine: Machine | None = None
    alive: bool = True
    paused: bool = False
    held: list[trio.lowlevel.Task] = field(default_factory=list)
    at_exit: list[Callable[[], None]] = field(default_factory=list)
    run_variables: dict[object, Any] = field(default_factory=dict)
    limiter: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(THREADS_PER_PROCESS))
    unfinished_threads: int = 0

    def pause(self) -> None:
        self.paused = True
        world.run_queue.hold_paused()

    def resume(self) -> None:
        if self.alive:
            self.paused = False
            world.run_queue.extend(self.held)
            self.held.clear()

    def end(self) -> None:
        """Let no task of this process run again."""
        self.alive = False
        self.pause()
        while self.at_exit:
            self.at_exit.pop()()


CURRENT: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)


class World(trio.abc.Clock):
    """The surroundings that all processes of a run share, and the clock of their event loop.

    Attributes:
        delays: draws the latencies of the network and of threads.
        entropy: replaces the randomness of the operating system.
        choices: is for scenarios, whose draws thus do not depend on the traffic.
        faults: what the servers did that must fail the run, even if the scenario passes.
        planted_error: the class of an exception that the scenario raises in a server on purpose.
    """

    network: Network
    run_queue: Any

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.log_listeners: list[Callable[[str], None]] = []
        self.traffic = hashlib.sha256()
        self.faults: list[str] = []
        self.planted_error: type[Exception] | None = None
        self._now = 0.0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._timer_numbers = itertools.count()
        self.seed(0)

    def seed(self, seed: int) -> None:
        self.delays = random.Random(f"delays {seed}")
        self.entropy = random.Random(f"entropy {seed}")
        self.choices = random.Random(f"choices {seed}")

    # Time.

    def now(self) -> float:
        return self._now

    current_time = now

    def start_clock(self) -> None:
        pass

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self._now

    def time_ns(self) -> int:
        """Return the true wall-clock time."""
        return EPOCH_NS + round(self._now * 1e9)

    def call_soon(self, function: Callable[[], None], extra_seconds: float = 0) -> None:
        """Call a function after a short random delay, outside of any task, which is much cheaper."""
        ticks = round((self._now + extra_seconds) / TICK) + 1 + self.delays.getrandbits(2)
        heapq.heappush(self._timers, (ticks * TICK, next(self._timer_numbers), function))

    def advance(self, deadline: float) -> None:
        """Jump to the next calls of `call_soon` and make them, or to the deadline if that is earlier."""
        timers = self._timers
        self._now = max(self._now, min(deadline, timers[0][0]) if timers else deadline)
        while timers and timers[0][0] <= self._now:
            heapq.heappop(timers)[2]()

    # Records.

    def log(self, text: str, who: str = "test") -> None:
        self.lines.append(f"{self._now:11.6f} {who:6} {text}")
        for listener in self.log_listeners:
            listener(text)

    def note_traffic(self, route: bytes, data: bytes) -> None:
        self.traffic.update(b"%f %s %s" % (self._now, route, data))


world = World()


class WorldLogHandler(logging.Handler):
    """Records each log line with its process. A contained exception fails the run, as a crash does."""

    def emit(self, record: logging.LogRecord) -> None:
        process = CURRENT.get()
        world.log(f"{record.levelname:7} {self.format(record)}", process.name if process else "?")
        if record.name == "liftbridge.failures" and not _is_planted(record.exc_info[1]):
            world.faults.append(self.format(record))


def _is_planted(error: BaseException) -> bool:
    inner = getattr(error, "exceptions", ())
    return all(map(_is_planted, inner)) if inner else type(error) is world.planted_error


def describe(error: BaseException) -> str:
    """Return the traceback of an error, without the groups in which nurseries have wrapped it."""
    while len(getattr(error, "exceptions", ())) == 1:
        error = error.exceptions[0]
    return "".join(traceback.format_exception(error))


class Changes:
    """Wakes all tasks that wait for a change of some state, which they then check again."""

    def __init__(self) -> None:
        self._event = trio.Event()

    def announce(self) -> None:
        self._event.set()
        self._event = trio.Event()

    async def wait(self) -> None:
        await self._event.wait()
