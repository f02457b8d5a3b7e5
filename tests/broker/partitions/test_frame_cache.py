"""The frame cache, which subscribers share: hits, eviction and failed reads."""

from functools import partial

import pytest
import trio
import trio.testing
from calls import create, drain, publish_many, subscribe, take
from harness import Server

from liftbridge.broker.partitions.reading.frame_cache import LARGE_BYTES, OVERHEAD_BYTES, EncodedMessageCache

LOG_VERSION = object()


class Log:
    """Counts its reads; a record is one byte, and a read gives at most `largest` of them."""

    def __init__(self, largest=100):
        self.largest = largest
        self.reads = []
        self.disk = None

    async def read(self, offset, limit):
        self.reads.append((offset, limit))
        if self.disk is not None:
            await self.disk.wait()
        following = min(limit, offset + self.largest)
        return bytes(range(offset, following)), following


async def read(cache, log, offset, limit, log_version=LOG_VERSION):
    return await cache.read(log_version, offset, limit, partial(log.read, offset, limit))


async def test_second_reader_gets_the_cached_bytes():
    cache, log = EncodedMessageCache(10_000), Log()
    first = await read(cache, log, 3, 10)
    second = await read(cache, log, 3, 10)
    assert first == (bytes(range(3, 10)), 10)
    assert second[0] is first[0]
    assert log.reads == [(3, 10)]
    assert (cache.hits, cache.misses) == (1, 1)


async def test_read_ends_at_the_limit_of_the_reader():
    cache, log = EncodedMessageCache(10_000), Log()
    await read(cache, log, 0, 20)
    assert (await read(cache, log, 0, 10))[1] == 10
    assert (await read(cache, log, 0, 20))[1] == 20
    assert log.reads == [(0, 20), (0, 10)], "and the shorter read does not replace the longer one"


async def test_short_cached_frames_do_not_fragment_a_replay():
    cache, log = EncodedMessageCache(10_000), Log()
    await read(cache, log, 0, 10)
    assert (await read(cache, log, 0, 20))[1] == 10, "half of what there is will do"
    assert (await read(cache, log, 0, 21))[1] == 21
    assert (await read(cache, log, 0, 21))[1] == 21
    assert log.reads == [(0, 10), (0, 21)]


async def test_large_cached_frame_is_sent_alone():
    cache = EncodedMessageCache(10 * LARGE_BYTES)

    async def large():
        return bytes(LARGE_BYTES), 5

    async def never():
        raise AssertionError("it was to be shared")

    await cache.read(LOG_VERSION, 0, 5, large)
    assert (await cache.read(LOG_VERSION, 0, 1_000_000, never))[1] == 5


async def test_another_log_version_shares_no_frames():
    cache, log = EncodedMessageCache(10_000), Log()
    await read(cache, log, 0, 10)
    await read(cache, log, 0, 10, log_version=object())
    assert len(log.reads) == 2


async def test_least_recently_used_frame_is_evicted_first():
    room = 3 * (10 + OVERHEAD_BYTES)
    cache, log = EncodedMessageCache(room), Log()
    for offset in (0, 10, 20):
        await read(cache, log, offset, offset + 10)
    await read(cache, log, 0, 10)
    await read(cache, log, 30, 40)
    assert cache.size == room
    log.reads.clear()
    for offset in (0, 20, 30, 10):
        await read(cache, log, offset, offset + 10)
    assert log.reads == [(10, 20)]
    await read(cache, log, 0, 11)
    assert cache.size <= room


async def test_frame_larger_than_the_cache_is_not_stored():
    cache, log = EncodedMessageCache(OVERHEAD_BYTES + 9), Log()
    for _ in range(2):
        await read(cache, log, 0, 10)
    assert (cache.size, len(log.reads)) == (0, 2)


async def test_readers_without_cache_read_the_log():
    cache, log = EncodedMessageCache(0), Log()
    for _ in range(2):
        await read(cache, log, 0, 10)
    assert (len(log.reads), cache.hits, cache.misses) == (2, 0, 0)


async def test_one_reader_reads_the_disk_while_others_wait(nursery):
    cache, log, results = EncodedMessageCache(10_000), Log(), []
    log.disk = trio.Event()

    async def reader(limit):
        results.append(await read(cache, log, 0, limit))

    for limit in (10, 10, 12, 5):  # one after another, as tasks start in any order
        nursery.start_soon(reader, limit)
        await trio.testing.wait_all_tasks_blocked()
    assert log.reads == [(0, 10)]
    log.disk.set()
    await trio.testing.wait_all_tasks_blocked()
    assert sorted(following for _, following in results) == [5, 10, 10, 10]
    assert log.reads == [(0, 10), (0, 5)]


@pytest.mark.parametrize("how", ["cancelled", "failed"])
async def test_failed_read_is_repeated_by_another_reader(nursery, how):
    cache, log, results = EncodedMessageCache(10_000), Log(), []
    scope, failure = trio.CancelScope(), trio.Event()

    async def fails():
        await failure.wait()
        raise OSError("the disk")

    async def first():
        with scope:
            try:
                await cache.read(LOG_VERSION, 0, 10, fails)
            except OSError:
                results.append("failed")

    async def second():
        results.append(await read(cache, log, 0, 10))

    nursery.start_soon(first)
    await trio.testing.wait_all_tasks_blocked()
    nursery.start_soon(second)
    await trio.testing.wait_all_tasks_blocked()
    assert log.reads == []
    if how == "cancelled":
        scope.cancel()
    else:
        failure.set()
    await trio.testing.wait_all_tasks_blocked()
    assert log.reads == [(0, 10)]
    assert results[-1] == (bytes(range(10)), 10)


# -- in a server ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("cache_bytes", [0, 4096, 64 << 20])
def test_many_subscribers_get_the_same_messages(tmp_path, cache_bytes):
    """Some read live, others replay from any offset, stop early or read in reverse."""
    values = [b"%d" % number for number in range(750)]
    with Server(tmp_path / "server", {"streams.read.cache.max.bytes": cache_bytes}) as server:
        api = server.api()
        create(api, "orders")
        followers = [subscribe(api, "orders", startPosition="EARLIEST") for _ in range(2)]
        publish_many(api, "orders", values[:500])
        assert [message.value for message in take(followers[0], 500)] == values[:500]
        replays = {
            start: subscribe(
                api,
                "orders",
                startPosition="OFFSET",
                startOffset=start,
                stopPosition="STOP_OFFSET",
                stopOffset=start + 175,
            )
            for start in (0, 1, 125, 324)
        }
        backwards = subscribe(
            api, "orders", startPosition="LATEST", stopPosition="STOP_OFFSET", stopOffset=0, reverse=True
        )
        publish_many(api, "orders", values[500:])
        for start, call in replays.items():
            assert [message.value for message in drain(call)[0]] == values[start : start + 176]
        assert [message.value for message in drain(backwards)[0]] == values[499::-1]
        assert [message.offset for message in take(followers[0], 250)] == list(range(500, 750))
        for follower in followers[1:]:
            messages = take(follower, 750)
            assert [message.value for message in messages] == values
            assert [message.offset for message in messages] == list(range(750))
        assert server.stop() == 0
