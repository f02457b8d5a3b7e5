"""Merges the messages of several partitions by time.

Partitions have no common order, so stored messages are merged by the time at which their leaders
received them.

Invariant: the messages of each partition keep their order, even if the leader's clock went backwards.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from liftbridge.client import Message

Batches: TypeAlias = "AsyncGenerator[list[Message], None]"


async def in_time_order(sources: Mapping[int, Batches], *, reverse: bool = False) -> Batches:
    """Merge finite message sources by time, and yield the result in batches.

    `sources` yields non-empty batches for each partition, from newest to oldest if `reverse` is set.
    """
    sign = -1 if reverse else 1
    next_ones: list[tuple[int, int]] = []  # time and partition of the next message of each partition
    waiting: dict[int, deque[Message]] = {}
    nothing: list[Message] = []
    for number, source in sources.items():
        if batch := await anext(source, nothing):
            waiting[number] = deque(batch)
            heapq.heappush(next_ones, (sign * batch[0].timestamp, number))
    ready: list[Message] = []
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


async def start_of_newest(
    sources: Mapping[int, Batches], count: int, wanted: Callable[[Message], bool]
) -> dict[int, int]:
    """Find the newest `count` messages across all partitions that satisfy `wanted`.

    Returns the lowest offset of those messages in each partition that has any.

    `sources` yields each partition's messages from newest to oldest.
    """
    begins: dict[int, int] = {}
    async with aclosing(in_time_order(sources, reverse=True)) as newest:
        async for batch in newest:
            for message in filter(wanted, batch):
                begins[message.partition] = message.offset
                count -= 1
                if not count:
                    return begins
    return begins
