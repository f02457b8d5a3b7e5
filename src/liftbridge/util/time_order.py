"""Merges the messages of several partitions by time.

Partitions have no common order, so stored messages are merged by the time at which their leaders
received them.

Invariant: the messages of each partition keep their order, even if the leader's clock went backwards.

Tests: tests/admin/test_admin_time_order.py.
"""

from __future__ import annotations

import heapq
from collections import deque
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
    waiting: dict[int, deque[T]] = {}
    nothing: list[T] = []
    firsts = await visit_all(lambda source: anext(source, nothing), sources.values())
    for number, batch in zip(sources, firsts, strict=True):
        if batch:
            waiting[number] = deque(batch)
            heapq.heappush(next_ones, (sign * batch[0].timestamp, number))
    ready: list[T] = []
    while next_ones:
        time, number = next_ones[0]
        messages = waiting[number]
        ready.append(messages.popleft())
        if not messages:
            yield ready  # deliver these before waiting for the next batch
            ready = []
            messages.extend(await anext(sources[number], nothing))
        if messages:
            heapq.heapreplace(next_ones, (max(time, sign * messages[0].timestamp), number))
        else:
            heapq.heappop(next_ones)
