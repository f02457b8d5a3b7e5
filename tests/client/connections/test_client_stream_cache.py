"""The cache of stream metadata, when responses arrive late or come from a server that lags behind."""

import anyio
from client_support import run

import liftbridge.client as lc
from liftbridge.client._connections.stream_cache import StreamMetadataCache
from liftbridge.client._util.background import BackgroundTaskGroup


def streams(partitions, created=1):
    return {"s": lc.StreamInfo("s", "s", created, dict.fromkeys(range(partitions)))}


def test_only_a_recreated_stream_has_fewer_partitions():
    async def scenario():
        cache = StreamMetadataCache(BackgroundTaskGroup(), 5, None)
        for found, expected in ((streams(5), 5), (streams(2), 5), (streams(2, created=2), 2)):
            cache.store(["s"], found, cache.generation)
            assert len(cache.peek("s").partitions) == expected
        cache.store([], {}, cache.generation)
        assert cache.peek("s") is None

    run("trio", scenario)


def test_response_to_an_earlier_request_does_not_restore_a_dropped_entry():
    async def scenario():
        cache = StreamMetadataCache(BackgroundTaskGroup(), 5, None)
        asked = cache.generation
        cache.drop("s")
        cache.store(["s"], streams(2), asked)
        assert cache.peek("s") is None

    run("trio", scenario)


def test_concurrent_lookups_share_a_request():
    requests = []

    async def fetch(names):
        requests.append(sorted(names))

    async def scenario():
        async with BackgroundTaskGroup() as tasks, anyio.create_task_group() as lookups:
            cache = StreamMetadataCache(tasks, 5, fetch)
            for name in "abab":
                lookups.start_soon(cache.current, name)

    run("asyncio", scenario)
    assert requests == [["a", "b"]]
