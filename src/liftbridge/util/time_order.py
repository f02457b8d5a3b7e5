"""Merges the messages of several partitions by time.

Partitions have no common order, so stored messages are merged by the time at which their leaders
received them.

Invariant: the messages of each partition keep their order, even if the leader's clock went backwards.

Tests: tests/admin/test_admin_time_order.py.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import AsyncGenerator, Mapping
from typing import Protocol, TypeVar

from liftbridge.util.concurrency import visit_all


class _Timestamped(Protocol):
    @property
    def timestamp(self) -> int: ...


T = TypeVar("T", bound=_Timestamped)


async def in_time_order(
    sources: Mapping[int, AsyncGenerator[list[T], None]], *, reverse: bool = False
) -> AsyncGenerator[list[T], None]:
    """Merge finite message sources by time, and yield the result in batches.

    `sources` yields non-empty batches for each partition, from newest to oldest if `reverse` is set. Their
    first batches are fetched concurrently, in other tasks, so a source must not yield inside a cancel scope.
    """
    sign = -1 if reverse else 1
    next_ones: list[tuple[int, int]] = []  # time and partition of the next message of each partition
    waiting: dict[int, tuple[list[T], int]] = {}  # a batch, and the index of its next message
    nothing: list[T] = []
    firsts = await visit_all(lambda source: anext(source, nothing), sources.values())
    for number, batch in zip(sources, firsts, strict=True):
        if batch:
            waiting[number] = batch, 0
            heapq.heappush(next_ones, (sign * batch[0].timestamp, number))
    ready: list[T] = []
    while next_ones:
        time, number = heapq.heappop(next_ones)
        messages, start = waiting[number]
        # Messages are stored in runs, so take all that precede the next message of another partition.
        limit = next_ones[0][0] - (number > next_ones[0][1]) if next_ones else math.inf
        end, size = start + 1, len(messages)
        while end < size and sign * messages[end].timestamp <= limit:
            end += 1
        ready += messages[start:end]
        if end == size:
            yield ready  # deliver these before waiting for the next batch
            ready = []
            messages, end = await anext(sources[number], nothing), 0
        if messages:
            waiting[number] = messages, end
            heapq.heappush(next_ones, (max(time, sign * messages[end].timestamp), number))
