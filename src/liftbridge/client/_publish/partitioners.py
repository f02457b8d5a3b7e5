"""Chooses the partition of a message when the caller does not.

The default is `by_key`. It uses the unsigned CRC-32 (IEEE) of the key modulo the number of partitions, as do
the server's PARTITION_BY_KEY and go-liftbridge, so all publishers send a key to the same partition.

Invariant: a message with a key is not sent before the number of partitions is known.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Protocol

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import DeadlineExceededError, RpcError, UnavailableError
from liftbridge.client.values import PartitionInfo, StreamInfo
from liftbridge.protocol.keys import partition_of_key

_LEADERS_MAX_AGE = 2.0  # seconds


class Partitioner(Protocol):
    """A callable that chooses a message's partition. Any function with this signature qualifies."""

    def __call__(self, stream: str, key: bytes, value: bytes, partitions: int) -> int:
        """Return a partition number from 0 to `partitions - 1`."""
        ...


async def stream_to_partition(router: RpcRouter, name: str) -> StreamInfo:
    """Return the metadata from which to choose partitions. Raises NotFoundError and RpcError."""
    cached = router.streams.peek(name)
    # The server verifies the partition of a keyed stream, so there is no need to wait for a refresh.
    recent = await router.streams.recent(name) if cached is not None and cached.keyed else None
    return recent or await router.stream(name)


def partition_for(stream: StreamInfo, key: bytes, value: bytes, partitioner: Partitioner | None) -> int:
    """Return the partition of a message that names none. In a keyed stream, a key overrides the partitioner.

    Raises ValueError if the partitioner chooses a partition that does not exist.
    """
    count = len(stream.partitions)
    if partitioner is None or (key and stream.keyed):
        return partition_of_key(key, count) if isinstance(key, bytes) else 0  # the publish reports the type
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

    Args:
        keyless_only: Send a message that has a key to the partition of that key, so that it stays in order.
    """

    def __init__(self, *, keyless_only: bool = False) -> None:
        self._keyless_only = keyless_only
        self._counts: dict[str, int] = {}

    def __call__(self, stream: str, key: bytes, value: bytes, partitions: int) -> int:
        if key and self._keyless_only:
            return partition_of_key(key, partitions)
        if (count := self._counts.get(stream)) is None:
            count = secrets.randbelow(partitions)  # unlike `random`, this ignores the program's seed
        self._counts[stream] = count + 1
        return count % partitions


class PartitionChooser:
    """Applies the partitioner, or the rule of a keyed stream, without a metadata lookup for each message."""

    def __init__(self, router: RpcRouter, stream: str, partitioner: Partitioner | None) -> None:
        self._router = router
        self._stream = stream
        self._partitioner = None if partitioner is by_key else partitioner
        self._info: StreamInfo | None = None
        self.has_partitioner = partitioner is not None
        self.count_by_key = 0  # the number of partitions, if the key alone chooses among them
        self.is_expired = True  # `refresh` has to precede `choose`
        self.skipped: set[int] = set()  # the offline partitions that round robin leaves out

    def expire(self) -> None:
        """Look the stream up again for the next message."""
        self.is_expired = True

    async def refresh(self) -> None:
        """Look the stream up. Raises NotFoundError and RpcError."""
        if self._info is None and self._partitioner is None and self._router.streams.peek(self._stream):
            # The cache may describe a stream that was recreated. Messages that are refused for their
            # partition cannot be sent to another one, because later ones could have overtaken them.
            with suppress(RpcError):  # the messages report it
                await self._router.metadata([self._stream])
        try:
            self._info = await stream_to_partition(self._router, self._stream)
        except (UnavailableError, DeadlineExceededError):
            if self._info is None:  # otherwise the messages wait for the end of the outage
                raise
        if self._partitioner is None:
            self.count_by_key = len(self._info.partitions)
        self.is_expired = False

    def choose(self, key: bytes, value: bytes) -> int:
        """Return the partition of a message."""
        assert self._info is not None
        return partition_for(self._info, key, value, self._partitioner)

    def update_skipped(self) -> None:
        """Update `skipped` from the cached metadata, without waiting."""
        if type(self._partitioner) is RoundRobin:
            info = self._router.streams.peek(self._stream, _LEADERS_MAX_AGE)
            partitions = info.partitions.values() if info else ()
            offline = {each.id for each in partitions if is_offline(each)}
            self.skipped = offline if len(offline) < len(partitions) else set()
            self.expire()
