"""The common part of all links, which handle messages in the read cycle that receives them.

What a cycle adds to `output` leaves in one frame at its end, so a message wakes no task
(docs/internals/data-path.md). The link's tasks send heartbeats, and continue if the connection is full or one
read has brought too much work.

A link is lost when the other server closes it, violates the protocol, or is silent for too long. A
server sends at least one message every `HEARTBEAT_INTERVAL`, so a working link is never silent.

Invariants:
- Messages are handled in order, and none after the link is lost.
- Whatever ends a link, `run` returns and `lost` has the reason. Only unexpected errors from `work` propagate.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import ClassVar

import trio

from liftbridge.native._replication import LinkOutput
from liftbridge.native._wire import MessageDispatcher
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.util.exception_groups import leaves
from liftbridge.util.wakeup import Wakeup

from . import link_limits
from .call_pipe import HandshakeChannel
from .model import LinkError, PeerLinkKind, ServerIdentity

if sys.version_info < (3, 11):
    from exceptiongroup import BaseExceptionGroup

# If the watchdog oversleeps by this many seconds, the process was suspended and may have unread messages.
_SUSPENSION_THRESHOLD = 0.1


class PeerLink:
    """A link to an authenticated server. `messages` is the connection after the handshake.

    Attributes:
        other: the identity of the other server.
        dialed: the address that this server connected to, or None if the other server opened the link.
        lost: why the link is lost. None while it is open.
        handle: handles a message, and may return how much work that was. It raises ValueError for an invalid
            one, and must be set before the link's `work` first waits.
    """

    kind: ClassVar[PeerLinkKind]
    max_work: ClassVar[float] = link_limits.MAX_INLINE_WORK  # without letting other tasks run
    max_queued: ClassVar[float] = link_limits.MAX_QUEUED_BYTES

    handle: Callable[[bytes], int | None]

    def __init__(self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle) -> None:
        self.read_cycle = read_cycle
        self.other = other
        self.dialed: tuple[str, int] | None = None
        self.lost: str | None = None
        self._pipe, self._early_messages = messages.end()
        self._scope = trio.CancelScope()
        self._due = Wakeup()
        self.output = LinkOutput(
            self._pipe.send_at_once, self._due.set, self.lose, read_cycle, self.max_queued
        )
        self._dispatcher: MessageDispatcher | None = None

    def lose(self, reason: str) -> None:
        """Close the link. If it is already closed, the earlier reason is kept."""
        if self.lost is None:
            self.lost = reason
        self._scope.cancel()
        self.output.close()
        if self._dispatcher is not None:
            self._dispatcher.close()

    async def run(self, max_silence: float, work: Callable[[], Awaitable[None]] | None = None) -> None:
        """Run the link until it is lost or `work` returns. `max_silence` is in seconds."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for part in (self._read, self._write):
                        nursery.start_soon(self._guarded, part)
                    nursery.start_soon(self._watch, max_silence)
                    if work is not None:
                        await self._guarded(work)
                        self.lose("this server closed it")
        finally:
            self.lose("this server closed it")
            self._ended()

    async def _guarded(self, part: Callable[[], Awaitable[None]]) -> None:
        try:
            await part()
        except LinkError as error:
            self.lose(str(error))
        except BaseExceptionGroup as errors:
            # Several tasks of `work` may detect the loss at the same time.
            if (others := errors.split(LinkError)[1]) is not None:
                raise others from None
            self.lose(str(leaves(errors)[0]))

    async def _watch(self, max_silence: float) -> None:
        excused = 0.0
        while True:
            due = max(self._pipe.last_received, excused) + max_silence
            now = trio.current_time()
            if now >= due:
                self.lose(f"nothing was received for {max_silence:g} seconds")
                return
            await trio.sleep_until(due)
            now = trio.current_time()
            if now > due + _SUSPENSION_THRESHOLD:
                excused = now

    async def _read(self) -> None:
        if self.lost is not None:
            return
        self._dispatcher = MessageDispatcher(self.handle, lambda error: self.lose(str(error)), self.max_work)
        self._pipe.set_dispatcher(self._dispatcher)
        messages = b"".join(map(message_frame, self._early_messages))
        while True:
            position = 0
            while position < len(messages):
                if position:
                    await trio.lowlevel.checkpoint()
                with self.read_cycle:
                    position = self._dispatcher.take(messages, position)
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

    def _ended(self) -> None:
        """Wake the callers that wait for this link."""
