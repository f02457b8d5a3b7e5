"""Chooses the partition of a message when the caller does not.

`by_key` works as in the official Go client. It uses the unsigned CRC-32 (IEEE) of the key modulo the number
of partitions, so publishers in both languages send a key to the same partition.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Protocol

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.ignored_arguments import IgnoredArgumentWarner
from liftbridge.client.errors import RpcError
from liftbridge.client.values import PartitionInfo, StreamInfo
from liftbridge.protocol.keys import partition_of_key

_LEADERS_MAX_AGE = 2.0  # seconds


class Partitioner(Protocol):
    """A callable that chooses a message's partition. Any function with this signature qualifies."""

    def __call__(self, stream: str, key: bytes, value: bytes, partitions: int) -> int:
        """Return a partition number from 0 to `partitions - 1`."""
        ...


def partition_for(
    stream: StreamInfo | None, key: bytes, value: bytes, partitioner: Partitioner | None
) -> int:
    """Return the partition of a message that names none. In a keyed stream, a key decides it.

    Raises ValueError if the partitioner chooses a partition that does not exist.
    """
    if stream is None:
        return 0
    count = len(stream.partitions)
    if key and stream.keyed and isinstance(key, bytes):  # the publish reports a key of another type
        return partition_of_key(key, count)
    if partitioner is None:
        return 0
    chosen = partitioner(stream.name, key, value, count)
    if not 0 <= chosen < count:
        raise ValueError(f"the partitioner chose {chosen}; there are {count} partitions, numbered from 0")
    if type(partitioner) is RoundRobin and is_offline(stream.partitions[chosen]):
        for _ in range(count):  # if all are offline, this returns to the first choice
            chosen = partitioner(stream.name, key, value, count)
            if not is_offline(stream.partitions[chosen]):
                break
    return chosen


def is_offline(partition: PartitionInfo) -> bool:
    """Return whether a partition has no leader, and a message would not resume it either."""
    return not (partition.leader or partition.paused)


def by_key(stream: str, key: bytes, value: bytes, partitions: int) -> int:
    """Choose the partition by hashing the key, so that messages with the same key stay in order."""
    return partition_of_key(key, partitions)


class RoundRobin:
    """A partitioner that cycles through the partitions of each stream. Those without a leader are skipped.

    It begins at a random partition, so that programs which publish only a few messages use all of them.
    """

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    def __call__(self, stream: str, key: bytes, value: bytes, partitions: int) -> int:
        if (count := self._counts.get(stream)) is None:
            count = secrets.randbelow(partitions)  # unlike `random`, this ignores the program's seed
        self._counts[stream] = count + 1
        return count % partitions


class PartitionChooser:
    """Applies the partitioner, or the rule of a keyed stream, without a metadata lookup for each message."""

    def __init__(
        self, router: RpcRouter, stream: str, partitioner: Partitioner | None, warnings: IgnoredArgumentWarner
    ) -> None:
        self._router = router
        self._stream = stream
        self._partitioner = partitioner
        self._warnings = warnings
        self._info: StreamInfo | None = None
        self.is_expired = True  # `refresh` has to precede `choose`
        self.skipped: set[int] = set()  # the offline partitions that round robin leaves out
        self._has_fetched_info = False

    def expire(self) -> None:
        """Look the stream up again for the next message."""
        self.is_expired = True

    async def refresh(self) -> None:
        """Look the stream up. Raises RpcError if the partitioner lacks the metadata."""
        await self._look_up_stream()
        self.is_expired = False

    def choose(self, key: bytes, value: bytes) -> int:
        """Return the partition of a message."""
        if self._partitioner is by_key and self._info is not None and isinstance(key, bytes):
            return partition_of_key(key, len(self._info.partitions))  # the usual case needs no checks
        return partition_for(self._info, key, value, self._partitioner)

    def update_skipped(self) -> None:
        """Update `skipped` from the cached metadata, without waiting."""
        if type(self._partitioner) is RoundRobin:
            info = self._router.streams.peek(self._stream, _LEADERS_MAX_AGE)
            partitions = info.partitions.values() if info else ()
            offline = {each.id for each in partitions if is_offline(each)}
            self.skipped = offline if len(offline) < len(partitions) else set()
            self.expire()

    async def _look_up_stream(self) -> None:
        if self._partitioner is not None:
            self._info = await self._router.stream(self._stream)
            return
        if not self._has_fetched_info:
            # The cache may not know yet that the stream is keyed. Messages that are refused for their
            # partition cannot be sent to another one, because later ones could have overtaken them.
            self._has_fetched_info = True
            with suppress(RpcError):  # the messages report it
                await self._router.metadata([self._stream])
        self._info = await self._router.streams.recent(self._stream) or self._info
        self._warnings.check_key(self._info)
