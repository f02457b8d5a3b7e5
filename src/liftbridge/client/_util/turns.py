"""Lets other tasks run between the messages that a program takes from a buffer.

A buffered message is returned without waiting, so a loop over messages could keep the event loop for as long
as its buffer lasts. Yielding at each message would cost more than the message. So the loop yields when it has
run for a few milliseconds. A program that blocks for longer at each message yields at each message.
"""

from __future__ import annotations

from time import perf_counter

import anyio.lowlevel

_SECONDS = 0.002
# On asyncio, a time-out that has expired is noticed in the second pass of the event loop. A task that waits
# for the network needs several. After a program has blocked for so many seconds, they cost little.
_BLOCKED = 0.01
_PASSES = 10


class Turns:
    """The turns of one loop over messages."""

    __slots__ = ("_end",)

    def __init__(self) -> None:
        self._end = 0.0

    def begin(self) -> None:
        """The loop has just waited for messages."""
        self._end = perf_counter() + _SECONDS

    def due(self) -> bool:
        """Whether the turn is over."""
        return perf_counter() >= self._end

    async def end(self) -> None:
        """Let other tasks run, and raise the cancellation if there is one."""
        blocked = perf_counter() > self._end + _BLOCKED
        for _ in range(_PASSES if blocked else 2):
            await anyio.lowlevel.checkpoint()
        self.begin()
