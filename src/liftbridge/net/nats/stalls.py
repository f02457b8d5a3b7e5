"""Notices that NATS reads one connection slowly, although it works.

The writer marks the connection with a PING after every 512 KiB, which NATS answers when it gets there. The
time to the oldest mark shows how fast NATS reads, and so reveals a stall early. Large messages pass a stall
too fast for that, so the time to the newest mark has a limit as well.

If a PONG is late, a PING on another connection tells a stall from a NATS server that is distant, paused or
unreachable.

Tests: tests/virtual/test_virtual_slow_subscribers.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable

import trio

from liftbridge.net.nats.backlog import STALLED_RATE, UNSTALLED_RATE
from liftbridge.net.nats.subscriptions import PendingPing
from liftbridge.util.wakeup import Wakeup

MAX_QUEUE_SECONDS = 0.1  # beyond the time that a NATS server needs which is only busy


class StallDetector:
    """Watches the marks of one connection."""

    def __init__(self) -> None:
        self._marks: deque[tuple[PendingPing, int]] = deque()  # with the bytes since the previous one
        self._has_marks = Wakeup()

    def add_mark(self, ping: PendingPing, size: int) -> None:
        self._forget_answered()
        self._marks.append((ping, size))
        self._has_marks.wake()

    def _forget_answered(self) -> None:
        while self._marks and self._marks[0][0].answered.is_set():
            self._marks.popleft()

    def queued_bytes(self) -> int:
        """Return about how much NATS has yet to read."""
        self._forget_answered()
        return sum(size for _, size in self._marks)

    def _oldest(self) -> tuple[PendingPing, float]:
        ping, size = self._marks[0]
        return ping, size / STALLED_RATE

    def _newest(self) -> tuple[PendingPing, float]:
        return self._marks[-1][0], MAX_QUEUE_SECONDS + self.queued_bytes() / UNSTALLED_RATE

    async def wait_stalled(self, responds: Callable[[], Awaitable[bool]]) -> None:
        """Return when the connection is stalled. `responds` waits for a PONG on another one."""

        async def watch(choose: Callable[[], tuple[PendingPing, float]]) -> None:
            while True:
                self._forget_answered()
                if not self._marks:
                    await self._has_marks.wait()
                elif await _is_late(*choose(), responds):
                    tasks.cancel_scope.cancel()
                    return

        async with trio.open_nursery() as tasks:
            tasks.start_soon(watch, self._oldest)
            tasks.start_soon(watch, self._newest)


async def _is_late(ping: PendingPing, seconds: float, responds: Callable[[], Awaitable[bool]]) -> bool:
    """Return whether a PING takes `seconds` longer than one on another connection."""
    await trio.sleep(seconds / 2)
    if ping.answered.is_set() or not await responds():
        return False
    await trio.sleep(seconds / 2)  # a NATS server that has just resumed answers in any order
    return not ping.answered.is_set()
