"""Partitioners, which choose the partition of a message when the caller does not.

Both work as in the official Go client. `by_key` uses the unsigned CRC-32 (IEEE) of the key modulo the number
of partitions, so publishers in both languages send a key to the same partition.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Protocol

from liftbridge.client.values import PartitionInfo, StreamInfo
from liftbridge.protocol.keys import partition_of_key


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
    """A partitioner that cycles through the partitions of each stream. Those without a leader are skipped."""

    def __init__(self) -> None:
        self._counts: defaultdict[str, int] = defaultdict(int)

    def __call__(self, stream: str, key: bytes, value: bytes, partitions: int) -> int:
        count = self._counts[stream]
        self._counts[stream] = count + 1
        return count % partitions
