"""Copies the messages of a partition of the original server into a log of ours.

Offsets, timestamps, keys, values and headers stay the same. Offsets that the original has compacted away
remain gaps.

Only damaged messages are lost. Their offsets become gaps too, and each damaged range is reported. After a
power failure the last file may end within a message; that message was never acked, and is reported as well.

An interrupted copy continues at the end of the log that it has written. Messages that are there already are
counted again, not compared.

Memory is limited by the longest message, or `WINDOW_BYTES`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from liftbridge._log import BatchBuilder, GoServerLogParser
from liftbridge.importing.errors import DataImportError
from liftbridge.importing.source import GoServerSegmentFile
from liftbridge.log import Log
from liftbridge.log.segments import PassThroughCodecFactory, PreviousBatchInfo, open_segment, scan_through

WINDOW_BYTES = 4 << 20
BATCH_BYTES = 256 << 10
SYNC_BYTES = 64 << 20

FRAME_BYTES = 28  # size of the header before each message
_FILE_OFFSETS = (1 << 31) - 1  # the maximum offset range of an original file, and of a gap in a batch
_MOST_LEFT_OUT = (1 << 32) - 1


class PartitionImporter:
    """The copy operation for one partition. Call `run` once.

    Arguments:
        segments: the files of the original, in order.
        log: the log to write, which may have a part of the messages.
        decrypt: returns the plain form of a value. None if the partition is not encrypted.
        report: called with a line of text for each damaged range. `damaged` counts those ranges.
    """

    def __init__(
        self,
        segments: Sequence[GoServerSegmentFile],
        log: Log,
        epoch: int,
        decrypt: Callable[[bytes], bytes] | None,
        report: Callable[[str], None],
    ) -> None:
        self._segments = segments
        self._log = log
        self._epoch = epoch
        self._report = report
        self._messages = GoServerLogParser(decrypt)
        self._builder = BatchBuilder()
        self.damaged = 0

    @property
    def count(self) -> int:
        """The number of source messages read so far."""
        return self._messages.count

    @property
    def altered(self) -> int:
        """The number of subjects and header names that were changed because they were not valid text."""
        return self._messages.altered

    def run(self, first: int = 0, count: int = 0) -> Iterator[int]:
        """Copy all messages; everything is on disk at the end.

        Resumes at segment number `first`; the earlier segments held `count` messages. Periodically yields the
        number of a segment before which everything is on disk. Raises DataImportError, LogError, OSError.
        """
        log = self._log
        messages = self._messages
        if not self._segments:
            return
        if log.next_offset == 0 and self._segments[0].base_offset:
            log.truncation.begin_at(self._segments[0].base_offset)
        messages.count = count
        messages.last_offset = self._segments[first].base_offset - 1
        unsynced_bytes = 0
        for number, segment in enumerate(self._segments[first:], first):
            if unsynced_bytes >= SYNC_BYTES:
                log.writer.sync()
                yield number
                unsynced_bytes = 0
            unsynced_bytes += self._copy_segment(segment)
        # The last file may be empty. Its name, the base offset, then gives the log's next offset.
        next_offset = max(messages.last_offset + 1, self._segments[-1].base_offset)
        self._leave_out(next_offset, self._segments[-1])
        log.writer.sync()

    def _leave_out(self, next_offset: int, segment: GoServerSegmentFile) -> None:
        """Append a gap up to the offset `next_offset`, if the log ends before it."""
        missing = next_offset - self._log.next_offset
        if missing > _MOST_LEFT_OUT:
            raise DataImportError(
                f"{segment.path} begins {missing} offsets after the end of the file before it, which is more "
                "than a log can skip; publish its messages to another stream instead"
            )
        if missing > 0:
            self._log.writer.append_gap(next_offset)

    def _copy_segment(self, segment: GoServerSegmentFile) -> int:
        """Copy the messages of a file. Returns its size."""
        limit = segment.base_offset + _FILE_OFFSETS
        self._messages.limit = limit if segment.limit is None else min(limit, segment.limit)
        with segment.path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            position = 0
            window = WINDOW_BYTES
            while position < size:
                data = os.pread(file.fileno(), window, position)
                taken, problem = self._copy_window(segment, position, data)
                position += taken
                window = WINDOW_BYTES
                if problem:
                    position = self._after_damage(segment, position, size, problem)
                elif not taken and self._messages.offset - self._log.next_offset >= _FILE_OFFSETS:
                    self._leave_out(self._messages.offset, segment)
                elif not taken:
                    # The next message is larger than the window, or the file ends inside it.
                    window = FRAME_BYTES + int.from_bytes(data[24:FRAME_BYTES], "big")
                    if len(data) < FRAME_BYTES or position + window > size:
                        problem = "the file ends within a message"
                        position = self._after_damage(segment, position, size, problem)
            return size

    def _copy_window(self, segment: GoServerSegmentFile, position: int, data: bytes) -> tuple[int, str]:
        """Copy the complete messages at the start of `data`.

        Returns the number of bytes consumed, and a description of the damage that stopped the copy, or "".
        """
        log = self._log
        builder = self._builder
        at = 0
        while True:
            count = self._messages.count
            try:
                at, problem = self._messages.take(builder, data, at, log.next_offset, BATCH_BYTES)
            except DataImportError as error:
                raise DataImportError(
                    f"the message with offset {self._messages.offset} in {segment.path} cannot be imported: "
                    f"{error}"
                ) from error
            if builder.count:
                log.writer.append(builder, self._epoch)
                builder.reset()
                if log.writer.unsynced_bytes >= SYNC_BYTES:
                    log.writer.sync()
            if problem or self._messages.count == count:
                return at, problem

    def _after_damage(self, segment: GoServerSegmentFile, position: int, size: int, problem: str) -> int:
        """Report a damaged range, and return the position at which the next message may begin."""
        next_position = segment.position_after(position)
        if next_position is None or next_position > size:
            next_position = size
        self.damaged += 1
        self._report(
            f"{segment.path} is damaged at byte {position}, after offset {self._messages.last_offset}: "
            f"{problem}; {next_position - position} bytes are left out"
        )
        return next_position


def count_messages(directory: Path) -> int:
    """Read the whole log of a partition, check it, and return how many messages it has.

    Raises DataImportError if a byte is not as it was written, and OSError.
    """
    count = 0
    for path in sorted(directory.glob("*.log")):
        segment, _ = open_segment(path, os.O_RDONLY, PassThroughCodecFactory(), PreviousBatchInfo())
        problem = scan_through(segment, os.fstat(segment.fileno()).st_size)
        if problem or segment.holes:
            raise DataImportError(
                f"{path} does not read back as it was written; check the disk, delete the new data "
                "directory and import again"
            )
        count += segment.count
    return count
