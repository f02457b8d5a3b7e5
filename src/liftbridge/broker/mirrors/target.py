"""Appends copied messages to one partition of a mirror, during one leadership.

The messages are replicated, synced and committed like any others. The log itself is the only record of the
mirror's position, so a new leader continues where its log ends.

Invariants:
- Nothing is appended after the leadership has ended or the metadata marks the mirror as stopped.
- At most `UNCOMMITTED_BYTES` plus one read are uncommitted at any time.

Tests: tests/system/server/test_server_mirrors.py, tests/system/clustering/test_mirrored_clusters.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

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

UNCOMMITTED_BYTES = 8 << 20

_logger = logging.getLogger("liftbridge.mirrors")


class CopyingStoppedError(Exception):
    """Copying must stop: the leadership has ended, or the mirror was stopped, deleted or has diverged."""


class MirrorWriter:
    """The writer of one locally led mirror partition.

    `missed` is called with the number of offsets that the source removed before they were copied.
    `appended_at` is the Trio time of the last append; source metadata from before then may be outdated.
    Methods raise CopyingStoppedError, OSError, LogError and MetadataError.
    """

    def __init__(
        self, partition: PartitionReplica, controller: MetadataController, missed: Callable[[int], None]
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
        self._missed = missed
        self._uncommitted = 0  # bytes
        self.appended_at = trio.current_time()

    def mirror(self) -> MirrorRecord:
        """Return the mirror's metadata, or raise CopyingStoppedError if copying must stop."""
        stream = self._controller.state.stream_by_id(self._data.stream.stream_id)
        if self._leading.ended or self.partition.closing or stream is None or stream.mirror is None:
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

    async def wait_for_room(self) -> None:
        """Wait for syncs and replication to catch up if too much data is uncommitted."""
        if self._uncommitted >= UNCOMMITTED_BYTES:
            await self._leading.wait_committed()
        if self._data.high_watermark + 1 >= self.next_offset:
            self._uncommitted = 0

    async def store(self, messages: CopiedMessages, start: int) -> None:
        """Append the messages that the log does not have yet. The source's log begins at `start`."""
        if messages and messages.offset(-1) >= self.next_offset:
            await self._begin_at(messages.offset(0), start)
            append_copies(self._leading, self._data.log, messages)
            self._data.received.record(messages.timestamp(-1))
            self._uncommitted += messages.size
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
                self._missed(offset - first)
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
