"""The state of a run: its clock, its randomness, its log, and the process to which each task belongs.

Invariants:
- Everything that varies between runs is drawn from the seed, so the same seed gives the same log and traffic.
- An operating system process has one world, which it uses for one run.
"""

from __future__ import annotations

import contextvars
import hashlib
import logging
import random
import socket
import traceback
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio
import trio.testing

if TYPE_CHECKING:
    from virtual_cluster.disk import Disk
    from virtual_cluster.network import Network

THREADS_PER_PROCESS = 40  # Trio's default limit


@dataclass(eq=False)
class Process:
    """One life of a server, or the clients, or NATS. Each task finds its own in `CURRENT`."""

    name: str
    disk: Disk | None = None
    alive: bool = True
    paused: bool = False
    sockets: list[socket.socket] = field(default_factory=list)
    held: list[trio.lowlevel.Task] = field(default_factory=list)  # tasks that woke during a pause
    limiter: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(THREADS_PER_PROCESS))
    unfinished_threads: int = 0

    def release(self) -> None:
        """End a pause."""
        self.paused = False
        world.run_queue.extend(self.held)
        self.held.clear()


CURRENT: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)


class World:
    """The surroundings that all processes of a run share.

    Attributes:
        delays: draws the latencies of the network and of threads.
        entropy: replaces the randomness of the operating system.
        choices: is for scenarios, whose draws thus do not depend on the traffic.
        faults: what the servers did that must fail the run, even if the scenario passes.
    """

    network: Network
    run_queue: list[trio.lowlevel.Task]

    def __init__(self) -> None:
        self.clock = trio.testing.MockClock(autojump_threshold=0)  # jumps whenever all tasks wait
        self.clock._real_clock = float  # always 0.0; the default is the replaced `time.perf_counter`
        self.clock._real_base = 0.0
        self.lines: list[str] = []
        self.traffic = hashlib.sha256()
        self.faults: list[str] = []
        self.seed(0)

    def seed(self, seed: int) -> None:
        self.delays = random.Random(f"delays {seed}")
        self.entropy = random.Random(f"entropy {seed}")
        self.choices = random.Random(f"choices {seed}")

    def now(self) -> float:
        return self.clock._virtual_base

    def log(self, text: str, who: str = "test") -> None:
        self.lines.append(f"{self.now():11.6f} {who:6} {text}")

    def note_traffic(self, route: str, data: bytes) -> None:
        self.traffic.update(f"{self.now():.6f} {route}".encode() + data)


world = World()


class WorldLogHandler(logging.Handler):
    """Records each log line with its process. What a killed server logs while it unwinds is dropped."""

    def emit(self, record: logging.LogRecord) -> None:
        process = CURRENT.get()
        if process is None or process.alive:
            world.log(f"{record.levelname:7} {self.format(record)}", process.name if process else "?")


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
