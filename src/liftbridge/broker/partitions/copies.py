"""Sends NATS a copy of each message that a leader has stored directly (`direct_paths.py`).

Other subscribers of the subject get these copies. The poller sends them together when it rests: while their
messages are synced, or after five milliseconds at most. They stay here until a PONG shows that NATS has them.
If the connection is lost before, the next one sends them again.

Invariants:
- Copies and the messages that go through NATS leave in the order in which this server took them.
- While the queue is full, new messages go through NATS.

Tests: tests/system/server/test_server_direct.py.
"""

from __future__ import annotations

import logging

import trio

from liftbridge.native._wire import MAX_UNCONFIRMED_BYTES, CopyQueue
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.net.sockets import Turn

# The pause before a PING, so that one confirms many copies. Each delays the messages that arrive meanwhile.
CONFIRM_SECONDS = 0.1
# After so many bytes the pause is shorter, so that the queue does not fill.
MANY_BYTES = MAX_UNCONFIRMED_BYTES // 32
CONFIRM_MANY_SECONDS = 0.02

logger = logging.getLogger("liftbridge.nats.publishes")


class Copies(CopyQueue):
    """The copies for one connection. Call `run`, and `lose` when the connection was lost."""

    def __init__(self, connection: NatsConnection, turn: Turn) -> None:
        super().__init__(turn, connection.writer)
        self._connection = connection
        self._added = trio.Event()
        self._confirmed = trio.Event()
        self._reported = 0  # of `dropped`

    def wake(self) -> None:
        """The queue has got its first copy."""
        self._added.set()

    async def run(self) -> None:
        """Have the copies confirmed, until cancelled."""
        many = False
        while True:
            while not self.count:
                self._confirmed.set()
                self._added = trio.Event()
                await self._added.wait()
            await trio.sleep(CONFIRM_MANY_SECONDS if many else CONFIRM_SECONDS)
            many = self.size >= MANY_BYTES
            await self._connection.wait_connected()
            await self._confirm()
            self._report_dropped()

    async def _confirm(self) -> None:
        self.send()
        generation, size, count = self.generation, self.size, self.count
        try:
            await self._connection.flush()
        except NatsUnavailableError:
            return  # the connection logs that, and `run` tries again
        if self.generation == generation:  # otherwise the PONG is that of another connection
            self.confirm(size, count)

    def _report_dropped(self) -> None:
        if self.dropped > self._reported:
            logger.error(
                "subscribers on NATS miss %d stored messages, because max_payload was lowered to %d bytes "
                "while they were published",
                self.dropped - self._reported,
                self._connection.max_payload,
            )
            self._reported = self.dropped

    async def drain(self) -> None:
        """Wait until NATS has all copies. If this is cancelled, it logs how many may be missing."""
        try:
            while self.count:
                self._confirmed = trio.Event()
                await self._confirmed.wait()
        finally:
            if self.count:
                logger.warning(
                    "subscribers on NATS may miss the last %d messages that were stored here, because NATS "
                    "has not confirmed them",
                    self.count,
                )
