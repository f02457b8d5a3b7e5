"""Decides when the controller may check and propose an operation while others await their commit.

An operation is checked against the applied metadata, so it normally waits until all earlier ones have been
applied, which takes a round trip each. Erasing a key needs an operation for each partition, however. An
erasure changes only its partition's record of erasures, and its check reads no other, so erasures in
different partitions can be on their way together.

Invariants:
- Turns begin in the order in which they were requested, except that an erasure takes its place in that order
  only when the earlier ones in its partition have ended. Otherwise it would hold up all other partitions.
- Turns overlap only if they are for erasures in different partitions.

Tests: tests/broker/metadata/test_operation_turns.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

import trio

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.stream_operations import EraseMessagesOperation
from liftbridge.util.concurrency import MAX_CONCURRENT_VISITS
from liftbridge.util.wakeup import Wakeup


class OperationTurns:
    """The lock of the controller, which erasures in different partitions share."""

    def __init__(self) -> None:
        self._lock = trio.Lock()
        self._partition_locks = WeakValueDictionary[PartitionKey, trio.Lock]()
        self._erasing = 0
        self._ended = Wakeup()

    @asynccontextmanager
    async def turn(self, operation: Operation | None = None) -> AsyncIterator[None]:
        """Wait for the turn of an operation. None stands for one that has yet to be decided on."""
        if not isinstance(operation, EraseMessagesOperation):
            async with self._lock:
                while self._erasing:
                    await self._ended.wait()
                yield
            return
        async with self._partition_locks.setdefault((operation.stream_id, operation.partition), trio.Lock()):
            async with self._lock:
                while self._erasing >= MAX_CONCURRENT_VISITS:
                    await self._ended.wait()
                self._erasing += 1
            try:
                yield
            finally:
                self._erasing -= 1
                self._ended.wake()
