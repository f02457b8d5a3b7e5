"""The state of one partition of a group member (`group_member.py`): its tenure and its position.

Invariant: a tenure only moves forward. A partition that is granted again gets a new `OwnedPartition`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass, field

from liftbridge.protocol.names import FROM_OLDEST

RESPONSE_OVERHEAD = 256
"""The credit that a response costs a session in addition to its records, so that small ones count too."""


def cursor_before(offset: int) -> int:
    """Return the position of a group that reads `offset` next."""
    return offset - 1 if offset else FROM_OLDEST


@dataclass(eq=False, slots=True)
class Position:
    """A member's progress in one partition, which is kept even after the partition is revoked."""

    created: int
    """When the stream was created."""
    handled: int = -1
    """The last offset that this member handled, or -1 if there is none since the last `adopt`."""
    stored: int = -1
    """The cursor of the group, as far as this member knows."""

    @property
    def is_newer(self) -> bool:
        """Whether this member has progress that is not stored yet."""
        return self.handled not in (-1, self.stored)

    def adopt(self, cursor: int) -> int:
        """Continue from the group's stored cursor, unless this member has already handled later messages.

        Returns the offset after which reading continues, -1 if there is no position, or FROM_OLDEST.
        """
        was_reset = cursor < self.stored
        if was_reset or self.handled == self.stored or self.handled <= cursor:
            self.handled = -1
        self.stored = cursor
        return cursor if self.handled == -1 else self.handled


class Tenure(enum.IntEnum):
    """What a member may still do with a partition."""

    GRANTED = enum.auto()
    """Deliver messages and store the position."""
    REVOKED = enum.auto()
    """Let the program finish what it has received, and store the position."""
    LOST = enum.auto()
    """Nothing, because another member may have it already."""


@dataclass(eq=False, slots=True)
class OwnedPartition:
    """A partition from its assignment until its release."""

    stream: str
    partition: int
    tenure: Tenure = Tenure.GRANTED
    position: Position = field(default_factory=lambda: Position(0))
    at_end: bool = False
    """Whether it has nothing more to deliver, because it is read-only."""
    has_start: bool = False
    """Whether the group's start was known to be stored before the cursor was fetched."""
    has_own_start: bool = False
    """Whether the program has supplied the start position."""
    stop_reading: Callable[[], None] = lambda: None
    """Called when the partition is revoked. The task that reads it sets this, to be cancelled."""

    @property
    def key(self) -> tuple[str, int]:
        return self.stream, self.partition

    @property
    def revoked(self) -> bool:
        return self.tenure is not Tenure.GRANTED

    @property
    def lost(self) -> bool:
        return self.tenure is Tenure.LOST

    @property
    def needs_storing(self) -> bool:
        return self.position.is_newer and not self.lost

    def revoke(self, tenure: Tenure = Tenure.REVOKED) -> None:
        self.tenure = max(self.tenure, tenure)
        self.stop_reading()

    def start_at(self, offset: int) -> int:
        """Replace the group's position with the program's, and return it."""
        self.has_own_start = True
        self.position.handled = cursor_before(offset)
        return self.position.handled
