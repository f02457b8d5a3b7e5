"""The link on which a server sends published messages to another one, and gets their results.

Both ends exchange opaque frames (`native/wire/parts.pxi`), and handle them in the read cycle that receives
them. An empty frame is a heartbeat. The sender's admission window bounds the queues of both ends.

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio

from liftbridge.broker.events import AutoResetEvent
from liftbridge.net.sockets import ReadCycle
from liftbridge.protocol.grpc_messages import message_frame

from . import link_limits
from .call_pipe import HandshakeChannel
from .link import PeerLink
from .model import PeerLinkKind, ServerIdentity


class PublishLink(PeerLink):
    """Either end of a publish link.

    Attributes:
        on_frame: must be set before the link's `work` first waits. It raises ValueError for an invalid frame.
    """

    kind = PeerLinkKind.PUBLISH

    on_frame: Callable[[bytes], object]

    def __init__(self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle) -> None:
        super().__init__(messages, other)
        self._read_cycle = read_cycle
        self._unsent: deque[bytes] = deque()
        self._queued = AutoResetEvent()

    def send(self, frame: bytes) -> None:
        """Send or queue a frame, or drop it if the link is lost."""
        data = message_frame(frame)
        if self.lost is None and (self._unsent or not self._pipe.send_at_once(data)):
            self._unsent.append(data)
            self._queued.set()

    async def _write(self) -> None:
        while True:
            with trio.move_on_after(link_limits.HEARTBEAT_INTERVAL) as idle:
                await self._queued.wait()
            if idle.cancelled_caught:
                self.send(b"")
            while self._unsent:
                await self._pipe.send(self._unsent[0])
                self._unsent.popleft()

    async def _read(self) -> None:
        self._pipe.set_on_messages(self._on_frames)
        while True:
            frames = await self._receive()
            with self._read_cycle:
                self._on_frames(frames)

    def _on_frames(self, frames: list[bytes]) -> bool:
        try:
            for frame in frames:
                if self.lost is None:
                    self.on_frame(frame)
        except ValueError as error:
            self.lose(str(error))
        return True

    def _ended(self) -> None:
        self._unsent.clear()
