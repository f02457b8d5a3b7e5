"""The table source that reads a file written by `liftbridge backup`.

The file has no index, so a scan reads it from the beginning until all its partitions are complete.

Invariant: all scans return the same rows. A scan fails if the file changed after the table was created.
"""

from __future__ import annotations

import logging
import os
import stat
from collections.abc import Container, Generator, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from liftbridge.backup.file_format import BackupFileError, check_complete, gap_text, read_blocks
from liftbridge.backup.file_inventory import BackupFileInventory
from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.arrow.table import MessageChunk, SourceItem, TableError
from liftbridge.client.errors import NotFoundError, Reason
from liftbridge.native._table import PartitionScanCursor, frames_of_backup
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.coverage import Cause, UncoveredPeriod, find_uncovered

logger = logging.getLogger("liftbridge.client")


class BackupFileSource:
    """The `TableRowSource` for a backup file. Raises NotFoundError and TableError."""

    def __init__(self, path: Path, query: TableQuery) -> None:
        self._path = path
        self._query = query
        self._identity: tuple[int, int, int] | None = None
        definition = self._read_definition()
        self.partition_count = max(1, definition.partitions)
        self.shares_subjects = bool(definition.keyFromSubject.value)
        self._partitions = query.chosen(range(self.partition_count))

    @contextmanager
    def _opened(self) -> Iterator[BinaryIO]:
        path = self._path
        try:
            if not stat.S_ISREG(path.stat().st_mode):
                raise TableError(f"{path} is not a regular file, so queries cannot reread it: save it first")
            with path.open("rb") as file:
                found = os.fstat(file.fileno())
                identity = found.st_ino, found.st_size, found.st_mtime_ns
                if self._identity not in (None, identity):
                    raise TableError(f"{path} has changed since the table was made: make the table again")
                self._identity = identity
                check_complete(file, str(path))
                yield file
        except OSError as error:
            text = f"{path} cannot be read: {error.strerror}; name a backup file or a data directory"
            raise TableError(text) from error
        except BackupFileError as error:
            raise TableError(str(error)) from error

    def _read_definition(self) -> api_pb2.CreateStreamRequest:
        name = self._query.stream
        others = []
        with self._opened() as file:
            for block in read_blocks(file, str(self._path)):
                if block.HasField("stream"):
                    if block.stream.name == name:
                        return api_pb2.CreateStreamRequest.FromString(block.stream.definition)
                    others.append(block.stream.name)
                elif block.HasField("messages"):  # all streams come before the first message
                    break
        text = f"{self._path} has no stream {name!r}; it has {', '.join(others) or 'none'}"
        raise NotFoundError.of(Reason.STREAM_NOT_FOUND, text)

    def read(self, enough: Container[int] | None = None) -> Generator[SourceItem, None, None]:
        query = self._query
        spans = {
            each: PartitionScanCursor(query.first or 0, query.last, query.since, query.until)
            for each in self._partitions
        }
        inventory = BackupFileInventory()
        unchecked = set(self._partitions)
        reported = set[UncoveredPeriod]()
        with self._opened() as file:
            size = os.fstat(file.fileno()).st_size
            for block in read_blocks(file, str(self._path)):
                inventory.add(block)
                if block.messages.stream == query.stream and block.messages.partition in unchecked:
                    # Report the start at once, because the reader may stop before the end.
                    unchecked.remove(block.messages.partition)
                    for period in self._uncovered(inventory, block.messages.partition):
                        if period.cause == Cause.REMOVED.label:
                            reported.add(period)
                            yield period
                frames = bytearray()
                number = block.messages.partition
                if block.messages.stream == query.stream and number in spans:
                    frames = frames_in_span(block.messages, spans[number], self._path)
                elif block.partition_end.stream == query.stream:
                    self._drop_if_complete(block.partition_end, spans)
                for gap in block.end.gaps:
                    if gap_affects(gap, query.stream, self._partitions):
                        logger.warning("%s: %s", self._path, gap_text(gap))
                yield MessageChunk(number, frames, file.tell() / size)
                if enough is not None and number in enough:
                    spans.pop(number, None)
                if all(span.done for span in spans.values()):
                    break
        for number in self._partitions:
            yield from (period for period in self._uncovered(inventory, number) if period not in reported)

    def _uncovered(self, inventory: BackupFileInventory, number: int) -> list[UncoveredPeriod]:
        query = self._query
        return find_uncovered(inventory.of(query.stream, number), query.period, query.offsets)

    def _drop_if_complete(self, end: backup_pb2.PartitionEnd, spans: dict[int, PartitionScanCursor]) -> None:
        """Remove a partition from `spans` once all its messages have been read.

        An incomplete partition stays, so that the scan reaches the file's last block, which lists the gaps.
        """
        if end.partition in spans and spans[end.partition].next_offset >= end.next_offset:
            del spans[end.partition]


def frames_in_span(messages: backup_pb2.Messages, span: PartitionScanCursor, source: object) -> bytearray:
    """Return the messages of a backup block that lie within `span`, as gRPC frames. Raises TableError."""
    try:
        return span.take(frames_of_backup(messages.SerializeToString()))[0]
    except ValueError as error:
        where = f"offset {span.next_offset} of partition {messages.partition}"
        raise TableError(f"{source} is damaged at {where}: {error}; use another copy") from None


def gap_affects(gap: backup_pb2.Gap, stream: str, partitions: Iterable[int]) -> bool:
    """Return whether a gap in a backup removes rows from a table of these partitions."""
    ours = not gap.partitions or not set(gap.partitions).isdisjoint(partitions)
    return gap.stream == stream and ours and not gap.positions
