"""Reads the source of a table as messages, for `liftbridge subscribe --source`.

A source yields one partition after another. To merge several by time, their messages are first collected in
an unnamed temporary file, so that each is fetched once and memory holds only one chunk of each partition.

Tests: tests/cli/transfer/test_backup_history.py.
"""

from __future__ import annotations

import heapq
import tempfile
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from operator import attrgetter

from liftbridge.client.arrow.query import TableQuery
from liftbridge.client.arrow.table import MessageChunk, TableError
from liftbridge.client.values import Gap, Message, message_from
from liftbridge.protocol.coverage import UncoveredPeriod, log_uncovered
from liftbridge.protocol.grpc_messages import split_messages
from liftbridge.stream_state.messages import decode_stored
from liftbridge.tables.sources import open_source


class StoredMessages:
    """The messages that a query selects from a source. Raises NotFoundError, TableError and ValueError.

    `note` is told about messages that are removed during the read. Uncovered periods are logged.
    """

    def __init__(self, source: str, query: TableQuery, note: Callable[[str], None]) -> None:
        self._source = open_source(source, query)
        self._query = query
        self._note = note
        self.partition_count = self._source.partition_count
        self.is_merged = len(query.chosen(range(self.partition_count))) > 1

    def read(self) -> Generator[Message, None, None]:
        """Yield the messages by time, and those of each partition in the order of their offsets."""
        with closing(self._chunks()) as chunks:
            if self.is_merged:
                yield from self._merged(chunks)
            else:
                for chunk in chunks:
                    yield from self._decoded(chunk.partition, bytes(chunk.frames))

    def _chunks(self) -> Generator[MessageChunk, None, None]:
        uncovered = list[UncoveredPeriod]()
        try:
            with closing(self._source.read()) as items:
                for item in items:
                    if isinstance(item, UncoveredPeriod):
                        uncovered.append(item)
                    elif isinstance(item, Gap):
                        self._note(
                            f"retention or a purge has removed offsets {item.first} to {item.next - 1} of "
                            f"partition {item.partition} before they were read"
                        )
                    elif item.frames:
                        yield item
        finally:
            log_uncovered(uncovered)

    def _merged(self, chunks: Iterable[MessageChunk]) -> Iterator[Message]:
        extents: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)

        def read_back(partition: int) -> Iterator[Message]:
            for position, size in extents[partition]:
                spool.seek(position)
                yield from self._decoded(partition, spool.read(size))

        try:
            with tempfile.TemporaryFile() as spool:
                for chunk in chunks:
                    extents[chunk.partition].append((spool.tell(), len(chunk.frames)))
                    spool.write(chunk.frames)
                yield from heapq.merge(*map(read_back, sorted(extents)), key=attrgetter("timestamp"))
        except OSError as error:
            raise TableError(
                f"the partitions cannot be merged in a temporary file: {error.strerror}; set TMPDIR to a "
                "directory with enough space, or read one partition at a time"
            ) from error

    def _decoded(self, partition: int, frames: bytes) -> Iterator[Message]:
        """Yield the matching messages, with the fields that a server would add."""
        only = self._query.filter
        has_suffix = self.partition_count > 1 and not self._source.shares_subjects
        suffix = f".{partition}" if has_suffix else ""
        for encoded in split_messages(frames):
            stored = decode_stored(encoded)
            stored.stream = self._query.stream
            stored.partition = partition
            stored.headers["subject"] = stored.subject.encode()
            stored.headers["reply"] = stored.replySubject.encode()
            message = message_from(stored)
            if not only or only.passes(message, suffix):
                yield message
