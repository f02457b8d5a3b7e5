"""The state of this server's session, which decides what its heartbeats tell the controller.

A state is a shutdown phase (`shutdown.py`) and a fitness (`failover.py`), because a disk can fail or recover
in any phase. The heartbeats are:

                    FIT         UNFIT       HANDING_OVER    STUCK
    RUNNING         plain       yielding    yielding        none
    TRANSFERRING    yielding    yielding    yielding        none
    LEAVING         leaving     leaving     leaving         none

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
    HANDING_OVER = auto()  # it cannot rely on its journal either, and its followers copy what it has acked
    STUCK = auto()  # after that, it lets its session expire


class SessionEvent(Enum):
    BEGIN_TRANSFERS = auto()
    LEAVE = auto()
    DECLINE_LEADERSHIPS = auto()
    ACCEPT_LEADERSHIPS = auto()
    HAND_OVER = auto()
    STOP_HEARTBEATS = auto()
    RESUME_HEARTBEATS = auto()


# An event changes nothing in a state that its row does not list.
_TRANSITIONS: Mapping[SessionEvent, Mapping[Enum, Enum]] = {
    SessionEvent.BEGIN_TRANSFERS: {ShutdownPhase.RUNNING: ShutdownPhase.TRANSFERRING},
    SessionEvent.LEAVE: {ShutdownPhase.TRANSFERRING: ShutdownPhase.LEAVING},
    SessionEvent.DECLINE_LEADERSHIPS: {Fitness.FIT: Fitness.UNFIT},
    SessionEvent.ACCEPT_LEADERSHIPS: {Fitness.UNFIT: Fitness.FIT},
    SessionEvent.HAND_OVER: dict.fromkeys((Fitness.FIT, Fitness.UNFIT), Fitness.HANDING_OVER),
    SessionEvent.STOP_HEARTBEATS: {Fitness.HANDING_OVER: Fitness.STUCK},
    SessionEvent.RESUME_HEARTBEATS: dict.fromkeys((Fitness.HANDING_OVER, Fitness.STUCK), Fitness.UNFIT),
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
    def gives_up_everything(self) -> bool:
        """Whether the server is about to lose all its leaderships, or has lost them."""
        is_stuck = self.fitness in (Fitness.HANDING_OVER, Fitness.STUCK)
        return is_stuck or self.phase is not ShutdownPhase.RUNNING

    @property
    def is_leaving(self) -> bool:
        return self.phase is ShutdownPhase.LEAVING
