"""The lifecycle phases of a server, as reported to a process supervisor.

Invariant: only the transitions in `_FOLLOWS` occur. For example, a reload that finishes during a shutdown
does not set the phase back to serving.
"""

from __future__ import annotations

import enum
from collections.abc import Callable


class ServerPhase(enum.Enum):
    """A phase in the lifecycle of a server."""

    STARTING = "starting"
    SERVING = "serving"
    RELOADING = "reloading"
    STOPPING = "stopping"


_FOLLOWS = {
    ServerPhase.STARTING: (ServerPhase.SERVING, ServerPhase.STOPPING),
    ServerPhase.SERVING: (ServerPhase.RELOADING, ServerPhase.STOPPING),
    ServerPhase.RELOADING: (ServerPhase.SERVING, ServerPhase.STOPPING),
    ServerPhase.STOPPING: (),
}


class ServerPhaseTracker:
    """The tracker of a server's lifecycle phase. It calls `changed` with each new phase."""

    def __init__(self, changed: Callable[[ServerPhase], None] | None = None) -> None:
        self.phase = ServerPhase.STARTING
        self._changed = changed

    def enter(self, phase: ServerPhase) -> None:
        """Enter a phase. Does nothing if it cannot follow the current one."""
        if phase in _FOLLOWS[self.phase]:
            self.phase = phase
            if self._changed is not None:
                self._changed(phase)
