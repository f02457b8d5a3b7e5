"""The environment of a simulated run: time, network, disks, clocks, randomness, and the event trace.

The trace keeps only the last events, which are the ones that explain a failure. They are formatted on demand,
because few are ever read. The optional digest covers all events, so that two runs of a seed can be compared.
"""

from __future__ import annotations

import zlib
from collections import deque
from random import Random
from typing import Any

from raft_simulator.clock import HostClock
from raft_simulator.disk import FsyncLatencySettings, SimulatedDisk
from raft_simulator.network import NetworkConditions, SimulatedNetwork
from raft_simulator.scheduler import SECOND, EventScheduler

_TRACE_LENGTH = 400


class InvariantViolation(Exception):  # noqa: N818 - finding one is the purpose of a simulation
    """A safety or liveness property does not hold in a simulated run."""


class SimulatedWorld:
    """The time, randomness, network and machines of one simulated run.

    `seed` determines the whole run. With `digest`, a checksum of all events is computed, which costs time.
    """

    def __init__(self, seed: int, *, trace_length: int = _TRACE_LENGTH, digest: bool = False) -> None:
        self.seed = seed
        self.random = Random(seed)
        self.scheduler = EventScheduler()
        self.network = SimulatedNetwork(self.scheduler, self.random, NetworkConditions())
        self.disks: list[SimulatedDisk] = []
        self.clocks: list[HostClock] = []
        self._events: deque[tuple[int, str, tuple[Any, ...]]] = deque(maxlen=trace_length)
        self._digest: int | None = 0 if digest else None

    def add_host(self) -> int:
        """Add a machine with a disk and a clock; return its number."""
        self.disks.append(SimulatedDisk(self.scheduler, self.random, FsyncLatencySettings()))
        self.clocks.append(HostClock(self.scheduler))
        return len(self.disks) - 1

    def log_event(self, what: str, *values: Any) -> None:
        """Add an event to the trace. The values must never change, because they become text later."""
        self._events.append((self.scheduler.now, what, values))
        if self._digest is not None:
            self._digest = zlib.crc32(f"{self.scheduler.now} {what} {values!r}".encode(), self._digest)

    @property
    def digest(self) -> str:
        """The checksum of all events so far. Requires `digest=True`."""
        if self._digest is None:
            raise ValueError("the world was made without digest=True")
        return f"{self._digest:08x}"

    def trace(self) -> list[str]:
        """Format the last events, one per line, with their times in seconds."""
        return [
            f"{now / SECOND:12.6f}  {what:<9} {' '.join(map(str, values))}".rstrip()
            for now, what, values in self._events
        ]
