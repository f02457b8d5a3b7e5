"""The phases of a server's life, for whoever supervises the process.

Invariant: phases follow each other only as `_FOLLOWS` says. So a reload that finishes while the server stops
does not set the phase back to serving.
"""

from __future__ import annotations

import enum
from collections.abc import Callable


class Phase(enum.Enum):
    """What a server is doing."""

    STARTING = "starting"
    SERVING = "serving"
    RELOADING = "reloading"
    STOPPING = "stopping"


_FOLLOWS = {
    Phase.STARTING: (Phase.SERVING, Phase.STOPPING),
    Phase.SERVING: (Phase.RELOADING, Phase.STOPPING),
    Phase.RELOADING: (Phase.SERVING, Phase.STOPPING),
    Phase.STOPPING: (),
}


class Lifecycle:
    """The current phase. `changed` is called with each new one."""

    def __init__(self, changed: Callable[[Phase], None] | None = None) -> None:
        self.phase = Phase.STARTING
        self._changed = changed

    def enter(self, phase: Phase) -> None:
        """Enter a phase. Does nothing if it cannot follow the current one."""
        if phase in _FOLLOWS[self.phase]:
            self.phase = phase
            if self._changed is not None:
                self._changed(phase)
