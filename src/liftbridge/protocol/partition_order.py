"""The order in which a member or a worker begins to read its partitions.

The first partition tends to deliver first. If every reader began with partition 0, programs that end after a
few messages would never serve the other partitions.

Tests: tests/virtual/test_virtual_short_programs.py.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import TypeVar

T = TypeVar("T")


def in_order_of_reader(partitions: Sequence[T], reader_id: str) -> list[T]:
    """Rotate the partitions, so that they begin with the one that the reader's random id selects."""
    first = zlib.crc32(reader_id.encode()) % max(len(partitions), 1)
    return [*partitions[first:], *partitions[:first]]
