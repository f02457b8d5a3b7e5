"""Appends copied messages to one partition of a mirror, during one leadership.

The messages are replicated, synced and committed like any others. The log itself is the only record of the
mirror's position, so a new leader continues where its log ends.

Invariants:
- Nothing is appended after the leadership has ended or the metadata marks the mirror as stopped.
- A writer reads on only while the mirrors of its server have less than `MAX_UNCOMMITTED_BYTES` uncommitted,
  or it has less than `OWN_UNCOMMITTED_BYTES` itself. Each commit makes room, so the link does not fall idle.

Tests: tests/system/server/test_server_mirrors.py, tests/system/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

import logging
from collections import deque
from dataclasses import dataclass

import trio

from liftbridge._log import CopiedMessages
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory
from liftbridge.broker.partitions.appended_copies import append_copies, copies_of
from liftbridge.broker.partitions.missing_copies import record_missing
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.core.metadata.mirror_operations import RecordMirrorCheckOperation
from liftbridge.core.metadata.model import MirrorDivergenceResult, MirrorRecord
from liftbridge.core.offset_ranges import OffsetRanges
from liftbridge.log import Log
from liftbridge.proto import api_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.stream_state.messages import MAX_OFFSET_GAP

MAX_UNCOMMITTED_BYTES = 32 << 20
# With this much, a partition goes on copying beside others that cannot commit.
OWN_UNCOMMITTED_BYTES = 1 << 20

_logger = logging.getLogger("liftbridge.mirrors")


class CopyingStoppedError(Exception):
    """Copying must stop: the leadership has ended, or the mirror was stopped, deleted or has diverged."""


@dataclass
class WriterTotals:
    """What the writers of a server count together.

    Attributes:
        uncommitted: the bytes that they have stored and not yet seen committed.
        missed: the offsets that sources have removed before they were copied.
    """

    uncommitted: int = 0
    missed: int = 0


class MirrorWriter:
    """The writer of one locally led mirror partition, which must be closed.

    `appended_at` is the Trio time of the last append; source metadata from before then may be outdated.
    Methods raise CopyingStoppedError, OSError, LogError and MetadataError.
    """

    def __init__(
        self, partition: PartitionReplica, controller: MetadataController, totals: WriterTotals
    ) -> None:
        leader_role = partition.leader_role
        assert leader_role is not None, partition
        assert leader_role.mirror is not None, partition
        self.partition = partition
        self.number = partition.metadata.id
        self.progress = leader_role.mirror
        self._data = partition.replica_log
        self._leading = leader_role
        self._controller = controller
        self._totals = totals
        self._appends: deque[tuple[int, int]] = deque()  # the last offset and the size of uncommitted ones
        self._uncommitted = 0  # bytes
        self.appended_at = trio.current_time()

    def close(self) -> None:
        self._appends.clear()
        self._count_uncommitted(-self._uncommitted)
        self._data.problems.set(PartitionProblemCategory.MIRROR_LAG, None)

    @property
    def is_leading(self) -> bool:
        return not (self._leading.ended or self.partition.closing or self.partition.stream.mirror is None)

    def mirror(self) -> MirrorRecord:
        """Return the mirror's metadata, or raise CopyingStoppedError if copying must stop."""
        stream = self._controller.state.stream_by_id(self._data.stream.stream_id)
        if not self.is_leading or stream is None or stream.mirror is None:
            raise CopyingStoppedError
        if stream.mirror.stopped or stream.mirror.check_of(self.number).divergence:
            raise CopyingStoppedError
        return stream.mirror

    @property
    def next_offset(self) -> int:
        return self._data.log.next_offset

    @property
    def has_current_values(self) -> bool:
        """Whether the mirror is compacted and has messages, which a later one may delete."""
        return self._data.log.options.compact and self._data.start_offset < self.next_offset

    async def last_message(self) -> api_pb2.Message | None:
        """Return the newest message, committed or not."""
        return await trio.to_thread.run_sync(_last_message, self._data.log)

    def count_commits(self) -> None:
        """Take what has been committed out of the totals."""
        while self._appends and self._appends[0][0] <= self._data.high_watermark:
            self._count_uncommitted(-self._appends.popleft()[1])

    def has_room(self) -> bool:
        """Return whether little enough is uncommitted to read more messages."""
        self.count_commits()
        return self._uncommitted < OWN_UNCOMMITTED_BYTES or self._totals.uncommitted < MAX_UNCOMMITTED_BYTES

    async def wait_for_room(self) -> None:
        """Wait for syncs and replication if too much is uncommitted."""
        while not self.has_room():
            self.mirror()
            await self._data.waiters.wait()

    def _count_uncommitted(self, size: int) -> None:
        self._uncommitted += size
        self._totals.uncommitted += size

    async def store(self, messages: CopiedMessages, start: int) -> None:
        """Append the messages that the log does not have yet. The source's log begins at `start`."""
        if messages and messages.offset(-1) >= self.next_offset:
            await self._begin_at(messages.offset(0), start)
            append_copies(self._leading, self._data.log, messages)
            self._data.received.record(messages.timestamp(-1))
            self._appends.append((messages.offset(-1), messages.size))
            self._count_uncommitted(messages.size)
            self.appended_at = trio.current_time()

    async def skip_to(self, offset: int, start: int, *, removed: bool) -> None:
        """Advance the log's next offset to `offset`, skipping a range in which the source has no messages.

        `removed` is true if retention or a purge removed the skipped messages, which is reported as a loss.
        """
        await self._begin_at(offset, offset if removed else start)
        first = self.next_offset
        if offset > first:
            append_copies(self._leading, self._data.log, copies_of(), offset)
            self.appended_at = trio.current_time()
            if removed:
                self._totals.missed += offset - first
                text = "mirror %s lacks offsets %d to %d: the source removed them before they were copied"
                _logger.warning(text, self.partition, first, offset - 1)
                await self.record_missing(((first, offset),))

    async def record_missing(self, missing: OffsetRanges) -> None:
        """Record which of the offsets that were just passed had messages that the mirror could not get."""
        if not missing:
            return
        await self._leading.wait_committed()
        self.mirror()
        try:
            await record_missing(self.partition, self._controller, missing)
        except MetadataError as error:
            _logger.warning(
                "mirror %s: readers are not told of these offsets: %s", self.partition, error.text
            )

    async def _begin_at(self, first: int, start: int) -> None:
        """If the log has never had a message, make it begin at `start`, like the source's, or at `first`.

        The offsets from `start` to `first` were erased, compacted or expired. Before the start of the log,
        reads would report them as removed.
        """
        self.mirror()
        offset = start if 0 <= first - start <= MAX_OFFSET_GAP else first
        if self.next_offset == 0 and offset > 0:
            await self._leading.begin_at(offset)
            # Followers must move their log start before they get messages.
            await self._leading.wait_committed()
            self.mirror()
            _logger.info("mirror %s begins at offset %d, like its source", self.partition, offset)

    async def keep(self, check: MirrorDivergenceResult) -> None:
        """Store the result of a history comparison in the metadata."""
        stream = self._data.stream
        await self._controller.propose(RecordMirrorCheckOperation(stream.name, stream.stream_id, check))


def report(partition: PartitionReplica, problem: PartitionHealthProblem | None) -> None:
    """Set or clear the problem of a mirror, and log a change of its cause."""
    before = partition.replica_log.problems.get(PartitionProblemCategory.MIRROR)
    if problem is not None and (before is None or before.cause is not problem.cause):
        _logger.warning("mirror %s does not copy: %s", partition, problem)
    elif problem is None and before is not None:
        _logger.info("mirror %s copies again", partition)
    partition.replica_log.problems.set(PartitionProblemCategory.MIRROR, problem)


def _last_message(log: Log) -> api_pb2.Message | None:
    offset = log.next_offset - 1
    while offset >= log.start_offset:
        frames, offset = log.reader.read_frames_reverse(offset, log.start_offset, b"", 1)
        if frames:
            return next(messages_in(frames))
    return None
