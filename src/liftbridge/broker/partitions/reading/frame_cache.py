"""A cache of encoded messages that several subscribers of a partition share.

Subscribers that have started or fallen behind together catch up with the same messages. Without the cache,
each would read and encode them again. The cache has the bytes that are sent to clients, up to a limit for the
whole process. The least recently used entries are removed first. If one subscriber reads from the disk,
others that need the same messages wait for the result.

The key of a read is its first offset, its framing and the `log_version` of the partition. Compaction and
truncation change existing messages, so they assign a new version. Stale entries then no longer match, and
need not be removed explicitly.

A partition with a single subscriber does not use the cache, because its entries would only evict those that
several subscribers share.

Invariants:
- A returned read never extends past the offset `limit` that the subscriber passes.
- A cached read is used only if it is large or covers at least half of the requested offsets. A subscriber
  that is catching up is therefore not slowed down by the tiny reads of subscribers at the end of the log.
- `size` is the sum of all entries, and at most `max_bytes`.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable

import trio

LARGE_BYTES = 64 << 10
# The memory overhead of a cache entry.
OVERHEAD_BYTES = 400

Read = tuple[bytes, int]
"""The result of a log read: the encoded gRPC messages, and the offset after the last one."""


class EncodedMessageCache:
    """An LRU cache of encoded log reads, shared by all subscribers on a server.

    Arguments:
        max_bytes: the maximum size. With 0, each subscriber reads for itself.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.size = 0
        self.hits = 0
        self.misses = 0
        self._kept: OrderedDict[tuple[object, int], Read] = OrderedDict()
        self._reading: dict[tuple[object, int], trio.Event] = {}

    async def read(
        self, content: object, offset: int, limit: int, read: Callable[[], Awaitable[Read]]
    ) -> Read:
        """Return the frames from `offset` up to `limit`, and the next offset.

        Arguments:
            content: identifies the current version of the log, and the framing.
            read: reads the frames if they are not in the cache.

        Raises the errors of `read`.
        """
        if not self.max_bytes:
            return await read()
        key = (content, offset)
        while True:
            cached = self._find(key, limit)
            if cached is not None:
                return cached
            reading = self._reading.get(key)
            if reading is None:
                break
            await reading.wait()
        self.misses += 1
        done = self._reading[key] = trio.Event()
        try:
            result = await read()
        finally:
            # Waiting subscribers check the cache again. After an error, they read for themselves.
            del self._reading[key]
            done.set()
        self._keep(key, result)
        return result

    def _find(self, key: tuple[object, int], limit: int) -> Read | None:
        cached = self._kept.get(key)
        if cached is None or not _fits(cached, key[1], limit):
            return None
        self._kept.move_to_end(key)
        self.hits += 1
        return cached

    def _keep(self, key: tuple[object, int], result: Read) -> None:
        before = self._kept.get(key)
        size = len(result[0]) + OVERHEAD_BYTES
        if (before is not None and before[1] >= result[1]) or size > self.max_bytes:
            return
        if before is not None:
            self.size -= len(before[0]) + OVERHEAD_BYTES
        self._kept[key] = result
        self._kept.move_to_end(key)
        self.size += size
        while self.size > self.max_bytes:
            _, (frames, _) = self._kept.popitem(last=False)
            self.size -= len(frames) + OVERHEAD_BYTES


def _fits(cached: Read, offset: int, limit: int) -> bool:
    frames, next_offset = cached
    return next_offset <= limit and (
        len(frames) >= LARGE_BYTES or 2 * (next_offset - offset) >= limit - offset
    )
