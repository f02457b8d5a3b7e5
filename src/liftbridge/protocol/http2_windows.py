"""The receive windows of an HTTP/2 connection to a server, without I/O.

HTTP/2 has two kinds of window, and each has one job here:

- The connection's window limits what is in flight on the link. It is an `AdaptiveWindow`, and its credit
  returns when data arrives, so a call that is not read delays no other.
- A call's window limits what waits for its reader, so its credit returns when the reader takes data. It grows
  beyond its initial size only if the reader takes more than that in two round trips.

Invariants:
- The calls of a connection together never exceed their initial windows by more than `MAX_TOTAL_GROWTH`.
- A probe is sent only after DATA has arrived since the answer to the previous one. gRPC servers close a
  connection that pings more often than they send.

Tests: tests/protocol/test_http2_windows.py, tests/virtual/test_virtual_far_readers.py.
"""

from __future__ import annotations

import math

from liftbridge.protocol import http2
from liftbridge.protocol.adaptive_window import MIN_BYTES, AdaptiveWindow

MAX_TOTAL_GROWTH = 64 * 1024 * 1024
WINDOW_PING = b"liftwndw"
"""The payload of the PINGs that measure the queue on the link."""

_INITIAL_IN_FLIGHT = 1024 * 1024
_MAX_IN_FLIGHT = 64 * 1024 * 1024
_UPDATES_PER_WINDOW = 4
_STEP_BYTES = MIN_BYTES // _UPDATES_PER_WINDOW  # smaller amounts of DATA are only added up


class ConnectionWindow:
    """What a server may send on a connection. Methods that return bytes return the frames to send, if any.

    Args:
        call_window: The initial window of a call. The connection's own window starts no smaller.

    Attributes:
        link: The estimate of the link, which also has its round trip.
        growth: By how much the windows of all calls exceed their initial size.
    """

    def __init__(self, call_window: int) -> None:
        self.link = AdaptiveWindow(max(call_window, _INITIAL_IN_FLIGHT), max(call_window, _MAX_IN_FLIGHT))
        self.growth = 0
        self._credit = http2.DEFAULT_WINDOW  # includes `_uncounted`
        self._uncounted = 0
        self._opened_at: float | None = None
        self._awaits_answer = False  # also while `link` has abandoned the probe

    def open(self, now: float) -> bytes:
        """Return the frame that follows the first SETTINGS."""
        self._opened_at = now
        return self._renew()

    def on_settings_ack(self, now: float) -> None:
        if self._opened_at is not None:
            self.link.on_idle_round_trip(now - self._opened_at)
            self._opened_at = None

    def on_read(self, size: int, pause: float) -> None:
        """Note that the socket has returned `size` bytes, `pause` seconds after the previous ones."""
        if size >= MIN_BYTES and pause > self.link.horizon:
            # The bytes have waited for a blocked event loop, which a probe would mistake for a full link.
            self.link.abandon_probe()

    def on_data(self, size: int, now: float) -> bytes:
        """Count the payload of DATA frames, including their padding."""
        self._uncounted += size
        if self._uncounted < _STEP_BYTES:
            return b""
        self._count(now)
        if self._awaits_answer or not self.link.wants_probe(now):
            return self._renew()
        self.link.begin_probe(now)
        self._awaits_answer = True
        return self._renew() + http2.frame(http2.PING, 0, 0, WINDOW_PING)

    def on_probe_answer(self, now: float) -> bytes:
        """Handle the answer to a PING with the payload `WINDOW_PING`."""
        self._count(now)
        self._awaits_answer = False
        self.link.end_probe(now)
        return self._renew()

    def _count(self, now: float) -> None:
        self.link.on_delivered(self._uncounted, now)
        self._credit -= self._uncounted
        self._uncounted = 0

    def _renew(self) -> bytes:
        size = self.link.size
        increment = size - self._credit
        # Beside a busy upload, credit that is withheld would leave more of the link unused.
        if increment * _UPDATES_PER_WINDOW * (2 if self.link.has_rival else 1) < size:
            return b""
        self._credit = size
        return http2.window_update(0, increment)


class CallWindow:
    """The size of a call's window, which follows the rate of its reader until `close`.

    HTTP/2 cannot take credit back, so a call that becomes idle keeps its size. It therefore gets at most half
    of what the other calls have left of the connection's total.
    """

    __slots__ = ("_connection", "_initial", "_recent", "_updated_at", "size")

    def __init__(self, connection: ConnectionWindow, initial: int) -> None:
        self.size = initial
        self._connection = connection
        self._initial = initial
        self._recent = 0.0  # a moving sum of what the reader takes within the link's horizon
        self._updated_at = -math.inf

    def on_consumed(self, size: int, now: float) -> int:
        """Adapt to `size` bytes that the reader has taken, and return the credit that replaces them."""
        link = self._connection.link
        self._recent = self._recent * math.exp((self._updated_at - now) / link.horizon) + size
        self._updated_at = now
        # The rest of the horizon would only lengthen the buffers of readers on a local network.
        wanted = int(self._recent / link.horizon * 2 * link.round_trip)
        others = self._connection.growth - (self.size - self._initial)
        allowed = self._initial + (MAX_TOTAL_GROWTH - others) // 2
        change = max(min(wanted, allowed), self._initial, self.size - size) - self.size
        self._resize(change)
        return size + change

    def close(self) -> None:
        """Return the growth to the connection, once the call buffers nothing more."""
        self._resize(self._initial - self.size)

    def _resize(self, change: int) -> None:
        self.size += change
        self._connection.growth += change
