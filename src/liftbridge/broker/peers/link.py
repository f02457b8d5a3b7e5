"""The common part of all links: tasks that read, write and detect silence.

A link is lost when the other server closes it, violates the protocol, or is silent for too long. A
server sends at least one message every `HEARTBEAT_INTERVAL`, so a working link is never silent.

Invariant: whatever ends a link, `run` returns and `lost` has the reason. Only unexpected errors
from `work` propagate.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import ClassVar

import trio

from liftbridge.util.exception_groups import leaves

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
    """

    kind: ClassVar[PeerLinkKind]

    def __init__(self, messages: HandshakeChannel, other: ServerIdentity) -> None:
        self.other = other
        self.dialed: tuple[str, int] | None = None
        self.lost: str | None = None
        self._pipe, self._early_messages = messages.end()
        self._scope = trio.CancelScope()

    def lose(self, reason: str) -> None:
        """Close the link. If it is already closed, the earlier reason is kept."""
        if self.lost is None:
            self.lost = reason
        self._scope.cancel()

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

    async def _receive(self) -> list[bytes]:
        """Return the next messages. Raises LinkError."""
        messages = self._early_messages
        self._early_messages = []
        return messages or await self._pipe.receive()

    async def _read(self) -> None:
        """Process incoming messages without waiting for their consumers. Raises LinkError."""
        raise NotImplementedError

    async def _write(self) -> None:
        """Send queued messages and heartbeats. Raises LinkError."""
        raise NotImplementedError

    def _ended(self) -> None:
        """Wake the callers that wait for this link."""
