"""The timeouts of a client connection: for the preface, incomplete frames, idleness and keepalive PINGs.

The reader records when data arrives, and one task per connection waits for the first timeout to expire.
"""

import enum
import math
from collections.abc import Callable

import trio

from .limits import RpcLimits


class TimeoutKind(enum.Enum):
    """A timeout of a client connection. The value is the reason that is logged when it expires."""

    PREFACE = "no HTTP/2 preface in time"
    INCOMPLETE_FRAME = "a frame or a header block takes too long"
    IDLE = "no calls for a long time"
    KEEPALIVE = "it does not answer"


class ConnectionTimeouts:
    """The timeouts of one connection, on Trio's clock."""

    __slots__ = ("_limits", "has_settings", "idle_since", "incomplete_since", "last_received")

    def __init__(self, limits: RpcLimits) -> None:
        self._limits = limits
        self.has_settings = False  # the client's SETTINGS have arrived
        self.last_received = trio.current_time()  # when the client last sent something
        self.idle_since: float | None = self.last_received  # the end of the last call; None during calls
        self.incomplete_since: float | None = None  # start of an incomplete frame or header block

    def set_incomplete(self, *, pending: bool, in_block: bool, progress: bool) -> None:
        """Record whether a frame (`pending`) or a header block is incomplete.

        `progress` means that the last read completed a frame, which restarts the timeout.
        """
        if not in_block and not pending:
            self.incomplete_since = None
        elif self.incomplete_since is None or (progress and not in_block):
            self.incomplete_since = self.last_received

    async def wait_expired(self, ping: Callable[[], None]) -> TimeoutKind:
        """Wait until a timeout expires, and return its kind. `ping` sends a keepalive PING to the client."""
        limits = self._limits
        await trio.sleep(limits.preface_timeout)
        if not self.has_settings:
            return TimeoutKind.PREFACE
        while True:
            now = trio.current_time()
            ping_due = self.last_received + limits.keepalive_interval
            idle = math.inf if self.idle_since is None else self.idle_since + limits.idle_timeout
            begun = self.incomplete_since
            late = math.inf if begun is None else begun + limits.request_timeout
            if now >= late:
                return TimeoutKind.INCOMPLETE_FRAME
            if now >= idle:
                return TimeoutKind.IDLE
            if now >= ping_due:
                ping()
                await trio.sleep_until(now + limits.keepalive_timeout)
                if self.last_received < now:
                    return TimeoutKind.KEEPALIVE
            await trio.sleep_until(min(ping_due, idle, late, now + limits.request_timeout))
