"""The run loop that all simulated workloads share.

A run injects faults for a while, heals them, and then requires the system to recover within a time limit.
Safety properties are checked at every step by the workload itself.

Invariant: a run always returns a result. An exception in the code under test is reported like any other
failure.
"""

from __future__ import annotations

import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import ClassVar, NamedTuple

from liftbridge.sim.results import SimulationResult
from liftbridge.sim.scheduler import SECOND
from liftbridge.sim.world import InvariantViolation, SimulatedWorld


class RunStatistics(NamedTuple):
    """The counters that a workload contributes to the result of a run."""

    operations: int
    acked: int
    terms: int
    counts: tuple[tuple[str, int], ...] = ()


class SimulationBase(ABC):
    """One simulated run. Each subclass is a workload."""

    KIND: ClassVar[str]  # the name of the workload in `liftbridge sim`
    PROFILES: ClassVar[Mapping[str, tuple[str, ...]]]  # the names of the faults in each profile
    ROTATION: ClassVar[tuple[str, ...]]  # the order in which consecutive seeds use the profiles
    PROCESS: ClassVar[str]  # the word for a simulated process in reports, such as "broker"
    RECOVERY_TIMEOUT: ClassVar[int]
    POLL_INTERVAL: ClassVar[int]
    SEED_OFFSET: ClassVar[int] = 0  # gives each workload different random numbers for the same seed
    LIVENESS_LABEL: ClassVar[str] = ""  # the prefix of the error message for a recovery timeout

    def __init__(self, world: SimulatedWorld, profile: str) -> None:
        self.world = world
        self.profile = profile

    @classmethod
    def run(cls, seed: int, profile: str, *, trace: bool = False, digest: bool = False) -> SimulationResult:
        """Run the workload once. The same seed and profile reproduce the same run.

        With `trace`, the result has the last events even if the run passes. With `digest`, it has a checksum
        of all events, which takes time.
        """
        world = SimulatedWorld(
            seed * 64 + cls.SEED_OFFSET + sorted(cls.PROFILES).index(profile), digest=digest
        )
        simulation = cls(world, profile)
        problem = ""
        try:
            simulation.execute()
        except InvariantViolation as violation:
            problem = str(violation)
        except Exception:
            # Report any other exception too. It is a bug in the code under test or in the simulator.
            problem = f"a {cls.PROCESS} raised an exception:\n{traceback.format_exc()}"
        return SimulationResult(
            cls.KIND,
            seed,
            profile,
            problem,
            trace=tuple(world.trace()) if problem or trace else (),
            events=world.scheduler.handled,
            digest=world.digest if digest else "",
            **simulation.statistics()._asdict(),
        )

    def wait_until(self, condition: Callable[[], bool], goal: str) -> None:
        """Advance the time until `condition` holds. A timeout is a violation, which names `goal`."""
        scheduler = self.world.scheduler
        deadline = scheduler.now + self.RECOVERY_TIMEOUT
        while not condition():
            if scheduler.now >= deadline:
                raise InvariantViolation(
                    f"{self.LIVENESS_LABEL}{self.RECOVERY_TIMEOUT / SECOND:.0f} s after all faults healed "
                    f"the cluster does not {goal}: {self.describe()}"
                )
            self.repair(deadline - scheduler.now)
            scheduler.run(scheduler.now + self.POLL_INTERVAL)

    @abstractmethod
    def execute(self) -> None:
        """Run with faults, heal them, and check the recovery. Raises InvariantViolation."""

    @abstractmethod
    def repair(self, remaining: int) -> None:
        """Do what an operator would do to help the recovery, `remaining` microseconds before its timeout."""

    @abstractmethod
    def describe(self) -> str:
        """Describe the state of a cluster that has failed to recover."""

    @abstractmethod
    def statistics(self) -> RunStatistics: ...
