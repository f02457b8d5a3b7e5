"""The rules of keyed streams that client and server share: their limits, and the partition of a key."""

from __future__ import annotations

from zlib import crc32

MAX_KEY_BYTES = 1024
MAX_EVENTS = 1000
"""The most messages in one append."""


def partition_of_key(key: bytes, partitions: int) -> int:
    """Return the partition in which a keyed stream keeps a key, and which `by_key` chooses for it."""
    return crc32(key) % partitions


def is_valid_key(key: object) -> bool:
    return isinstance(key, bytes) and 0 < len(key) <= MAX_KEY_BYTES
