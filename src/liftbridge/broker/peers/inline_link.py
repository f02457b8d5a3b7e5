"""The base of data and publish links, which handle messages in the read cycle that receives them.

What a cycle adds to `output` leaves in one frame at its end, so a message wakes no task
(docs/internals/data-path.md). The link's tasks send heartbeats, and continue if the connection is full or one
read has brought too much work.

Invariant: messages are handled in order, and none after the link is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

import trio

from liftbridge.broker.events import AutoResetEvent
from liftbridge.native._replication import LinkOutput
from liftbridge.native._wire import MessageIntake
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.grpc_messages import message_frame

from . import link_limits
from .call_pipe import HandshakeChannel
from .link import PeerLink
from .model import ServerIdentity


class InlineLink(PeerLink):
    """A link whose messages are handled without a task.

    Attributes:
        handle: handles a message, and may return how much work that was. It raises ValueError for an invalid
            one, and must be set before the link's `work` first waits.
    """

    max_work: ClassVar[float]  # without letting other tasks run
    max_queued: ClassVar[float]  # in bytes

    handle: Callable[[bytes], int | None]

    def __init__(self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle) -> None:
        PeerLink.__init__(self, messages, other)
        self.read_cycle = read_cycle
        self._due = AutoResetEvent()
        self.output = LinkOutput(
            self._pipe.send_at_once, self._due.set, self.lose, read_cycle, self.max_queued
        )
        self._intake: MessageIntake | None = None

    def lose(self, reason: str) -> None:
        super().lose(reason)
        self.output.close()
        if self._intake is not None:
            self._intake.close()

    async def _read(self) -> None:
        if self.lost is not None:
            return
        self._intake = MessageIntake(self.handle, lambda error: self.lose(str(error)), self.max_work)
        self._pipe.set_intake(self._intake)
        messages = b"".join(map(message_frame, self._early_messages))
        while True:
            position = 0
            while position < len(messages):
                if position:
                    await trio.lowlevel.checkpoint()
                with self.read_cycle:
                    position = self._intake.take(messages, position)
            messages = await self._pipe.receive_batch()

    async def _write(self) -> None:
        queue = self.output.queue
        while True:
            with trio.move_on_after(link_limits.HEARTBEAT_INTERVAL) as idle:
                await self._due.wait()
            with self.read_cycle:
                self._add_periodic_records()
                if idle.cancelled_caught:
                    self.output.add_message(b"")
                self.output.flush()
            while queue:
                await self._pipe.send(queue[0])
                self.output.remove_sent()
            with self.read_cycle:
                self._on_sent()

    def _add_periodic_records(self) -> None:
        """Add what must be sent at least with each heartbeat."""

    def _on_sent(self) -> None:
        """Continue to send, because the queue is empty."""
