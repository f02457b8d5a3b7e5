"""What both ends of a data link do alike: a little in turns, and much in tasks.

What has been read is decoded, handled and answered in the turn that has read it
(docs/internals/fast-path.md), so that a single message wakes no task. For this, the user of the link sets
`on_received`. Tasks take over when there is much, when an earlier part still waits for `receive`, or when
there is no room to send.

Invariants:
- What comes is handled in its order, by one of them at a time.
- In a turn, nothing is sent while a task is sending.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

from liftbridge.broker.time_slices import PARTITIONS_PER_SLICE
from liftbridge.net.sockets import Turn

from . import link_limits
from .call_pipe import HandshakeMessages
from .link import Link
from .model import LinkError, ServerIdentity

logger = logging.getLogger("liftbridge.peers")

Received = TypeVar("Received")


class DataLink(Link, Generic[Received]):
    """One end.

    Attributes:
        turn: the turns of the readers.
        on_received: gets what `receive` would return, in the turn that has read it.
    """

    def __init__(self, messages: HandshakeMessages, other: ServerIdentity, turn: Turn) -> None:
        super().__init__(messages, other)
        self.turn = turn
        self.on_received: Callable[[list[Received]], None] | None = None
        self._arrived = trio.Event()
        self._receiving = False  # `receive` waits, and was not woken

    async def run(self, max_silence: float, work: Callable[[], Awaitable[None]] | None = None) -> None:
        self._pipe.set_on_messages(self._on_messages)
        await super().run(max_silence, work)

    async def receive(self) -> list[Received]:
        """Return what has come since the last call. Raises LinkError when the link is lost."""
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
        """Return a function for the end of a turn. A defect in it ends this link, and nothing else."""

        def guard() -> None:
            try:
                call()
            except Exception:
                logger.exception("the link with server %s has failed", self.other.server_id)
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
        """Handle messages in the turn that has read them. Returns False to leave them to `_read`."""
        if self.lost is not None or sum(map(len, messages)) > link_limits.MAX_IN_TURN:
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
        """Return and forget what has come."""
        raise NotImplementedError
