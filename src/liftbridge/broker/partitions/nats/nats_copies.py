"""Sends NATS a copy of each message that a leader has stored directly (`direct_paths.py`).

The copies are for other NATS subscribers of the subject. The poller sends them in batches when it is idle,
for example during an fsync, and after at most five milliseconds. They stay queued until a PONG confirms that
NATS has them, and are resent if the connection is lost first.

NATS delivers a copy back to the leader, which proves that it still routes the subject, but triples the cost.
Under load, the copies therefore take the ingest connection, which has the option `echo: false`. They return
to the publishing connection for a moment twice per second, and whenever a message has to go through NATS.

Invariants:
- Copies and the messages that go through NATS leave in the order in which this server accepted them. The
  connection changes only when NATS has confirmed everything that was sent on the previous one.
- While the queue is full, publishers wait.

Tests: tests/system/server/test_server_direct.py.
"""

from __future__ import annotations

import logging
import math

import trio

from liftbridge.broker.events import AutoResetEvent
from liftbridge.native._wire import MAX_UNCONFIRMED_BYTES, NatsRepublishBuffer
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.net.nats.link import FLUSH_TIMEOUT
from liftbridge.net.sockets import ReadCycle

# How long to wait before a PING, so that one PONG confirms many republished messages. PINGs are kept rare
# because each one adds latency to other messages.
CONFIRM_DELAY = 0.1
# With this many bytes per confirmation, the copies avoid the echo.
BUSY_BYTES = MAX_UNCONFIRMED_BYTES // 32
# How long the copies go without the echo, and then with it. Direct paths close after a second without one.
UNECHOED_SECONDS = 0.5
ECHOED_SECONDS = 0.01
# How long the echo stays on after a message has needed it, because such messages wait for a change.
ECHO_HOLD_SECONDS = 0.05

logger = logging.getLogger("liftbridge.nats.publishes")


class NatsRepublishQueue(NatsRepublishBuffer):
    """A queue that republishes messages to NATS after a local leader has stored them without going through
    NATS.

    The owner must run the task `run`, and call `lose` when the connection `publishes` is lost.
    """

    def __init__(self, publishes: NatsConnection, ingest: NatsConnection, read_cycle: ReadCycle) -> None:
        super().__init__(read_cycle, publishes.writer)
        self._connection = self._publishes = publishes
        self._ingest = ingest
        ingest.on_lost = self._abandon_ingest
        self._change_at = -math.inf  # when the other connection is due
        self._woken = AutoResetEvent()
        self._confirmed = trio.Event()
        self._reported = 0  # the value of `dropped` that was last logged

    def wake(self) -> None:
        """Wake the task `run`. The base class calls this."""
        self._woken.set()

    async def run(self) -> None:
        """Periodically confirm with a PING that NATS has received the copies, until cancelled."""
        while True:
            while self.is_echoed and not (self.count or self.is_urgent):
                await self._woken.wait()
            with trio.move_on_after(CONFIRM_DELAY):
                while not self.is_urgent:
                    await self._woken.wait()
            await self._publishes.wait_connected()
            await self._confirm()
            self.is_urgent = False
            self._notify()
            self._report_dropped()

    async def wait_confirmation(self) -> None:
        """Wait for the end of the next confirmation, or the loss of the connection, if one is urgent."""
        if self.is_urgent and self._publishes.connected:
            await self._confirmed.wait()

    def _notify(self) -> None:
        self._confirmed.set()
        self._confirmed = trio.Event()

    def lose(self) -> None:
        super().lose()
        self._change_to(self._publishes)
        self._notify()

    def _abandon_ingest(self) -> None:
        if not self.is_echoed:
            self.lose()

    async def _confirm(self) -> None:
        self.send()
        generation, size, count = self.generation, self.size, self.count
        self._extend_echo()
        self.is_paused = self._due_connection(size) is not self._connection
        try:
            # The ingest connection may not be read for a long time, if a disk is stuck.
            with trio.fail_after(math.inf if self.is_echoed else FLUSH_TIMEOUT):
                await self._connection.flush()
        except (NatsUnavailableError, trio.TooSlowError):
            self._abandon_ingest()  # `run` retries
        else:
            if self.generation == generation:  # otherwise the PONG came from a new connection
                self.confirm(size, count)
                if self.is_paused:
                    self._extend_echo()
                    self._change_to(self._due_connection(size) if self.is_echoed else self._publishes)
        self.is_paused = False
        self.send()

    def _extend_echo(self) -> None:
        """Keep the echo on for longer, if a message has needed it since the last call."""
        if self.is_echoed and self.needs_echo:
            self.needs_echo, self._change_at = False, trio.current_time() + ECHO_HOLD_SECONDS

    def _due_connection(self, size: int) -> NatsConnection:
        """Return the connection for the next copies, if `size` bytes have accumulated."""
        now, ingest = trio.current_time(), self._ingest
        # Only within one NATS server does a PONG keep later messages from overtaking.
        is_usable = ingest.ready and ingest.server_name == self._publishes.server_name
        if not self.is_echoed:
            return ingest if is_usable and now < self._change_at and not self.needs_echo else self._publishes
        return ingest if is_usable and now >= self._change_at and size >= BUSY_BYTES else self._publishes

    def _change_to(self, connection: NatsConnection) -> None:
        if connection is not self._connection:
            self._connection = connection
            self._ingest.writer.max_message = self._publishes.max_payload  # only that one is kept current
            self.use(connection.writer, is_echoed=connection is self._publishes)
            self._change_at = trio.current_time() + (ECHOED_SECONDS if self.is_echoed else UNECHOED_SECONDS)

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
                await self._confirmed.wait()
        finally:
            if self.count:
                logger.warning(
                    "subscribers on NATS may miss the last %d messages that were stored here, because NATS "
                    "has not confirmed them",
                    self.count,
                )
