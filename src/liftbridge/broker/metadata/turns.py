"""Decides when the controller may check and propose an operation while others await their commit.

An operation is checked against the applied metadata, so it normally waits until all earlier ones have been
applied, which takes a round trip each. Erasing a key needs an operation for each partition, however. An
erasure changes only its partition's record of erasures, and its check reads no other, so erasures in
different partitions can be on their way together.

Invariants:
- Turns begin in the order in which they were requested.
- Turns overlap only if they are for erasures in different partitions.

Tests: tests/broker/metadata/test_operation_turns.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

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
        self._erasing: set[PartitionKey] = set()
        self._ended = Wakeup()

    @asynccontextmanager
    async def turn(self, operation: Operation | None = None) -> AsyncIterator[None]:
        """Wait for the turn of an operation. None stands for one that has yet to be decided on."""
        async with self._lock:
            if not isinstance(operation, EraseMessagesOperation):
                while self._erasing:
                    await self._ended.wait()
                yield
                return
            partition = operation.stream_id, operation.partition
            while partition in self._erasing or len(self._erasing) >= MAX_CONCURRENT_VISITS:
                await self._ended.wait()
            self._erasing.add(partition)
        try:
            yield
        finally:
            self._erasing.remove(partition)
            self._ended.wake()
