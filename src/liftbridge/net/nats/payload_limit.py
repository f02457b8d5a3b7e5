"""Keeps track of the largest payload that the NATS server of a connection accepts (`max_payload`).

NATS reports a changed limit only to new connections, so the limit is polled with a separate handshake. It is
stored in the connection's send buffer, where publishers check it.

Tests: tests/net/nats/test_nats_connection.py.
"""

from __future__ import annotations

import logging
import math

import trio

from liftbridge.net.nats.dialer import NatsDialer
from liftbridge.net.nats.link import LinkSet
from liftbridge.net.nats.probes import read_max_payload

DEFAULT_MAX_PAYLOAD = 1 << 20  # the default of nats-server
UNLIMITED_PAYLOAD = 64 << 20  # the most that nats-server permits
POLL_INTERVAL = 10.0
# An oversized message triggers an extra poll, but no more often than this.
MIN_REFRESH_INTERVAL = 1.0


class PayloadLimit:
    """The payload limit of one `NatsConnection`."""

    def __init__(self, links: LinkSet, dialer: NatsDialer, log: logging.Logger) -> None:
        self._writer = links.writer
        self._links = links
        self._dialer = dialer
        self._log = log
        self._polled_at = -math.inf
        self._poll_requested = trio.Event()
        self._polled = trio.Event()
        self.set(DEFAULT_MAX_PAYLOAD)

    def set(self, limit: int) -> None:
        """Apply a limit that NATS has reported. 0 or less means that it has none."""
        self._writer.max_message = limit if limit > 0 else UNLIMITED_PAYLOAD

    async def run(self) -> None:
        """Poll the limit until cancelled.

        All polls run in this task, because a handshake needs the asyncio loop, which RPC handlers lack.
        """
        while True:
            with trio.move_on_after(POLL_INTERVAL):
                await self._poll_requested.wait()
            self._poll_requested = trio.Event()
            await self._poll()
            self._polled_at = trio.current_time()
            self._polled.set()
            self._polled = trio.Event()

    async def refresh(self) -> None:
        """Wait for an extra poll, unless the last one was less than a second ago. `run` must be running."""
        if trio.current_time() - self._polled_at >= MIN_REFRESH_INTERVAL:
            self._poll_requested.set()
            await self._polled.wait()

    async def _poll(self) -> None:
        link = self._links.current
        if link is None:
            return
        limit = await read_max_payload(link.opened, self._dialer.name, self._dialer.credentials)
        if limit is None or link is not self._links.current:
            return
        before = self._writer.max_message
        self.set(limit)
        if self._writer.max_message != before:
            self._log.info("the maximum payload of NATS is now %d bytes, no longer %d", limit, before)
