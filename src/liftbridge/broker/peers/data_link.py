"""Shared by both ends of a replication link. Small messages are handled inline; large ones go to a task.

If the user of the link sets `on_received`, messages are decoded, handled and answered within the read cycle
that receives them (docs/internals/data-path.md), so a single message wakes no task. Tasks take over if there
is a lot of data, if earlier messages are still waiting for `receive`, or if there is no room to send.

Invariants:
- Messages are handled in order, and never by the inline path and a task at the same time.
- Nothing is sent inline while a task is in the middle of a send.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE
from liftbridge.net.sockets import ReadCycle
from liftbridge.util.containment import report_failure

from . import link_limits
from .call_pipe import HandshakeChannel
from .link import PeerLink
from .model import LinkError, PeerLinkKind, ServerIdentity

Received = TypeVar("Received")


class ReplicationLink(PeerLink, Generic[Received]):
    """The base class for both ends of a replication link.

    Attributes:
        on_received: called within the read cycle with the items that `receive` would otherwise return.
    """

    kind = PeerLinkKind.DATA

    def __init__(self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle) -> None:
        super().__init__(messages, other)
        self.read_cycle = read_cycle
        self.on_received: Callable[[list[Received]], None] | None = None
        self._arrived = trio.Event()
        self._receiving = False  # a task is waiting in `receive` and has not been woken

    async def run(self, max_silence: float, work: Callable[[], Awaitable[None]] | None = None) -> None:
        self._pipe.set_on_messages(self._on_messages)
        await super().run(max_silence, work)

    async def receive(self) -> list[Received]:
        """Wait for received items, and return all since the last call. Raises LinkError when the
        link is lost."""
        while not self._has_received():
            self._check_open()
            self._arrived = trio.Event()
            self._receiving = True
            try:
                await self._arrived.wait()
            finally:
                self._receiving = False
        return self._take_received()

    def guarded(self, call: Callable[[], None]) -> Callable[[], None]:
        """Wrap a callback for the end of a read cycle, so that an exception in it closes only this link."""

        def guard() -> None:
            try:
                call()
            except Exception as error:
                report_failure("link", f"server {self.other.server_id}", error)
                self.lose("this server has failed to send")

        return guard

    def _ended(self) -> None:
        self._wake()

    def _wake(self) -> None:
        self._receiving = False
        self._arrived.set()

    async def _read(self) -> None:
        while True:
            for message in await self._receive():
                self._take(message)
                if len(message) >= link_limits.MAX_RECORDS // 2:
                    await trio.lowlevel.checkpoint()
            if self._has_received():
                self._wake()

    def _on_messages(self, messages: list[bytes]) -> bool:
        """Handle messages inline, or return False to leave them to the task `_read`."""
        if self.lost is not None or sum(map(len, messages)) > link_limits.MAX_INLINE_READ:
            return False
        try:
            for message in messages:
                self._take(message)
        except LinkError as error:
            self.lose(str(error))
            return True
        if self._has_received():
            if (
                self.on_received is None
                or not self._receiving
                or self._count_received() > PARTITIONS_PER_SLICE
            ):
                self._wake()
            else:
                self.on_received(self._take_received())
        return True

    def _take(self, message: bytes) -> None:
        """Process a message. Raises LinkError."""
        raise NotImplementedError

    def _has_received(self) -> bool:
        """Whether there is something for `receive`."""
        return self._count_received() > 0

    def _count_received(self) -> int:
        """Return how many items there are for `receive`."""
        raise NotImplementedError

    def _take_received(self) -> list[Received]:
        """Remove and return the received items."""
        raise NotImplementedError
