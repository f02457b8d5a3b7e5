"""Keeps a publisher patient while its messages wait for a quota of the server.

Thousands of messages may be in flight, and a quota may let only a few pass per second. Their acks would time
out, and the publisher would send them again behind those that wait. So the server tells which message is the
first that waits, and the time limits of that one and all later ones begin again.

Invariant: earlier messages keep their time limits, so a lost ack is noticed as without a quota.

Tests: tests/system/server/test_server_quotas.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping

import anyio

from liftbridge.client._publish.future import PublishFuture
from liftbridge.proto import api_pb2

TELL_DELAYS = {"liftbridge-delays": "1"}
_QUIET_SECONDS = 60.0  # after so long without a delay, the next one is logged again

logger = logging.getLogger("liftbridge.client")


class Delays:
    """What the servers have told one publisher about delays."""

    def __init__(self, stream: str, ack_timeout: float, retry_timeout: float) -> None:
        self._stream = stream
        self._ack_timeout = ack_timeout
        self._retry_timeout = retry_timeout
        self._told = -math.inf

    def note(self, delay: api_pb2.PublishDelay, in_flight: Mapping[str, PublishFuture]) -> None:
        """Handle a notice. `in_flight` has the messages by correlation id, in the order of sending."""
        now = anyio.current_time()
        if now - self._told > _QUIET_SECONDS:
            logger.warning("the server slows down messages to stream %r: %s", self._stream, delay.reason)
        self._told = now
        deadline, give_up, first = now + self._ack_timeout, now + self._retry_timeout, delay.correlationId
        for future in reversed(list(in_flight.values())):
            future.deadline, future.give_up = max(future.deadline, deadline), max(future.give_up, give_up)
            if future.correlation_id == first:
                break

    async def wait(self, answered: Callable[[], Awaitable[object]]) -> None:
        """Wait for an answer, until the server has told of no delay for the timeout of acks."""
        since = anyio.current_time()
        while (left := max(since, self._told) + self._ack_timeout - anyio.current_time()) > 0:
            with anyio.move_on_after(left):
                await answered()
                return
