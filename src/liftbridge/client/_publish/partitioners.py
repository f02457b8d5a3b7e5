"""Partitioners, which choose the partition of a message when the caller does not.

Both work as in the official Go client. `by_key` uses the unsigned CRC-32 (IEEE) of the key modulo the number
of partitions, so publishers in both languages send a key to the same partition.
"""

from __future__ import annotations

import zlib
from collections import defaultdict
from typing import Protocol


class Partitioner(Protocol):
    """A callable that chooses a message's partition. Any function with this signature qualifies."""

    def __call__(self, stream: str, key: bytes, value: bytes, partitions: int) -> int:
        """Return a partition number from 0 to `partitions - 1`."""
        ...


def partition_of_key(key: bytes, partitions: int) -> int:
    """Return the partition that `by_key` chooses for a key. A missing key counts as empty."""
    return zlib.crc32(key) % partitions


def by_key(stream: str, key: bytes, value: bytes, partitions: int) -> int:
    """Choose the partition by hashing the key, so that messages with the same key stay in order."""
    return partition_of_key(key, partitions)


class RoundRobin:
    """A partitioner that cycles through the partitions of each stream."""

    def __init__(self) -> None:
        self._counts: defaultdict[str, int] = defaultdict(int)

    def __call__(self, stream: str, key: bytes, value: bytes, partitions: int) -> int:
        count = self._counts[stream]
        self._counts[stream] = count + 1
        return count % partitions
