"""Sends the acks for NATS publishers, so that a publisher that does not read them delays only its stream.

All streams share one connection, which NATS reads slowly while one receiver is far behind. Therefore only a
window of acks is unconfirmed at any time. The others wait here, where the streams take turns.

Invariants:
- The acks of a stream keep their order.
- Once `MAX_WAITING_BYTES` wait, each stream may keep only a small backlog, and drops further acks. The
  alternative would be to stop reading from NATS, which would stop all streams.

Tests: tests/virtual/test_virtual_slow_subscribers.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

import trio

from liftbridge.broker.services import ServerProblem
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.link import NatsLink
from liftbridge.protocol.adaptive_window import MIN_BYTES, AdaptiveWindow
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.wakeup import Wakeup

MIN_WINDOW, MAX_WINDOW = 256 << 10, 4 << 20
FIRST_WINDOW = 1 << 20  # each half of a window costs a PING
MAX_WAITING_BYTES = 16 << 20
REPORTED_SECONDS = 1.0  # a backlog that lasts this long is a problem


@dataclass(slots=True)
class _Backlog:
    began: float
    writes: deque[bytes] = field(default_factory=deque)
    size: int = 0
    has_dropped: bool = False


class NatsAckSender:
    """Sends the acks of all partitions of a server. Its owner runs the task `run`."""

    def __init__(self, connection: NatsConnection) -> None:
        self.connection = connection
        self._window = AdaptiveWindow(FIRST_WINDOW, MAX_WINDOW, MIN_WINDOW)
        self._unconfirmed = 0
        self._backlogs: dict[str, _Backlog] = {}  # by stream
        self._waiting = 0
        self._needs_confirmation = Wakeup()

    def send(self, stream: str, commands: bytes) -> None:
        """Send PUB commands without waiting, or drop them if there is no room."""
        if not self._backlogs and self._unconfirmed < self._window.size:
            self._write(commands)
            return
        backlog = self._backlogs.get(stream)
        if backlog is None:
            backlog = self._backlogs[stream] = _Backlog(trio.current_time())
            self._needs_confirmation.set()
        if self._waiting >= MAX_WAITING_BYTES and backlog.size >= MIN_BYTES:
            backlog.has_dropped = True
            self.connection.refused_sends += 1
            return
        backlog.writes.append(commands)
        backlog.size += len(commands)
        self._waiting += len(commands)

    def _write(self, commands: bytes) -> None:
        self.connection.enqueue(commands)
        self._unconfirmed += len(commands)
        if 2 * self._unconfirmed >= self._window.size:
            self._needs_confirmation.set()

    async def run(self) -> None:
        """Have NATS confirm what was written, and fill the room that this makes, until cancelled."""
        while True:
            while not self._backlogs and 2 * self._unconfirmed < self._window.size:
                await self._needs_confirmation.wait()
            await self.connection.migrator.wait_switched()
            if (link := self.connection.links.current) is None:
                self._take_turns()  # which drops the acks
                self._unconfirmed = 0
                await trio.lowlevel.checkpoint()
            else:
                await self._confirm(link)

    async def _confirm(self, link: NatsLink) -> None:
        # Only a PING ahead of the acks tells a distant NATS server from a stalled one.
        before = link.ping() if self._backlogs else None
        size = self._take_turns()
        written, after = self._unconfirmed, link.ping()
        await after.answered.wait()
        self._unconfirmed -= written
        if before is not None and not after.lost:
            self._window.on_round(size, before.sent_at, before.answered_at, after.answered_at)

    def _take_turns(self) -> int:
        """Share the room in the window among the backlogs, the smallest first. Return the size written."""
        began = self._unconfirmed
        streams = sorted(self._backlogs, key=lambda stream: self._backlogs[stream].size)
        for turn, stream in enumerate(streams):
            backlog = self._backlogs[stream]
            share = max((self._window.size - self._unconfirmed) // (len(streams) - turn), 1)
            while backlog.writes and share > 0:
                commands = backlog.writes.popleft()
                share -= len(commands)
                backlog.size -= len(commands)
                self._waiting -= len(commands)
                self._write(commands)
            if not backlog.writes:
                del self._backlogs[stream]
        return self._unconfirmed - began

    async def drain(self) -> None:
        """Wait until NATS has received all acks, or does not respond."""
        while self._backlogs and await self.connection.responds():
            pass
        await self.connection.drain()

    def problems(self) -> Iterator[ServerProblem]:
        for stream, backlog in self._backlogs.items():
            if trio.current_time() - backlog.began >= REPORTED_SECONDS:
                dropped = ", and some were dropped" if backlog.has_dropped else ""
                reason = f"the acks for the NATS publishers of stream {stream!r} are late{dropped}"
                yield ServerProblem(StatusCondition.NATS_SLOW_SUBSCRIBER, reason)
