"""Extension of a publisher's timeouts while its messages wait for their turn.

Thousands of messages may be in flight while a slow link, an overloaded server or a quota admits only a few
per second. Resending them would only add to the backlog. A message's timeouts therefore stand still while the
messages that were sent before it or with it make progress: their bytes reach the server (`uplink.py`), they
are acked, or the server reports that a quota delays them.

Invariant: later uploads extend no timeout, so a lost ack is detected however busy the publisher is.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping

import anyio

from liftbridge.client._connections.uplink import Upload
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.per_message import start_timeouts
from liftbridge.protocol.names import DELAYS_HEADER

REPORT_DELAYS = {DELAYS_HEADER: "1"}
_WARNING_QUIET_PERIOD = 60.0  # a quota delay is logged only after this many seconds without any

logger = logging.getLogger("liftbridge.client")


class AckTimeouts:
    """The progress of one publisher's uploads, and the quota delay notices that it has received."""

    def __init__(self, stream: str, ack_timeout: float, retry_timeout: float) -> None:
        self._stream = stream
        self._ack_timeout = ack_timeout
        self._retry_timeout = retry_timeout
        self._notified_at = -math.inf
        self._uploads: list[Upload] = []  # in sending order

    def start(self, futures: list[PublishFuture], now: float) -> Upload:
        """Start the timeouts of messages that are about to be sent together."""
        upload = Upload(now)
        self._uploads.append(upload)
        start_timeouts(futures, upload, now + self._ack_timeout, now + self._retry_timeout)
        return upload

    def extend(self, in_flight: Collection[PublishFuture]) -> None:
        """Postpone the timeouts by the time in which there was progress, and drop finished uploads."""
        latest = -math.inf
        for upload in self._uploads:
            upload.moved_at = latest = max(latest, upload.last_progress())
        unfinished = set(self._uploads[-1:])  # `wait` needs the last one
        for future in in_flight:
            if future.upload is not None:
                unfinished.add(future.upload)
                delay = future.upload.moved_at + self._ack_timeout - future.deadline
                if delay > 0:
                    future.deadline += delay
                    future.give_up += delay
        self._uploads = [each for each in self._uploads if each in unfinished]

    def on_quota_delay(self, reason: str, first: str, in_flight: Mapping[str, PublishFuture]) -> None:
        """Restart the timeouts of the delayed messages, from the one with the correlation id `first`.

        `in_flight` is in sending order, by correlation id.
        """
        now = anyio.current_time()
        if now - self._notified_at > _WARNING_QUIET_PERIOD:
            logger.warning("the server slows down messages to stream %r: %s", self._stream, reason)
        self._notified_at = now
        deadline = now + self._ack_timeout
        give_up = now + self._retry_timeout
        for future in reversed(list(in_flight.values())):
            future.deadline, future.give_up = max(future.deadline, deadline), max(future.give_up, give_up)
            if future.correlation_id == first:
                break

    def is_throttled(self, now: float) -> bool:
        """Return whether a quota has delayed messages recently."""
        return now < self._notified_at + self._ack_timeout

    def _last_progress(self) -> float:
        return max(self._notified_at, self._uploads[-1].last_progress() if self._uploads else -math.inf)

    async def wait(self, answered: Callable[[], Awaitable[object]]) -> None:
        """Await `answered()` for at most the ack timeout, which restarts whenever there is progress."""
        since = anyio.current_time()
        while (left := max(since, self._last_progress()) + self._ack_timeout - anyio.current_time()) > 0:
            with anyio.move_on_after(left):
                await answered()
                return
