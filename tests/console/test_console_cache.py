"""The cache that the pages of groups and queues share."""

import itertools

import trio

from liftbridge.console.cache import MIN_TTL, CachedValue


def counter(seconds):
    """A cache of the number of its fetches, each of which takes `seconds`."""
    numbers = itertools.count(1)

    async def fetch():
        await trio.sleep(seconds)
        return next(numbers)

    return CachedValue(fetch)


async def test_slow_fetches_are_kept_longer(autojump_clock):
    quick, slow = counter(0), counter(MIN_TTL)
    assert (await slow.get(), await quick.get(), await quick.get()) == (1, 1, 1)
    await trio.sleep(2 * MIN_TTL)
    assert (await quick.get(), await slow.get(), await slow.get(fresh=True)) == (2, 1, 2)


async def test_change_during_a_fetch_causes_another_one(autojump_clock):
    cache = counter(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cache.get)
        await trio.sleep(0.5)
        cache.invalidate()
        assert (await cache.get(), await cache.get()) == (2, 2)
