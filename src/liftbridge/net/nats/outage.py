"""Logs outages of NATS: one line for all connections of a server.

A server has several connections, each of which initially retries several times per second. An outage is
logged only when it begins and when its cause changes.

Invariants:
* The first failure is logged at once.
* Alternating causes do not flood the log: the minimum interval between lines doubles, up to a minute.

Tests: tests/system/server/test_server_lifecycle.py.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

import trio

from liftbridge.util.backoff import ExponentialBackoff

# The backoff between log lines, in seconds.
FIRST_LOG_INTERVAL = 0.5
MAX_LOG_INTERVAL = 60.0

logger = logging.getLogger("liftbridge.nats")


class OutageLogger:
    """A rate-limited logger for failed NATS connection attempts, shared by several connections."""

    def __init__(self) -> None:
        self._waiting: set[object] = set()
        self._cause: frozenset[str] = frozenset()
        self._silent_until = 0.0
        self._backoff = ExponentialBackoff(FIRST_LOG_INTERVAL, MAX_LOG_INTERVAL)

    def failed(self, connection: object, failures: Collection[str]) -> None:
        """Record a failed connection attempt. `failures` has the reason for each NATS server."""
        now = trio.current_time()
        if not self._waiting:
            self._cause = frozenset()
            self._silent_until = now
            self._backoff.reset()
        self._waiting.add(connection)
        cause = frozenset(failures)  # connections may try the servers in different orders
        if cause != self._cause and now >= self._silent_until:
            self._cause = cause
            self._silent_until = now + self._backoff.next_delay()
            logger.warning("no NATS yet, trying again: %s", "; ".join(failures))

    def over(self, connection: object) -> None:
        """Record that a connection is no longer failing."""
        self._waiting.discard(connection)
