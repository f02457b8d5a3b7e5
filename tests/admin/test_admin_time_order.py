"""Merging of messages from several partitions by time."""

from contextlib import AsyncExitStack, aclosing

import pytest

from liftbridge.admin.reading.time_order import start_of_newest
from liftbridge.client import Message
from liftbridge.util.time_order import in_time_order


def message(partition, offset, time):
    return Message(offset, b"", b"", time, "s", partition, "s", "", {})


def sources(partitions, size=2):
    """Batches of each partition, whose messages have these times."""

    async def source(number, times):
        found = [message(number, offset, time) for offset, time in times]
        for first in range(0, len(found), size):
            yield found[first : first + size]

    return {number: source(number, times) for number, times in enumerate(partitions)}


async def merged(partitions, **options):
    found = [each async for batch in in_time_order(sources(partitions), **options) for each in batch]
    return [(each.partition, each.offset) for each in found]


async def begins_of(partitions, count, wanted):
    found = sources(partitions)
    async with AsyncExitStack() as stack:
        for source in found.values():
            await stack.enter_async_context(aclosing(source))
        return await start_of_newest(found, count, wanted)


async def test_partitions_are_merged_in_order_of_time():
    partitions = [[(0, 1), (1, 4), (2, 5)], [], [(0, 2), (1, 3), (2, 9), (3, 10)]]
    assert await merged(partitions) == [(0, 0), (2, 0), (2, 1), (0, 1), (0, 2), (2, 2), (2, 3)]
    backwards = [list(reversed(each)) for each in partitions]
    assert await merged(backwards, reverse=True) == [(2, 3), (2, 2), (0, 2), (0, 1), (2, 1), (2, 0), (0, 0)]


async def test_offset_order_is_kept_when_a_clock_goes_back():
    assert await merged([[(0, 10), (1, 2), (2, 11)], [(0, 5), (1, 12)]]) == [
        (1, 0),
        (0, 0),
        (0, 1),
        (0, 2),
        (1, 1),
    ]


@pytest.mark.parametrize(("count", "begins"), [(1, {1: 1}), (3, {0: 1, 1: 0}), (9, {0: 0, 1: 0})])
async def test_newest_messages_start_at_an_offset_in_each_partition(count, begins):
    assert await begins_of([[(1, 5), (0, 1)], [(1, 6), (0, 4)]], count, lambda message: True) == begins


async def test_only_matching_messages_count_as_newest():
    newest = [[(3, 4), (2, 3), (1, 2), (0, 1)]]
    assert await begins_of(newest, 2, lambda message: message.offset % 2 == 0) == {0: 0}
