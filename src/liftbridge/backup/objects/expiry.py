"""Finds the messages of a partition that expired before a backup could read them.

A server leaves expired messages out of a read, or sends placeholders for them if the stream is compacted. In
a stream without compaction, an empty offset therefore counts as expired unless an erasure, a removal or a
loss explains it.

Invariant: the ranges that are recorded cover all expired offsets, and those in between. Each object adds at
most two, so that a stream in which every other message expires does not inflate the manifests. A read could
not tell periods apart more finely anyway.

Tests: tests/cli/transfer/test_bucket_expiry.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property

from liftbridge.core.offset_ranges import OffsetRanges, joined, without
from liftbridge.core.placeholders import is_placeholder
from liftbridge.proto import api_pb2, backup_pb2


class ExpiredOffsetFinder:
    """An observer of a partition's messages from offset `start` on, which fills in `partition.expired`.

    Arguments:
        backed_up: the offset up to which the previous backup has read the partition.
        explained: returns the offsets that are known to be erased or lost.

    Attributes:
        missed: the number of expired offsets from `backed_up` on.
    """

    def __init__(
        self,
        partition: backup_pb2.StoredPartition,
        start: int,
        backed_up: int,
        explained: Callable[[], Iterable[tuple[int, int]]],
    ) -> None:
        self.missed = 0
        self._partition = partition
        self._next = start
        self._backed_up = backed_up
        self._find_explained = explained
        self._expired: list[tuple[int, int]] = []  # since the last object ended

    @cached_property
    def _explained(self) -> OffsetRanges:
        return joined(self._find_explained())

    def add(self, messages: Sequence[api_pb2.Message]) -> None:
        """Observe the next messages, of which there is at least one."""
        if self._partition.compacted:
            self._expired += ((each.offset, each.offset + 1) for each in messages if is_placeholder(each))
        elif messages[-1].offset + 1 - self._next != len(messages):
            offsets = [each.offset for each in messages]
            gaps = zip([self._next, *(offset + 1 for offset in offsets)], offsets, strict=False)
            self._expired += (gap for gap in gaps if gap[0] < gap[1])
        self._next = messages[-1].offset + 1

    def skip_to(self, offset: int) -> None:
        """Observe that the partition has no further message below an offset."""
        if not self._partition.compacted and self._next < offset:
            self._expired.append((self._next, offset))

    def record(self) -> None:
        """Record the expired offsets since the last call, separately for those that no backup has."""
        if not self._expired:
            return
        overtaken = ((each.first, each.next) for each in self._partition.overtaken)
        expired = without(self._expired, (*self._explained, *overtaken))
        self._expired.clear()
        missed = without(expired, [(0, self._backed_up)])
        self.missed += sum(end - first for first, end in missed)
        for ranges in filter(None, (without(expired, missed), missed)):
            self._partition.expired.add(first=ranges[0][0], next=ranges[-1][1])
