"""The state of this server's session, which decides what its heartbeats tell the controller.

A state is a shutdown phase (`shutdown.py`) and a fitness (`failover.py`), because a disk can fail or recover
in any phase. The heartbeats are:

                    FIT         UNFIT       STUCK
    RUNNING         plain       yielding    none
    TRANSFERRING    yielding    yielding    none
    LEAVING         leaving     leaving     none

The controller avoids giving leaderships to a yielding server. A leaving server also yields, and is drained
and then fenced. One that sends no heartbeats is fenced when its session expires.

Invariant: the state changes only through `_TRANSITIONS`, and a shutdown is never undone.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto


class ShutdownPhase(Enum):
    RUNNING = auto()
    TRANSFERRING = auto()  # the server transfers its partitions itself
    LEAVING = auto()  # it has asked the controller to move the rest


class Fitness(Enum):
    FIT = auto()
    UNFIT = auto()  # the server is impaired or cannot store messages, and declines leaderships
    STUCK = auto()  # it cannot rely on its journal either, and lets its session expire


class SessionEvent(Enum):
    BEGIN_TRANSFERS = auto()
    LEAVE = auto()
    DECLINE_LEADERSHIPS = auto()
    ACCEPT_LEADERSHIPS = auto()
    STOP_HEARTBEATS = auto()
    RESUME_HEARTBEATS = auto()


# An event changes nothing in a state that its row does not list.
_TRANSITIONS: Mapping[SessionEvent, Mapping[Enum, Enum]] = {
    SessionEvent.BEGIN_TRANSFERS: {ShutdownPhase.RUNNING: ShutdownPhase.TRANSFERRING},
    SessionEvent.LEAVE: {ShutdownPhase.TRANSFERRING: ShutdownPhase.LEAVING},
    SessionEvent.DECLINE_LEADERSHIPS: {Fitness.FIT: Fitness.UNFIT},
    SessionEvent.ACCEPT_LEADERSHIPS: {Fitness.UNFIT: Fitness.FIT},
    SessionEvent.STOP_HEARTBEATS: {Fitness.FIT: Fitness.STUCK, Fitness.UNFIT: Fitness.STUCK},
    SessionEvent.RESUME_HEARTBEATS: {Fitness.STUCK: Fitness.UNFIT},
}


@dataclass(frozen=True, slots=True)
class SessionState:
    phase: ShutdownPhase = ShutdownPhase.RUNNING
    fitness: Fitness = Fitness.FIT

    def after(self, event: SessionEvent) -> SessionState:
        """Return the state that follows an event."""
        row = _TRANSITIONS[event]
        return SessionState(
            ShutdownPhase(row.get(self.phase, self.phase)), Fitness(row.get(self.fitness, self.fitness))
        )

    @property
    def is_fit(self) -> bool:
        return self.fitness is Fitness.FIT

    @property
    def sends_heartbeats(self) -> bool:
        return self.fitness is not Fitness.STUCK

    @property
    def is_yielding(self) -> bool:
        return self.phase is not ShutdownPhase.RUNNING or not self.is_fit

    @property
    def is_leaving(self) -> bool:
        return self.phase is ShutdownPhase.LEAVING
