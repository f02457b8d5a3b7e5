"""Extension of a publisher's timeouts while a server quota delays its messages.

Thousands of messages may be in flight while a quota admits only a few per second. Their acks would time out,
and the publisher would resend them, which only adds to the backlog. The server therefore reports the first
delayed message, and the timeouts of that message and all later ones restart.

Invariant: earlier messages keep their timeouts, so a lost ack is detected as quickly as without a quota.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping

import anyio

from liftbridge.client._publish.future import PublishFuture
from liftbridge.protocol.names import DELAYS_HEADER

REPORT_DELAYS = {DELAYS_HEADER: "1"}
_WARNING_QUIET_PERIOD = 60.0  # a quota delay is logged only after this many seconds without any

logger = logging.getLogger("liftbridge.client")


class QuotaDelayTracker:
    """The quota delay notices that one publisher has received."""

    def __init__(self, stream: str, ack_timeout: float, retry_timeout: float) -> None:
        self._stream = stream
        self._ack_timeout = ack_timeout
        self._retry_timeout = retry_timeout
        self._notified_at = -math.inf

    def note(self, reason: str, first: str, in_flight: Mapping[str, PublishFuture]) -> None:
        """Restart the timeouts of the delayed messages, from the one with the correlation id `first`.

        `in_flight` is in sending order, by correlation id.
        """
        now = anyio.current_time()
        if now - self._notified_at > _WARNING_QUIET_PERIOD:
            logger.warning("the server slows down messages to stream %r: %s", self._stream, reason)
        self._notified_at = now
        deadline, give_up = now + self._ack_timeout, now + self._retry_timeout
        for future in reversed(list(in_flight.values())):
            future.deadline, future.give_up = max(future.deadline, deadline), max(future.give_up, give_up)
            if future.correlation_id == first:
                break

    def is_throttled(self, now: float) -> bool:
        """Return whether a quota has delayed messages recently."""
        return now < self._notified_at + self._ack_timeout

    async def wait(self, answered: Callable[[], Awaitable[object]]) -> None:
        """Await `answered()` for at most the ack timeout, which restarts with each quota delay notice."""
        since = anyio.current_time()
        while (left := max(since, self._notified_at) + self._ack_timeout - anyio.current_time()) > 0:
            with anyio.move_on_after(left):
                await answered()
                return
