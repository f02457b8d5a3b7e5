"""Sends NATS a copy of each message that a leader has stored directly (`direct_paths.py`).

The copies are for other NATS subscribers of the subject. The poller sends them in batches when it is idle,
for example during an fsync, and after at most 25 milliseconds. They stay queued until a PONG confirms that
NATS has them, and are resent if the connection is lost first.

NATS delivers a copy back to the leader, which drops it. Turning off echo on the connection would avoid that,
but would also hide the copy from this server's other streams, to which a subject mapping in NATS may route
it.

Invariant: copies and the messages that go through NATS leave in the order in which they were queued.
While a slow subscriber stalls the connection, they are queued in the turns of their streams
(`net/nats/pacing.py`).

Tests: tests/system/server/test_server_direct.py.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress

import trio

from liftbridge.native._wire import NatsRepublishQueueBase, WaitingCommands, WaitingPart
from liftbridge.net.nats.backlog import Traffic
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.containment import contained

# How long to wait before a PING, so that one PONG confirms many republished messages. PINGs are kept rare
# because each one adds latency to other messages.
CONFIRM_DELAY = 0.1
# If a confirmation takes longer than this, further messages are stored only after NATS has their copies.
OVERDUE_SECONDS = 1.0

logger = logging.getLogger("liftbridge.nats.publishes")


class NatsRepublishQueue(NatsRepublishQueueBase):
    """A queue that republishes messages to NATS after a local leader has stored them without going through
    NATS.

    The base class (`native/wire/direct.pxi`) queues and sends the copies, and this class has them confirmed.
    The owner must run the task `run`, and call `lose` when the connection `publishes` is lost.
    """

    def __init__(self, publishes: NatsConnection, read_cycle: ReadCycle) -> None:
        self._now = trio.lowlevel.current_clock().current_time
        super().__init__(read_cycle, publishes.writer, self._now, publishes.pacer)
        self._pacer = publishes.pacer
        self._connection = publishes
        self._read_cycle = read_cycle
        self._timer = trio.CancelScope()  # ends when the next confirmation is due
        self._confirmed = trio.Event()
        self._reported = 0  # the value of `dropped` that was last logged

    def wake(self) -> None:
        """Schedule the next confirmation. The base class calls this."""
        if self.is_urgent:
            self._timer.cancel()
        elif self.count:
            self._timer.deadline = min(self._timer.deadline, self._now() + CONFIRM_DELAY)

    def add_waiting_part(self, stream: str, part: WaitingPart) -> bool:
        if fits := self._pacer.admits(Traffic.COPIES, stream):
            self._pacer.add(Traffic.COPIES, stream, part)
        return fits

    def add_waiting_messages(self, stream: str, commands: WaitingCommands) -> None:
        self._pacer.add(Traffic.MESSAGES, stream, commands)

    def has_backlog(self, stream: str) -> bool:
        return self._pacer.has_backlog(Traffic.MESSAGES, stream)

    async def run(self) -> None:
        """Periodically confirm with a PING that NATS has received the copies, until cancelled."""
        while True:
            with trio.CancelScope() as self._timer:
                self.wake()
                await trio.sleep_forever()
            self.overdue_at = self._now() + OVERDUE_SECONDS
            await self._confirm()
            self.overdue_at = math.inf
            self._notify()
            self._report_dropped()

    async def _confirm(self) -> None:
        """Wait until NATS has the copies so far, on this connection or a later one."""
        while True:
            await self._connection.wait_connected()
            self.is_urgent = False
            self.send()
            generation = self.generation
            size = self.size
            count = self.count
            with suppress(NatsUnavailableError):
                await self._connection.flush()
                if self.generation == generation:  # otherwise the PONG came from a new connection
                    self.confirm(size, count)
                    return
            await trio.sleep(CONFIRM_DELAY)

    def _notify(self) -> None:
        waiters = self.waiters
        self.waiters = {}
        with self._read_cycle:
            for appender in waiters:
                with contained("nats_copies"):
                    appender.on_confirmation()
        self._confirmed.set()
        self._confirmed = trio.Event()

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
