"""Logs outages of NATS: one line for all connections of a server.

A server has several connections, and each tries several times per second at first. The log has a line when
the outage begins, and when its cause changes.

Invariants:
* The first failure is logged at once.
* Alternating causes do not fill the log: after each line, the next one waits twice as long, up to a minute.
  The last line then has the cause at that time.

Tests: tests/system/server/test_server_lifecycle.py.
"""

from __future__ import annotations

import logging
from collections.abc import Collection

import trio

# Seconds.
FIRST_SILENCE = 0.5
LONGEST_SILENCE = 60.0

logger = logging.getLogger("liftbridge.nats")


class Outage:
    """An outage of NATS, as several connections see it. See the module."""

    def __init__(self) -> None:
        self._waiting: set[object] = set()
        self._cause: frozenset[str] = frozenset()
        self._silent_until = 0.0
        self._silence = FIRST_SILENCE

    def failed(self, connection: object, failures: Collection[str]) -> None:
        """No connection could be made. `failures` has the reason for each server."""
        now = trio.current_time()
        if not self._waiting:
            self._cause, self._silent_until, self._silence = frozenset(), now, FIRST_SILENCE
        self._waiting.add(connection)
        cause = frozenset(failures)  # connections may try the servers in different orders
        if cause != self._cause and now >= self._silent_until:
            self._cause, self._silent_until = cause, now + self._silence
            self._silence = min(self._silence * 2, LONGEST_SILENCE)
            logger.warning("no NATS yet, trying again: %s", "; ".join(failures))

    def over(self, connection: object) -> None:
        """A connection has been made, or is closed."""
        self._waiting.discard(connection)
