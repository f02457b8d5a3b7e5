"""Sends NATS a copy of each message that a leader has stored directly (`direct_paths.py`).

The copies are for other NATS subscribers of the subject. The poller sends them in batches when it is idle,
for example during an fsync, and after at most five milliseconds. They stay queued until a PONG confirms that
NATS has them, and are resent if the connection is lost first.

Invariants:
- Copies and the messages that go through NATS leave in the order in which this server accepted them.
- While the queue is full, new messages go through NATS.

Tests: tests/system/server/test_server_direct.py.
"""

from __future__ import annotations

import logging

import trio

from liftbridge.native._wire import MAX_UNCONFIRMED_BYTES, NatsRepublishBuffer
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.net.sockets import ReadCycle

# How long to wait before a PING, so that one PONG confirms many republished messages. PINGs are kept rare
# because each one adds latency to other messages.
CONFIRM_DELAY = 0.1
# Once this many republished bytes are unconfirmed, the shorter BUSY_CONFIRM_DELAY is used, so that the queue
# does not fill up.
BUSY_BYTES = MAX_UNCONFIRMED_BYTES // 32
BUSY_CONFIRM_DELAY = 0.02

logger = logging.getLogger("liftbridge.nats.publishes")


class NatsRepublishQueue(NatsRepublishBuffer):
    """A queue that republishes messages to NATS after a local leader has stored them without going through
    NATS.

    The owner must run the task `run`, and call `lose` when the connection is lost.
    """

    def __init__(self, connection: NatsConnection, read_cycle: ReadCycle) -> None:
        super().__init__(read_cycle, connection.writer)
        self._connection = connection
        self._added = trio.Event()
        self._confirmed = trio.Event()
        self._reported = 0  # the value of `dropped` that was last logged

    def wake(self) -> None:
        """Wake the task `run`. The base class calls this when the queue becomes non-empty."""
        self._added.set()

    async def run(self) -> None:
        """Periodically confirm with a PING that NATS has received the copies, until cancelled."""
        busy = False
        while True:
            while not self.count:
                self._confirmed.set()
                self._added = trio.Event()
                await self._added.wait()
            await trio.sleep(BUSY_CONFIRM_DELAY if busy else CONFIRM_DELAY)
            busy = self.size >= BUSY_BYTES
            await self._connection.wait_connected()
            await self._confirm()
            self._report_dropped()

    async def _confirm(self) -> None:
        self.send()
        generation, size, count = self.generation, self.size, self.count
        try:
            await self._connection.flush()
        except NatsUnavailableError:
            return  # the connection logs the error, and `run` retries
        if self.generation == generation:  # otherwise the PONG came from a new connection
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
