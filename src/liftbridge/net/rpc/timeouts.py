"""The timeouts of a connection: for the preface, the rest of a frame, a call, or any byte at all.

The reader records what arrives. One task waits for the first of these timeouts, and returns which one it was.
"""

import enum
import math
from collections.abc import Callable

import trio

from .limits import Limits


class Exhausted(enum.Enum):
    """The event that did not happen in time."""

    PREFACE = enum.auto()
    REST = enum.auto()
    """The rest of a frame or header block."""
    CALLS = enum.auto()
    SIGN_OF_LIFE = enum.auto()


class Timeouts:
    """The timeouts of one connection, on Trio's clock."""

    __slots__ = ("_incomplete_since", "_limits", "has_settings", "idle_since", "last_received")

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.has_settings = False  # the client's SETTINGS have arrived
        self.last_received = trio.current_time()  # when the client last sent something
        self.idle_since: float | None = self.last_received  # the end of the last call; None during calls
        self._incomplete_since: float | None = None  # start of an incomplete frame or header block

    @property
    def waits_for_rest(self) -> bool:
        """Whether the rest of a frame or header block is missing."""
        return self._incomplete_since is not None

    def note_incomplete(self, *, pending: bool, in_block: bool, progress: bool) -> None:
        """Record whether a frame (`pending`) or a header block is incomplete.

        `progress` says that another frame is complete now.
        """
        if not in_block and not pending:
            self._incomplete_since = None
        elif self._incomplete_since is None or (progress and not in_block):
            self._incomplete_since = self.last_received

    async def exhausted(self, ping: Callable[[], None]) -> Exhausted:
        """Wait until a timeout expires. `ping` asks the client for a response."""
        limits = self._limits
        await trio.sleep(limits.preface_timeout)
        if not self.has_settings:
            return Exhausted.PREFACE
        while True:
            now = trio.current_time()
            asleep = self.last_received + limits.keepalive_interval
            idle = math.inf if self.idle_since is None else self.idle_since + limits.idle_timeout
            begun = self._incomplete_since
            late = math.inf if begun is None else begun + limits.request_timeout
            if now >= late:
                return Exhausted.REST
            if now >= idle:
                return Exhausted.CALLS
            if now >= asleep:
                ping()
                await trio.sleep_until(now + limits.keepalive_timeout)
                if self.last_received < now:
                    return Exhausted.SIGN_OF_LIFE
            await trio.sleep_until(min(asleep, idle, late, now + limits.request_timeout))
