"""Merges the messages of several partitions in the order of time.

A partition has an order of its own, and partitions have none among each other. Their messages have the times
at which their leaders received them, so what is stored can be printed in that order.

Invariant: the messages of a partition keep their order, also where their times go back with a clock.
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
    """The messages of partitions that end, some at a time.

    `sources` has the messages of each partition, in batches that are not empty; with `reverse` from new to
    old.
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
            yield ready  # before it waits for more
            ready = []
            messages.extend(await anext(sources[number], nothing))
        if messages:
            heapq.heapreplace(next_ones, (max(time, sign * messages[0].timestamp), number))
        else:
            heapq.heappop(next_ones)


async def begin_of_newest(
    sources: Mapping[int, Batches], count: int, wanted: Callable[[Message], bool]
) -> dict[int, int]:
    """Return where the newest `count` messages of a stream begin: in each partition that has some of them,
    the offset of the oldest. Only `wanted` ones count. `sources` has the messages of each partition from
    new to old."""
    begins: dict[int, int] = {}
    async with aclosing(in_time_order(sources, reverse=True)) as newest:
        async for batch in newest:
            for message in filter(wanted, batch):
                begins[message.partition] = message.offset
                count -= 1
                if not count:
                    return begins
    return begins
