"""Reads the parts of a backup concurrently, and writes their blocks as if they were read one after another.

A part, such as a partition, starts when less than `READ_AHEAD_BYTES` are expected from the parts before it.
Many small parts thus share their round trips, while a large one has the link to itself until shortly before
its end, and the next one holds no subscription open for hours.

Invariants:
- Blocks are written in the order of their parts, and of their production within each part.
- Whatever the estimates, memory holds `READ_AHEAD_BYTES` of finished blocks, and one more for each running
  part, of which there are at most `MAX_CONCURRENT_VISITS`.
- The part that is being written never waits for a later one.

Tests: tests/backup/test_read_ahead.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from liftbridge.backup.tasks import open_tasks
from liftbridge.proto import backup_pb2
from liftbridge.util.concurrency import MAX_CONCURRENT_VISITS
from liftbridge.util.wakeup import Wakeup

READ_AHEAD_BYTES = 16 << 20

Write = Callable[[backup_pb2.Block], Awaitable[None]]
Produce = Callable[[Write], Awaitable[None]]


class _Part:
    def __init__(self, expected_bytes: int) -> None:
        self.expected_bytes = expected_bytes  # of the blocks that have yet to be written
        self.blocks: deque[tuple[backup_pb2.Block, int]] = deque()
        self.has_ended = False


class _ReadAheadBuffer:
    def __init__(self) -> None:
        self.parts: deque[_Part] = deque()
        self._bytes = 0
        self._added = Wakeup()
        self._taken = Wakeup()

    @property
    def takes_part(self) -> bool:
        expected = sum(part.expected_bytes for part in self.parts)
        return len(self.parts) < MAX_CONCURRENT_VISITS and max(expected, self._bytes) < READ_AHEAD_BYTES

    async def fill(self, part: _Part, produce: Produce) -> None:
        await produce(partial(self._add, part))
        part.has_ended = True
        self._added.wake()

    async def _add(self, part: _Part, block: backup_pb2.Block) -> None:
        while self._bytes >= READ_AHEAD_BYTES and (part.blocks or part is not self.parts[0]):
            await self._taken.wait()
        # `ByteSize` encodes the block, which would add a sixth to the processor time of a backup.
        size = sum(map(len, block.messages.messages)) or block.ByteSize()
        part.blocks.append((block, size))
        self._bytes += size
        self._added.wake()

    async def take(self) -> backup_pb2.Block | None:
        """Return the next block of the first part, or remove that part if it has no more."""
        part = self.parts[0]
        while not part.blocks and not part.has_ended:
            await self._added.wait()
        self._taken.wake()
        if not part.blocks:
            self.parts.popleft()
            return None
        block, size = part.blocks.popleft()
        self._bytes -= size
        part.expected_bytes = max(0, part.expected_bytes - size)
        return block


async def write_in_order(parts: Iterable[tuple[Produce, int]], write: Write) -> None:
    """Run the producers, each given with the bytes that it is expected to produce. Raises the first error."""
    waiting = deque(parts)
    buffer = _ReadAheadBuffer()
    async with open_tasks() as tasks:
        while waiting or buffer.parts:
            while waiting and buffer.takes_part:
                produce, expected_bytes = waiting.popleft()
                buffer.parts.append(part := _Part(expected_bytes))
                tasks.start_soon(buffer.fill, part, produce)
            if (block := await buffer.take()) is not None:
                await write(block)
