"""Writes copies to NATS, and finds out whether NATS has received them and how long it has needed.

The copies of a round lie between two PINGs. The second PONG confirms them. Only the time between the two
PONGs counts for the window, because a busy server is late to read either.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from liftbridge.broker.partitions.copies.reader import Chunk, CopyReader
from liftbridge.net.nats.link import NatsLink
from liftbridge.net.nats.subscriptions import PendingPing
from liftbridge.protocol.adaptive_window import AdaptiveWindow


@dataclass
class _Written:
    """What a round has written on one link."""

    before: PendingPing
    size: int = 0
    is_lost: bool = False


class Round:
    """The copies that are in flight together.

    Attributes:
        readers: the partitions that have had their turn.
        behind: those of them that have more than their share.
    """

    def __init__(self, window: AdaptiveWindow) -> None:
        self.readers: dict[CopyReader, None] = {}
        self.behind: dict[CopyReader, None] = {}
        self._window = window
        self._chunks: list[tuple[Chunk, NatsLink]] = []
        self._written: dict[NatsLink, _Written] = {}

    def write(self, link: NatsLink, chunk: Chunk) -> None:
        self._chunks.append((chunk, link))
        if chunk.commands:
            if link not in self._written:
                self._written[link] = _Written(link.ping())
            self._written[link].size += len(chunk.commands)
            link.writer.write(chunk.commands)

    async def finish(self) -> None:
        """Wait until NATS has processed the copies, or their links have ended."""
        for written, after in [(written, link.ping()) for link, written in self._written.items()]:
            await after.answered.wait()
            written.is_lost = after.lost
            if not after.lost:
                before = written.before
                self._window.on_round(written.size, before.sent_at, before.answered_at, after.answered_at)

    def outcomes(self) -> Iterator[tuple[Chunk, bool]]:
        """Yield the chunks in their order, and whether NATS has received each."""
        for chunk, link in self._chunks:
            yield chunk, not (chunk.commands and self._written[link].is_lost)
