"""Limits how much of the event loop and how many threads the readers of all partitions take.

Invariant: these threads do not count towards Trio's default limit, so they cannot keep the metadata journal
waiting for a thread.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from liftbridge.broker.partitions.reading.frame_cache import Read
from liftbridge.net.poller import run_in_thread

_FILTER_THREADS = 8
_PLAIN_THREADS = 32
# After this many bytes, only a few reads run in each iteration of the event loop until none is left waiting.
# Otherwise a thousand readers that wake together would hold up the heartbeats.
_BURST_BYTES = 4 << 20
_READS_PER_ITERATION = 8


class ReadLimits:
    """The limits that all readers share."""

    def __init__(self) -> None:
        self.event_loop = trio.Lock()
        self.burst_bytes = 0
        self.turns = trio.Semaphore(_READS_PER_ITERATION)
        self.slow_filters = trio.CapacityLimiter(1)
        self.key_tables = trio.CapacityLimiter(1)
        self.filtered_reads = trio.CapacityLimiter(_FILTER_THREADS)
        self.plain_reads = trio.CapacityLimiter(_PLAIN_THREADS)


_limits: trio.lowlevel.RunVar[ReadLimits] = trio.lowlevel.RunVar("limits of readers")


def read_limits() -> ReadLimits:
    try:
        return _limits.get()
    except LookupError:
        _limits.set(ReadLimits())
        return _limits.get()


async def read_soon(read: Callable[..., Read]) -> Read:
    """Call a read of the log, in a worker thread if its data is not in memory."""
    limits = read_limits()
    if limits.burst_bytes > _BURST_BYTES:
        async with limits.turns:
            if not limits.turns.statistics().tasks_waiting:
                limits.burst_bytes = 0
    try:
        result = read(nowait=True)
    except BlockingIOError:
        return await run_in_thread(partial(read, nowait=False), limiter=limits.plain_reads)
    limits.burst_bytes += len(result[0])
    return result
