"""Splits work on thousands of partitions into short slices, so that it does not delay heartbeats.

Tasks that are woken together all run their next step before the event loop polls any socket again, so
`TaskPacer` lets only a few continue at a time. `BurstLogger` limits the log lines about many partitions.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Iterable
from typing import TypeVar

import trio

T = TypeVar("T")

# How many partitions are processed before yielding to the event loop. This takes a few milliseconds.
PARTITIONS_PER_SLICE = 32
# At most this many partition events per period are logged at INFO. The rest are logged at DEBUG.
LINES_PER_PERIOD = 32
PERIOD_SECONDS = 1.0


async def in_slices(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the current items, with a checkpoint after every `PARTITIONS_PER_SLICE` of them.

    An asynchronous generator is slow, so use this for occasional work only.
    """
    for number, item in enumerate(list(items), 1):
        yield item
        if number % PARTITIONS_PER_SLICE == 0:
            await trio.lowlevel.checkpoint()


class BurstLogger:
    """A logger that demotes events beyond `LINES_PER_PERIOD` to DEBUG and later logs how many there were."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._since = 0.0
        self._count = 0

    def info(self, text: str, *values: object) -> None:
        now = time.monotonic()
        if now - self._since >= PERIOD_SECONDS:
            if self._count > LINES_PER_PERIOD:
                more = self._count - LINES_PER_PERIOD
                self._logger.info(
                    "%d more partitions have changed their roles; log level debug lists them", more
                )
            self._since = now
            self._count = 0
        self._count += 1
        self._logger.log(logging.INFO if self._count <= LINES_PER_PERIOD else logging.DEBUG, text, *values)


class TaskPacer:
    """Lets at most `PARTITIONS_PER_SLICE` tasks continue in each iteration of the event loop, in order."""

    def __init__(self) -> None:
        self._slots = trio.Semaphore(PARTITIONS_PER_SLICE)

    async def wait(self) -> None:
        """Wait until this task may continue."""
        await self._slots.acquire()  # a checkpoint, so the slot stays taken until the loop's next iteration
        self._slots.release()
