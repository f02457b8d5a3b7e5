"""Finds the newest messages of several partitions."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, TypeAlias

from liftbridge.util.time_order import in_time_order

if TYPE_CHECKING:
    from liftbridge.client import Message

Batches: TypeAlias = "AsyncGenerator[list[Message], None]"


async def start_of_newest(
    sources: Mapping[int, Batches], count: int, matches: Callable[[Message], bool]
) -> dict[int, int]:
    """Find the newest `count` messages across all partitions that satisfy `matches`.

    Returns the lowest offset of those messages in each partition that has any.

    `sources` yields each partition's messages from newest to oldest.
    """
    begins: dict[int, int] = {}
    async with aclosing(in_time_order(sources, reverse=True)) as newest:
        async for batch in newest:
            for message in filter(matches, batch):
                begins[message.partition] = message.offset
                count -= 1
                if not count:
                    return begins
    return begins
