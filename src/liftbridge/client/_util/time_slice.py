"""Time slicing for loops that iterate over buffered messages.

A buffered message is returned without waiting, so a loop could monopolize the event loop until its buffer is
empty. Yielding for every message would cost more than the message itself, so the loop yields only after it
has run for a few milliseconds.
"""

from __future__ import annotations

from time import perf_counter

import anyio.lowlevel

_SLICE_SECONDS = 0.002
# asyncio needs two event loop iterations to notice an expired timeout, and several to serve a task that waits
# for the network. If a message loop overruns its time slice by `_BLOCKED_THRESHOLD` seconds, it therefore
# yields `_CHECKPOINTS_AFTER_BLOCKING` times in a row. That costs little compared with the overrun.
_BLOCKED_THRESHOLD = 0.01
_CHECKPOINTS_AFTER_BLOCKING = 10


class TimeSliceTimer:
    """A timer that tells a loop over messages when to yield to other tasks."""

    __slots__ = ("_end",)

    def __init__(self) -> None:
        self._end = 0.0

    def begin(self) -> None:
        """Start a new slice, after the loop has waited for messages."""
        self._end = perf_counter() + _SLICE_SECONDS

    def expired(self) -> bool:
        """Return whether the slice is used up."""
        return perf_counter() >= self._end

    async def checkpoint(self) -> None:
        """Yield to other tasks, raise any pending cancellation, and start a new slice."""
        blocked = perf_counter() > self._end + _BLOCKED_THRESHOLD
        for _ in range(_CHECKPOINTS_AFTER_BLOCKING if blocked else 2):
            await anyio.lowlevel.checkpoint()
        self.begin()
