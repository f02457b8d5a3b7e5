"""The rule by which a client decides that a server is silent. All calls share it.

An open connection proves nothing: the server may be frozen, a firewall may have forgotten the connection, or
the other end may be a proxy that has lost its server. So the client expects to hear something:

- A connection with open calls is pinged after `keepalive_interval`, and closed if it stays silent for another
  `keepalive_timeout`.
- A PING ends at a proxy, so a call may also have a limit of its own, `max_silence`, after which it fails with
  UNAVAILABLE. Behind a proxy, a subscription asks for heartbeats for this purpose.
- When a call is given up, whether by that limit, its deadline or its caller, and the connection has received
  nothing since a request was sent, the connection is retired. It takes no new calls.

In each case the connection reports the failure, and the router turns to another server. The pool also
retires its other quiet connections, which may have died of the same cause.

Invariants:
- Silence is counted in the ticks of a task, not by the clock. A blocked event loop or a suspended process
  cannot read, and adds at most one tick.
- A call is not silent while flow control may hold its server back, so a slow reader raises no alarm.

Tests: tests/client/connections/test_client_silence.py.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from liftbridge.client.errors import UnavailableError
from liftbridge.client.options import Options

MIN_UNANSWERED = 1.0
"""Seconds for which a request must be unanswered before a call that is given up retires its connection."""
BUSY_BYTES = 1024
"""A connection that receives this much in one tick is busy, so a response may be queued behind other data."""
_STEPS = 5  # attempts until `response_limit` reaches its maximum


class SilentCallError(UnavailableError):
    """A call has exceeded its `max_silence`."""


@dataclass(slots=True)
class ConnectionActivity:
    """What a connection has heard lately. Times are on the event loop's clock.

    Attributes:
        last_received: When data last arrived from the server.
        unanswered_since: When the first request after that was sent.
        received_in_tick: The bytes that have arrived since the last tick of the keepalive.
    """

    last_received: float
    unanswered_since: float = math.inf
    received_in_tick: int = 0


class SilenceTimer:
    """How long a connection or call has received nothing. Its owner sets `heard` when data arrives."""

    __slots__ = ("heard", "seconds")

    def __init__(self) -> None:
        self.heard = True
        self.seconds = 0.0

    def advance(self, tick: float, *, excused: bool) -> float:
        """Count a tick that has passed, unless silence was expected in it. Return the seconds of silence."""
        self.seconds = 0.0 if self.heard or excused else self.seconds + tick
        self.heard = False
        return self.seconds


def response_limit(options: Options, retries: int | None = None) -> float:
    """Return the `max_silence` of a call that servers answer at once, and that is safe to repeat.

    A proxy may send every third call to a frozen server, so the first attempts are given up early. The limit
    grows with the number of `retries`, so that a slow server gets its time.
    """
    longest = options.keepalive_timeout / 2
    return longest if retries is None else longest * min(retries + 1, _STEPS) / _STEPS
